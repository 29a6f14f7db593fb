// The ring all-reduce. The vector has N segments. The member at position r sends segment r to
// position r+1 in phase 0. A member that receives phase k <= N-2 adds its own values and forwards
// the sum as phase k+1. After phase N-2 a segment is complete, and phases N-1 .. 2N-3 pass it
// around the ring. In phase k, position r thus receives segment r-1-k (mod N). Chunks are
// pipelined, so nothing waits for a whole segment.
//
// Segment s is summed as ((x_s + x_s+1) + x_s+2) + ... in ring order, which the view fixes. With a
// codec, every hop of the first half quantizes again; the second half forwards the encoded result
// unchanged.

#include <map>
#include <utility>
#include <vector>

#include "atoll/collective/plans/grid.h"
#include "atoll/collective/plans/operand.h"

namespace atoll_core {

namespace {

class Ring final : public PlanRun {
 public:
  explicit Ring(const PlanSetup& setup)
      : setup_(setup),
        grid_(equal_parts(setup.in.size() / dtype_bytes(setup.dtype), setup.members,
                          granule_of(setup.codec.id)),
              dtype_bytes(setup.dtype), setup.chunk_bytes, setup.codec.id),
        operand_(setup) {
    const Rank members = setup.members;
    while (setup.order[position_] != setup.self) ++position_;
    next_ = setup.order[(position_ + 1) % members];
    previous_ = setup.order[(position_ + members - 1) % members];
    stages_.resize(grid_.indices(), Stage::pending);
    for (Rank segment = 0; segment < members && members > 1; ++segment) {
      if (segment != position_) remaining_ += grid_.chunks(segment);
      if (segment != (position_ + 1) % members) remaining_ += grid_.chunks(segment);
    }
  }

  void begin(Outbox& outbox) override {
    if (setup_.members == 1) {
      if (operand_.absent()) {
        operand_.put_identity(setup_.out);
      } else {
        operand_.put_own(setup_.out, 0);
        operand_.finish(setup_.out, *setup_.weights);
      }
      return;
    }
    for (std::size_t chunk = 0; chunk < grid_.chunks(position_); ++chunk) {
      const Grid::Range range = grid_.range(position_, chunk);
      outbox.send(next_, 0, range.offset, grid_.wire_bytes(range.length));
    }
  }

  Payload payload(Rank, std::uint16_t phase, std::uint64_t offset) override {
    const Rank segment = segment_of(phase, position_);
    const Grid::Range range = grid_.range(segment, grid_.number_at(segment, offset));
    if (phase == 0) return operand_.own_payload(offset, range.length);
    const std::span<std::byte> sum = setup_.out.subspan(range.offset, range.length);
    if (!operand_.coded()) return {sum, nullptr};
    if (phase <= last_reduce_phase()) return operand_.sum_payload(sum, offset, 2 + phase);
    const auto it = encoded_.find(offset);
    Payload result = std::move(it->second);
    encoded_.erase(it);
    return result;
  }

  std::span<std::byte> place(const ChunkId& chunk) override {
    if (!locate(chunk) || is_reduce_phase(chunk.phase) || operand_.coded()) return {};
    return setup_.out.subspan(chunk.offset, chunk.length);
  }

  bool deliver(const ChunkId& chunk, std::span<const std::byte> payload, Outbox& outbox) override {
    const std::optional<Rank> segment = locate(chunk);
    if (!segment) return false;
    const std::size_t number = grid_.number_at(*segment, chunk.offset);
    const Grid::Range range = grid_.range(*segment, number);
    const std::span<std::byte> sum = setup_.out.subspan(range.offset, range.length);
    if (is_reduce_phase(chunk.phase)) {
      operand_.put_own_plus(sum, range.offset, payload);
      stages_[grid_.index(*segment, number)] = Stage::added;
      if (chunk.phase == last_reduce_phase()) {
        unsent_results_.push_back(range);
        send_results(outbox);
        --remaining_;
        return true;
      }
    } else {
      operand_.put(sum, payload);
      stages_[grid_.index(*segment, number)] = Stage::finished;
      if (operand_.coded() && chunk.phase < last_phase())
        save_for_forwarding(chunk.offset, payload);
    }
    --remaining_;
    if (chunk.phase < last_phase()) {
      outbox.send(next_, static_cast<std::uint16_t>(chunk.phase + 1), chunk.offset,
                  grid_.wire_bytes(range.length));
    }
    return true;
  }

  void on_start(Rank, Outbox& outbox) override { send_results(outbox); }

  [[nodiscard]] bool complete() const override {
    return remaining_ == 0 && unsent_results_.empty();
  }
  [[nodiscard]] EncodeReport report() const override { return operand_.report(); }

 private:
  enum class Stage : std::uint8_t { pending, added, finished };

  [[nodiscard]] std::uint32_t last_phase() const { return 2 * setup_.members - 3; }
  [[nodiscard]] std::uint32_t last_reduce_phase() const { return setup_.members - 2; }
  [[nodiscard]] bool is_reduce_phase(std::uint16_t phase) const {
    return phase <= last_reduce_phase();
  }
  // Returns the segment that the member at position `sender` sends in this phase.
  [[nodiscard]] Rank segment_of(std::uint16_t phase, Rank sender) const {
    return (sender + 2 * setup_.members - phase) % setup_.members;
  }

  // Returns the chunk's segment if the chunk is expected now. Except at the segment's first sender,
  // a result is accepted only after this member has added to it, so it never overwrites a partial
  // sum that is still needed.
  [[nodiscard]] std::optional<Rank> locate(const ChunkId& chunk) const {
    if (setup_.members == 1 || chunk.from != previous_ || chunk.phase > last_phase()) {
      return std::nullopt;
    }
    const Rank segment = segment_of(chunk.phase, (position_ + setup_.members - 1) % setup_.members);
    const std::optional<std::size_t> number = grid_.find(segment, chunk);
    if (!number) return std::nullopt;
    const bool first = is_reduce_phase(chunk.phase) || segment == position_;
    const Stage due = first ? Stage::pending : Stage::added;
    if (stages_[grid_.index(segment, *number)] != due) return std::nullopt;
    return segment;
  }

  // Finalizes and sends the sums that this member completed. An average waits for all weights.
  void send_results(Outbox& outbox) {
    if (operand_.needs_all_weights() && !setup_.weights->all_known()) return;
    for (const Grid::Range& range : unsent_results_) {
      const std::span<std::byte> sum = setup_.out.subspan(range.offset, range.length);
      operand_.finish(sum, *setup_.weights);
      if (operand_.coded()) encoded_[range.offset] = operand_.seal(sum, range.offset);
      outbox.send(next_, static_cast<std::uint16_t>(last_reduce_phase() + 1), range.offset,
                  grid_.wire_bytes(range.length));
    }
    unsent_results_.clear();
  }

  // Keeps a payload that will be forwarded unchanged.
  void save_for_forwarding(std::uint64_t offset, std::span<const std::byte> payload) {
    auto copy = std::make_shared<std::vector<std::byte>>(payload.begin(), payload.end());
    encoded_[offset] = {*copy, copy};
  }

  PlanSetup setup_;
  Grid grid_;
  Operand operand_;
  Rank position_ = 0;  // in the ring
  Rank next_ = 0;
  Rank previous_ = 0;
  std::vector<Stage> stages_;
  std::size_t remaining_ = 0;
  std::vector<Grid::Range> unsent_results_;
  std::map<std::uint64_t, Payload> encoded_;  // encoded results to forward, by offset
};

}  // namespace

std::unique_ptr<PlanRun> make_ring(const PlanSetup& setup) {
  return std::make_unique<Ring>(setup);
}

}  // namespace atoll_core
