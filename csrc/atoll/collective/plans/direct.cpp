// The direct all-reduce. Each member owns one part of the vector. All members send their chunks of
// a part to its owner (phase 0), which adds them and sends the sums back (phase 1). This takes two
// steps for any number of members. A reduce-scatter is phase 0 alone.
//
// Owner o adds in the order x_o, x_o-1, x_o-2, ... (mod N). Member s sends to s+1 first, so this is
// roughly the order of arrival. With a codec, a value is quantized once in each phase.

#include <utility>
#include <vector>

#include "atoll/collective/plans/direct.h"
#include "atoll/collective/plans/fold.h"
#include "atoll/collective/plans/grid.h"
#include "atoll/collective/plans/operand.h"

namespace atoll_core {

std::vector<Rank> addition_order(Rank self, Rank members) {
  std::vector<Rank> order(members);
  for (Rank k = 0; k < members; ++k) order[k] = (self + members - k) % members;
  return order;
}

void send_contributions(const Grid& grid, Rank self, Outbox& outbox) {
  // Interleave the owners, starting with the next rank, so that they all can add concurrently.
  for (std::size_t chunk = 0; chunk < grid.stride(); ++chunk) {
    for (Rank step = 1; step < grid.segments(); ++step) {
      const Rank owner = (self + step) % grid.segments();
      if (chunk >= grid.chunks(owner)) continue;
      const Grid::Range range = grid.range(owner, chunk);
      outbox.send(owner, 0, range.offset, grid.wire_bytes(range.length));
    }
  }
}

void send_sum(const Grid& grid, Rank self, std::size_t number, Outbox& outbox) {
  const Grid::Range range = grid.range(self, number);
  for (Rank step = 1; step < grid.segments(); ++step) {
    outbox.send((self + step) % grid.segments(), 1, range.offset, grid.wire_bytes(range.length));
  }
}

namespace {

class Direct final : public PlanRun {
 public:
  Direct(const PlanSetup& setup, bool scatter)
      : setup_(setup),
        scatter_(scatter),
        grid_(setup.bounds, dtype_bytes(setup.dtype), setup.chunk_bytes, setup.codec.id),
        operand_(setup),
        fold_(operand_, setup.weights, addition_order(setup.self, setup.members), setup.self,
              grid_.chunks(setup.self)),
        finished_(grid_.chunks(setup.self), 0) {
    received_.resize(scatter ? 0 : grid_.indices(), 0);
    if (operand_.coded() && !scatter) results_.resize(grid_.chunks(setup.self));
    remaining_ = grid_.chunks(setup.self);
    for (Rank part = 0; part < setup.members && !scatter; ++part) {
      if (part != setup.self) remaining_ += grid_.chunks(part);
    }
  }

  void begin(Outbox& outbox) override {
    if (!operand_.absent()) send_contributions(grid_, setup_.self, outbox);
    for (std::size_t number = 0; number < grid_.chunks(setup_.self); ++number) {
      if (fold_.begin(number, cell(number))) finish(number, outbox);
    }
  }

  Payload payload(Rank to, std::uint16_t phase, std::uint64_t offset) override {
    if (phase == 0) {
      const std::size_t number = grid_.number_at(to, offset);
      return operand_.own_payload(offset, grid_.range(to, number).length);
    }
    const std::size_t number = grid_.number_at(setup_.self, offset);
    if (!operand_.coded()) return {cell(number).sum, nullptr};
    return results_[number].take();
  }

  std::span<std::byte> place(const ChunkId& chunk) override {
    const std::optional<std::size_t> number = locate(chunk);
    if (!number) return {};
    if (chunk.phase == 0) return fold_.place(*number, chunk.from, chunk.length);
    if (operand_.coded()) return {};
    return setup_.out.subspan(chunk.offset, chunk.length);
  }

  bool deliver(const ChunkId& chunk, std::span<const std::byte> payload, Outbox& outbox) override {
    const std::optional<std::size_t> number = locate(chunk);
    if (!number) return false;
    if (chunk.phase == 0) {
      if (fold_.deliver(*number, cell(*number), chunk.from, payload)) finish(*number, outbox);
      return true;
    }
    const Grid::Range range = grid_.range(chunk.from, *number);
    operand_.put(setup_.out.subspan(range.offset, range.length), payload);
    received_[grid_.index(chunk.from, *number)] = 1;
    --remaining_;
    return true;
  }

  void on_start(Rank from, Outbox& outbox) override {
    const bool absent = setup_.weights->absent(from);
    const bool last = operand_.needs_all_weights() && setup_.weights->all_known();
    if (!absent && !last) return;
    for (std::size_t number = 0; number < grid_.chunks(setup_.self); ++number) {
      if (finished_[number] != 0) continue;
      if (fold_.done(number) || (absent && fold_.advance(number, cell(number)))) {
        finish(number, outbox);
      }
    }
  }

  [[nodiscard]] bool complete() const override { return remaining_ == 0; }
  [[nodiscard]] EncodeReport report() const override { return operand_.report(); }

 private:
  // Returns the output range for a chunk of this member's part.
  [[nodiscard]] Fold::Cell cell(std::size_t number) const {
    const Grid::Range range = grid_.range(setup_.self, number);
    const std::uint64_t target = scatter_ ? range.offset - grid_.begin(setup_.self) : range.offset;
    return {setup_.out.subspan(target, range.length), range.offset};
  }

  // Returns the index of an expected chunk within its part.
  [[nodiscard]] std::optional<std::size_t> locate(const ChunkId& chunk) const {
    if (chunk.from == setup_.self || chunk.from >= setup_.members || chunk.phase > 1) {
      return std::nullopt;
    }
    if (chunk.phase == 1 && scatter_) return std::nullopt;
    const Rank part = chunk.phase == 0 ? setup_.self : chunk.from;
    const std::optional<std::size_t> number = grid_.find(part, chunk);
    if (!number) return std::nullopt;
    const bool repeated = chunk.phase == 0 ? !fold_.expects(*number, chunk.from)
                                           : received_[grid_.index(part, *number)] != 0;
    if (repeated) return std::nullopt;
    return number;
  }

  // Finalizes and sends a chunk whose contributions have all been added.
  void finish(std::size_t number, Outbox& outbox) {
    // on_start() retries when the missing weights arrive.
    if (operand_.needs_all_weights() && !setup_.weights->all_known()) return;
    const Fold::Cell target = cell(number);
    operand_.finish(target.sum, *setup_.weights);
    finished_[number] = 1;
    --remaining_;
    if (scatter_ || setup_.members == 1) return;
    if (operand_.coded()) {
      results_[number] = {operand_.seal(target.sum, target.offset), setup_.members - 1};
    }
    send_sum(grid_, setup_.self, number, outbox);
  }

  PlanSetup setup_;
  bool scatter_;
  Grid grid_;
  Operand operand_;
  Fold fold_;
  std::vector<std::uint8_t> finished_;  // by chunk of this member's part
  std::vector<SharedPayload> results_;  // encoded sums, kept until sent to all members
  std::vector<std::uint8_t> received_;  // by grid index: the owner's sum has arrived
  std::size_t remaining_ = 0;           // chunks whose result is still missing
};

}  // namespace

std::unique_ptr<PlanRun> make_direct(const PlanSetup& setup) {
  return std::make_unique<Direct>(setup, false);
}

std::unique_ptr<PlanRun> make_reduce_scatter(const PlanSetup& setup) {
  return std::make_unique<Direct>(setup, true);
}

}  // namespace atoll_core
