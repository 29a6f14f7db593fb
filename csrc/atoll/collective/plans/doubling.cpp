// The recursive-doubling all-reduce, for small vectors and many members. In step s, members whose
// ranks differ in bit s exchange and add their partial sums, so log2 N steps suffice.
//
// If N is not a power of two, let M = 2^floor(log2 N). Each extra rank r >= M sends its values to r
// - M in phase 0 and receives the result from it at the end. The first M ranks use phases 1 .. log2
// M.
//
// Both partners compute lower + upper, so all members get the same bits. Payloads are copied,
// because the sum keeps changing while they wait; that is cheap for small vectors.

#include <bit>
#include <map>
#include <memory>
#include <utility>
#include <vector>

#include "atoll/collective/plans/grid.h"
#include "atoll/collective/plans/operand.h"

namespace atoll_core {

namespace {

class Doubling final : public PlanRun {
 public:
  explicit Doubling(const PlanSetup& setup)
      : setup_(setup),
        grid_({0, setup.in.size() / dtype_bytes(setup.dtype)}, dtype_bytes(setup.dtype),
              setup.chunk_bytes),
        operand_(setup),
        base_members_(std::bit_floor(setup.members)),
        steps_(static_cast<std::uint16_t>(std::countr_zero(base_members_))),
        is_extra_(setup.self >= base_members_),
        chunks_(grid_.chunks(0)),
        remaining_(grid_.chunks(0)) {}

  void begin(Outbox& outbox) override {
    for (std::size_t number = 0; number < chunks_.size(); ++number) {
      operand_.put_own(sum(number), grid_.range(0, number).offset);
      if (is_extra_) {
        send(setup_.self - base_members_, 0, number, outbox);
      } else if (!has_extra()) {
        chunks_[number].phase = 1;
        send_to_partner(number, outbox);
      }
      advance(number, outbox);
    }
  }

  Payload payload(Rank to, std::uint16_t phase, std::uint64_t offset) override {
    const auto it = copies_.find({offset, phase, to});
    Payload payload = std::move(it->second);
    copies_.erase(it);
    return payload;
  }

  std::span<std::byte> place(const ChunkId& chunk) override {
    const std::optional<std::size_t> number = locate(chunk);
    if (!number) return {};
    return std::span(inbox(*number, chunk.phase, chunk.length));
  }

  bool deliver(const ChunkId& chunk, std::span<const std::byte> payload, Outbox& outbox) override {
    const std::optional<std::size_t> number = locate(chunk);
    if (!number) return false;
    copy_unless_in_place(inbox(*number, chunk.phase, chunk.length), payload);
    chunks_[*number].arrived |= std::uint64_t{1} << chunk.phase;
    advance(*number, outbox);
    return true;
  }

  void on_start(Rank, Outbox& outbox) override {
    if (!operand_.needs_all_weights() || !setup_.weights->all_known()) return;
    for (std::size_t number = 0; number < chunks_.size(); ++number) advance(number, outbox);
  }

  [[nodiscard]] bool complete() const override { return remaining_ == 0; }

 private:
  struct CopyKey {
    std::uint64_t offset;
    std::uint16_t phase;
    Rank to;
    auto operator<=>(const CopyKey&) const = default;
  };
  struct Chunk {
    std::uint16_t phase = 0;    // the next phase to add
    std::uint64_t arrived = 0;  // one bit per phase
    std::map<std::uint16_t, std::vector<std::byte>> received;
    bool finished = false;
  };

  // Returns the phase in which an extra member receives the result.
  [[nodiscard]] std::uint16_t result_phase() const {
    return static_cast<std::uint16_t>(steps_ + 1);
  }
  // Returns whether an extra member sends its values to this one.
  [[nodiscard]] bool has_extra() const {
    return !is_extra_ && setup_.self + base_members_ < setup_.members;
  }
  [[nodiscard]] Rank partner(std::uint16_t phase) const {
    return setup_.self ^ (Rank{1} << (phase - 1));
  }
  [[nodiscard]] std::span<std::byte> sum(std::size_t number) const {
    const Grid::Range range = grid_.range(0, number);
    return setup_.out.subspan(range.offset, range.length);
  }
  std::vector<std::byte>& inbox(std::size_t number, std::uint16_t phase, std::uint64_t length) {
    std::vector<std::byte>& bytes = chunks_[number].received[phase];
    bytes.resize(length);
    return bytes;
  }

  // Returns the chunk's number if the chunk is expected now.
  [[nodiscard]] std::optional<std::size_t> locate(const ChunkId& chunk) const {
    if (chunk.phase > result_phase()) return std::nullopt;
    Rank sender = setup_.members;  // matches no rank
    if (is_extra_) {
      if (chunk.phase == result_phase()) sender = setup_.self - base_members_;
    } else if (chunk.phase == 0) {
      if (has_extra()) sender = setup_.self + base_members_;
    } else if (chunk.phase <= steps_) {
      sender = partner(chunk.phase);
    }
    if (chunk.from != sender) return std::nullopt;
    const std::optional<std::size_t> number = grid_.find(0, chunk);
    if (!number || (chunks_[*number].arrived >> chunk.phase & 1u) != 0) return std::nullopt;
    return number;
  }

  void send(Rank to, std::uint16_t phase, std::size_t number, Outbox& outbox) {
    const std::span<const std::byte> bytes = sum(number);
    auto copy = std::make_shared<std::vector<std::byte>>(bytes.begin(), bytes.end());
    const std::uint64_t offset = grid_.range(0, number).offset;
    copies_[{offset, phase, to}] = {*copy, copy};
    outbox.send(to, phase, offset, static_cast<std::uint32_t>(bytes.size()));
  }
  // Sends the chunk's partial sum to the partner of its current phase, if any.
  void send_to_partner(std::size_t number, Outbox& outbox) {
    const std::uint16_t phase = chunks_[number].phase;
    if (phase <= steps_) send(partner(phase), phase, number, outbox);
  }

  // Adds the partial sums that have arrived, in phase order, and finishes the chunk after the last.
  void advance(std::size_t number, Outbox& outbox) {
    Chunk& chunk = chunks_[number];
    if (chunk.finished) return;
    if (is_extra_) {
      if ((chunk.arrived >> result_phase() & 1u) == 0) return;
      copy_unless_in_place(sum(number), chunk.received[result_phase()]);
      end(chunk);
      return;
    }
    while (chunk.phase <= steps_) {
      if ((chunk.arrived >> chunk.phase & 1u) == 0) return;
      const std::vector<std::byte> other = std::move(chunk.received[chunk.phase]);
      const bool lower = chunk.phase == 0 || setup_.self < partner(chunk.phase);
      const std::span<std::byte> mine = sum(number);
      if (lower) {
        operand_.join(mine, mine, other);
      } else {
        operand_.join(mine, other, mine);
      }
      ++chunk.phase;
      send_to_partner(number, outbox);
    }
    // on_start() retries when the missing weights arrive.
    if (operand_.needs_all_weights() && !setup_.weights->all_known()) return;
    operand_.finish(sum(number), *setup_.weights);
    if (has_extra()) send(setup_.self + base_members_, result_phase(), number, outbox);
    end(chunk);
  }
  void end(Chunk& chunk) {
    chunk.finished = true;
    chunk.received.clear();
    --remaining_;
  }

  PlanSetup setup_;
  Grid grid_;
  Operand operand_;
  Rank base_members_;    // M
  std::uint16_t steps_;  // log2 M
  bool is_extra_;        // this member's rank is at least M
  std::vector<Chunk> chunks_;
  std::map<CopyKey, Payload> copies_;  // announced but not yet sent
  std::size_t remaining_;
};

}  // namespace

std::unique_ptr<PlanRun> make_doubling(const PlanSetup& setup) {
  return std::make_unique<Doubling>(setup);
}

}  // namespace atoll_core
