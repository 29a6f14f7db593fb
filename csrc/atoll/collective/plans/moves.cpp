// Plans that only copy data: all-gather, all-to-all, exchange, send and recv. For each pair of
// members, one block is sent in chunks from one's input to the other's output. Chunk offsets are
// relative to the block.

#include <vector>

#include "atoll/collective/plans/grid.h"

namespace atoll_core {

namespace {

struct Block {
  std::uint64_t offset = 0;
  std::uint64_t length = 0;
};

class Moves final : public PlanRun {
 public:
  // `outgoing` holds each rank's block in `in`, and `incoming` each rank's block in `out`.
  Moves(const PlanSetup& setup, const std::vector<Block>& outgoing,
        const std::vector<Block>& incoming)
      : setup_(setup), outgoing_(outgoing) {
    incoming_.reserve(incoming.size());
    for (Rank rank = 0; rank < incoming.size(); ++rank) {
      incoming_.emplace_back(incoming[rank], setup.chunk_bytes);
      if (rank != setup.self) remaining_ += incoming_.back().received.size();
    }
  }

  void begin(Outbox& outbox) override {
    std::uint64_t longest = 0;
    for (const Block& block : outgoing_) longest = std::max(longest, block.length);
    for (std::uint64_t offset = 0; offset < longest; offset += setup_.chunk_bytes) {
      for (Rank step = 1; step < setup_.members; ++step) {
        const Rank to = (setup_.self + step) % setup_.members;
        if (offset >= outgoing_[to].length) continue;
        const std::uint64_t left = outgoing_[to].length - offset;
        outbox.send(to, 0, offset,
                    static_cast<std::uint32_t>(std::min<std::uint64_t>(left, setup_.chunk_bytes)));
      }
    }
    const Block& own = outgoing_[setup_.self];
    if (own.length != 0) {
      copy_unless_in_place(setup_.out.subspan(incoming_[setup_.self].block.offset, own.length),
                           setup_.in.subspan(own.offset, own.length));
    }
  }

  Payload payload(Rank to, std::uint16_t, std::uint64_t offset) override {
    const Block& block = outgoing_[to];
    const std::uint64_t length = std::min<std::uint64_t>(block.length - offset, setup_.chunk_bytes);
    return {setup_.in.subspan(block.offset + offset, length), nullptr};
  }

  std::span<std::byte> place(const ChunkId& chunk) override {
    const std::optional<std::size_t> number = locate(chunk);
    if (!number) return {};
    return setup_.out.subspan(incoming_[chunk.from].block.offset + chunk.offset, chunk.length);
  }

  bool deliver(const ChunkId& chunk, std::span<const std::byte> payload, Outbox&) override {
    const std::optional<std::size_t> number = locate(chunk);
    if (!number) return false;
    Incoming& from = incoming_[chunk.from];
    copy_unless_in_place(setup_.out.subspan(from.block.offset + chunk.offset, chunk.length),
                         payload);
    from.received[*number] = 1;
    --remaining_;
    return true;
  }

  [[nodiscard]] bool complete() const override { return remaining_ == 0; }

 private:
  struct Incoming {
    Incoming(const Block& target, std::uint32_t chunk_bytes)
        : block(target), grid({0, target.length}, 1, chunk_bytes), received(grid.chunks(0), 0) {}
    Block block;
    Grid grid;
    std::vector<std::uint8_t> received;
  };
  // Returns the chunk's number if the chunk is expected now.
  [[nodiscard]] std::optional<std::size_t> locate(const ChunkId& chunk) const {
    if (chunk.phase != 0 || chunk.from >= incoming_.size() || chunk.from == setup_.self) {
      return std::nullopt;
    }
    const Incoming& from = incoming_[chunk.from];
    const std::optional<std::size_t> number = from.grid.find(0, chunk);
    if (!number || from.received[*number] != 0) return std::nullopt;
    return number;
  }

  PlanSetup setup_;
  std::vector<Block> outgoing_;
  std::vector<Incoming> incoming_;
  std::size_t remaining_ = 0;
};

std::vector<Block> empty_blocks(const PlanSetup& setup) {
  return std::vector<Block>(setup.members);
}

}  // namespace

std::unique_ptr<PlanRun> make_all_gather(const PlanSetup& setup) {
  const std::vector<Block> outgoing(setup.members, Block{0, setup.in.size()});
  std::vector<Block> incoming;
  std::uint64_t start = 0;
  for (const std::uint64_t count : setup.counts) {
    incoming.push_back({start, count * dtype_bytes(setup.dtype)});
    start += incoming.back().length;
  }
  return std::make_unique<Moves>(setup, outgoing, incoming);
}

std::unique_ptr<PlanRun> make_all_to_all(const PlanSetup& setup) {
  std::vector<Block> blocks;
  const std::uint64_t length = setup.in.size() / setup.members;
  for (Rank rank = 0; rank < setup.members; ++rank) blocks.push_back({rank * length, length});
  return std::make_unique<Moves>(setup, blocks, blocks);
}

std::unique_ptr<PlanRun> make_exchange(const PlanSetup& setup) {
  std::vector<Block> blocks = empty_blocks(setup);
  blocks[setup.other] = {0, setup.in.size()};
  return std::make_unique<Moves>(setup, blocks, blocks);
}

std::unique_ptr<PlanRun> make_send(const PlanSetup& setup) {
  std::vector<Block> outgoing = empty_blocks(setup);
  outgoing[setup.other] = {0, setup.in.size()};
  return std::make_unique<Moves>(setup, outgoing, empty_blocks(setup));
}

std::unique_ptr<PlanRun> make_recv(const PlanSetup& setup) {
  std::vector<Block> incoming = empty_blocks(setup);
  incoming[setup.other] = {0, setup.out.size()};
  return std::make_unique<Moves>(setup, empty_blocks(setup), incoming);
}

}  // namespace atoll_core
