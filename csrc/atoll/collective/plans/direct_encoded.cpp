// The direct all-reduce for a caller that works on the numbers itself, because they lie on an
// accelerator, say. The frames are those of direct.cpp, whose members take part in the same op; here
// `in`, `out` and everything between are encoded, and nothing is decoded.
//
// The own part is asked for in pieces: one is ready when all contributions to it are in and all
// weights are known. Its encoded sum is written into `out` by the caller, and goes out from there.
//
// A lost member ends this run and begins another one while the caller may still write the sum of a
// piece of the run before into `out`. Until it has put that piece, nothing else is written there:
// others' sums are kept, and no new piece is asked for.

#include <algorithm>
#include <cstring>
#include <memory>
#include <optional>
#include <utility>
#include <vector>

#include "atoll/base/result.h"
#include "atoll/collective/piece_queue.h"
#include "atoll/collective/plans/direct.h"

namespace atoll_core {

namespace {

class DirectEncoded final : public PlanRun {
 public:
  explicit DirectEncoded(const PlanSetup& setup)
      : setup_(setup),
        grid_(setup.bounds, sizeof(float), setup.chunk_bytes, setup.codec.id),
        queue_(*setup.pieces),
        inbox_(queue_.inbox()),
        contributions_(setup.members),
        received_(grid_.indices(), 0),
        arrived_(setup.members * grid_.chunks(setup.self), 0) {
    for (Rank part = 0; part < setup.members; ++part) awaited_ += grid_.chunks(part);
    const std::size_t chunks = grid_.chunks(setup.self);
    if (chunks == 0) return;
    const std::uint64_t chunk_bytes = grid_.range(setup.self, 0).length;
    const std::size_t step = std::max<std::size_t>(
        {1, queue_.piece_bytes() / chunk_bytes,
         (chunks + PieceQueue::kMostPieces - 1) / PieceQueue::kMostPieces});
    for (std::size_t first = 0; first < chunks; first += step) {
      const std::size_t last = std::min(first + step, chunks);
      wanted_.push_back({first, last, std::vector<std::size_t>(setup.members, last - first), {}});
    }
  }
  ~DirectEncoded() override { queue_.end_run(); }
  DirectEncoded(const DirectEncoded&) = delete;
  DirectEncoded& operator=(const DirectEncoded&) = delete;

  void begin(Outbox& outbox) override {
    if (!setup_.weights->absent(setup_.self)) send_contributions(grid_, setup_.self, outbox);
    ask();
  }

  Payload payload(Rank to, std::uint16_t phase, std::uint64_t offset) override {
    const Rank part = phase == 0 ? to : setup_.self;
    const std::uint64_t length = grid_.range(part, grid_.number_at(part, offset)).length;
    const std::span<const std::byte> from = phase == 0 ? setup_.in : setup_.out;
    return {from.subspan(encoded(offset), grid_.wire_bytes(length)), nullptr};
  }

  std::span<std::byte> place(const ChunkName& chunk) override {
    if (!locate(chunk)) return {};
    if (chunk.phase == 0) return contribution(chunk);
    if (queue_.lent()) return {};
    return setup_.out.subspan(encoded(chunk.offset), chunk.length);
  }

  bool deliver(const ChunkName& chunk, std::span<const std::byte> payload,
               Outbox& /*outbox*/) override {
    const std::optional<std::size_t> number = locate(chunk);
    if (!number) return false;
    if (chunk.phase == 0) {
      settle_in(contribution(chunk), payload);
      arrived_[chunk.from * grid_.chunks(setup_.self) + *number] = 1;
      const auto piece = std::find_if(wanted_.begin(), wanted_.end(),
                                      [&](const Wanted& each) { return *number < each.last; });
      if (--piece->missing[chunk.from] == 0) ask();
      return true;
    }
    received_[grid_.index(chunk.from, *number)] = 1;
    if (queue_.lent()) {
      kept_.push_back({encoded(chunk.offset), {payload.begin(), payload.end()}});
      return true;
    }
    settle_in(setup_.out.subspan(encoded(chunk.offset), chunk.length), payload);
    --awaited_;
    return true;
  }

  void heard(Rank /*from*/, Outbox& /*outbox*/) override { ask(); }

  void answered(Outbox& outbox) override {
    for (const std::uint64_t answer : queue_.answers()) {
      const auto piece = std::find_if(wanted_.begin(), wanted_.end(),
                                      [&](const Wanted& each) { return each.asked == answer; });
      for (std::size_t number = piece->first; number < piece->last; ++number) {
        send_sum(grid_, setup_.self, number, outbox);
        --awaited_;
      }
    }
    if (queue_.lent()) return;
    for (const Kept& sum : kept_) settle_in(setup_.out.subspan(sum.at, sum.bytes.size()), sum.bytes);
    awaited_ -= kept_.size();
    kept_.clear();
    ask();
  }

  [[nodiscard]] bool complete() const override { return awaited_ == 0; }

 private:
  struct Wanted {  // a piece of the own part
    std::size_t first = 0;  // chunks
    std::size_t last = 0;
    std::vector<std::size_t> missing;    // chunks still to come, by rank
    std::optional<std::uint64_t> asked;  // its number
  };
  struct Kept {
    std::size_t at = 0;
    std::vector<std::byte> bytes;
  };

  // Returns the encoded offset of an element, which must be the first of its block.
  [[nodiscard]] std::size_t encoded(std::uint64_t offset) const {
    return encoded_bytes(setup_.codec.id, static_cast<std::size_t>(offset / sizeof(float)));
  }

  // Returns the index of an expected chunk within its part.
  [[nodiscard]] std::optional<std::size_t> locate(const ChunkName& chunk) const {
    if (chunk.from == setup_.self || chunk.from >= setup_.members || chunk.phase > 1) {
      return std::nullopt;
    }
    const Rank part = chunk.phase == 0 ? setup_.self : chunk.from;
    const std::optional<std::size_t> number = grid_.find(part, chunk);
    if (!number) return std::nullopt;
    if (chunk.phase == 1) {
      return received_[grid_.index(part, *number)] == 0 ? number : std::nullopt;
    }
    const bool expected = !setup_.weights->absent(chunk.from) &&
                          arrived_[chunk.from * grid_.chunks(setup_.self) + *number] == 0;
    return expected ? number : std::nullopt;
  }

  // Returns the memory for a chunk, within its sender's contribution to this member's part.
  std::span<std::byte> contribution(const ChunkName& chunk) {
    const std::uint64_t begin = grid_.begin(setup_.self);
    std::shared_ptr<std::byte[]>& bytes = contributions_[chunk.from];
    if (!bytes) bytes = allocate(encoded(grid_.end(setup_.self) - begin));
    return {bytes.get() + encoded(chunk.offset - begin), static_cast<std::size_t>(chunk.length)};
  }

  // Takes memory from the inbox, unless the caller may still read a piece of an earlier run there.
  std::shared_ptr<std::byte[]> allocate(std::size_t bytes) {
    if (bytes > inbox_.size() || queue_.lent()) {
      return std::shared_ptr<std::byte[]>(new std::byte[bytes]);
    }
    return {std::exchange(inbox_, inbox_.subspan(bytes)).data(), [](std::byte*) {}};
  }

  // Asks the caller for the pieces that are ready.
  void ask() {
    const Weights& weights = *setup_.weights;
    if (!weights.all_known() || queue_.lent()) return;
    for (Wanted& piece : wanted_) {
      if (piece.asked) continue;
      bool ready = true;
      for (Rank from = 0; from < setup_.members && ready; ++from) {
        ready = from == setup_.self || weights.absent(from) || piece.missing[from] == 0;
      }
      if (ready) piece.asked = queue_.ask(question(piece));
    }
  }

  [[nodiscard]] Piece question(const Wanted& wanted) const {
    const std::uint64_t part = grid_.begin(setup_.self);
    const std::uint64_t begin = grid_.range(setup_.self, wanted.first).offset;
    const Grid::Range last = grid_.range(setup_.self, wanted.last - 1);
    const std::uint64_t end = last.offset + last.length;
    Piece piece;
    piece.begin = begin / sizeof(float);
    piece.end = end / sizeof(float);
    piece.self = setup_.self;
    piece.weights = setup_.weights->all();
    piece.total_weight = setup_.weights->total();
    for (const Rank from : backwards_from(setup_.self, setup_.members)) {
      if (setup_.weights->absent(from)) continue;
      Contribution one{from, {}, contributions_[from]};
      if (from != setup_.self) {
        const std::size_t at = encoded(begin - part);
        one.bytes = {contributions_[from].get() + at, encoded(end - part) - at};
      }
      piece.contributions.push_back(std::move(one));
    }
    return piece;
  }

  PlanSetup setup_;
  Grid grid_;
  PieceQueue& queue_;
  std::span<std::byte> inbox_;  // the part that this run has not taken
  std::vector<std::shared_ptr<std::byte[]>> contributions_;  // to the own part, by rank
  std::vector<std::uint8_t> received_;  // by index: the sum has come from its owner
  std::vector<std::uint8_t> arrived_;   // by rank and chunk of the own part: the contribution has
  std::vector<Wanted> wanted_;
  std::vector<Kept> kept_;    // sums for which `out` is not free yet
  std::size_t awaited_ = 0;  // chunks that are not whole here
};

}  // namespace

std::unique_ptr<PlanRun> make_direct_encoded(const PlanSetup& setup) {
  return std::make_unique<DirectEncoded>(setup);
}

}  // namespace atoll_core
