// Adds the members' contributions to each chunk in a fixed order, and buffers those that arrive
// before their turn. The result therefore depends only on the view and the inputs, not on timing.
//
// Thread: the core's.
// Ownership: accumulates in the op's output, and owns copies of early contributions.
// Failure: none. Call expects() before place() or deliver().
#pragma once

#include <cstddef>
#include <cstdint>
#include <map>
#include <memory>
#include <optional>
#include <span>
#include <vector>

#include "atoll/collective/plans/operand.h"
#include "atoll/collective/plans/plan.h"

namespace atoll_core {

class Fold {
 public:
  // The location of one chunk's sum.
  struct Cell {
    std::span<std::byte> sum;
    std::uint64_t offset = 0;  // in the vector
  };

  // `order` lists the contributors in the order of addition. It need not include this member.
  Fold(Operand& operand, const Weights* weights, std::vector<Rank> order, Rank self,
       std::size_t chunks);

  // Adds leading contributions that need no frame: this member's, and those of weight 0. Returns
  // whether the chunk is complete.
  bool begin(std::size_t number, const Cell& cell) { return advance(number, cell); }

  // Buffers all contributions to a chunk until resume() reports that its initial sum is in place.
  // Use this to add to sums that another Fold is still computing.
  void hold() { states_.assign(states_.size(), State::held); }
  bool resume(std::size_t number, const Cell& cell) {
    states_[number] = State::summed;
    return advance(number, cell);
  }
  [[nodiscard]] bool expects(std::size_t number, Rank from) const;

  // Returns a buffer for a contribution that arrives before its turn, or else an empty span.
  [[nodiscard]] std::span<std::byte> place(std::size_t number, Rank from, std::size_t bytes);

  // Adds or buffers an expected contribution. Returns whether the chunk's sum is complete.
  bool deliver(std::size_t number, const Cell& cell, Rank from, std::span<const std::byte> payload);

  // Adds all contributions that are due, skipping members of weight 0. Returns whether the chunk's
  // sum is complete.
  bool advance(std::size_t number, const Cell& cell);
  [[nodiscard]] bool done(std::size_t number) const { return turns_[number] == order_.size(); }

 private:
  struct Buffer {
    std::unique_ptr<std::byte[]> bytes;
    std::size_t size = 0;
    bool filled = false;
  };
  enum class State : std::uint8_t {
    held,   // waiting for resume()
    empty,  // nothing has been added
    own,    // only this member's values, not yet copied to the sum
    summed,
  };
  void add_next(std::size_t number, const Cell& cell, std::span<const std::byte> payload);
  [[nodiscard]] std::size_t turn_of(Rank from) const;
  [[nodiscard]] std::uint64_t key(std::size_t number, std::size_t turn) const {
    return number * order_.size() + turn;
  }
  Buffer& buffer_for(std::uint64_t key, std::size_t bytes);
  void recycle(Buffer& buffer);

  Operand& operand_;
  const Weights* weights_;
  std::vector<Rank> order_;
  Rank self_;
  std::vector<Rank> turns_;  // by chunk: index of the next contributor in order_
  std::vector<State> states_;
  std::map<std::uint64_t, Buffer> buffers_;
  std::vector<Buffer> spare_;
};

}  // namespace atoll_core
