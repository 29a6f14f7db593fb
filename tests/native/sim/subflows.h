// The state of all simulated links. Each subflow has two ends, each with a real retransmission log,
// and one connection at a time.
#pragma once

#include <deque>
#include <memory>
#include <span>
#include <utility>
#include <vector>

#include "atoll/collective/core.h"
#include "atoll/net/send_queue.h"
#include "sim/book.h"

namespace atoll_core::sim {

// A copy of a frame in flight.
struct Flight {
  HeaderBytes header{};
  std::vector<std::byte> bytes;
  std::uint64_t number = 0;  // assigned by the sender; 0 for a heartbeat
};

// One connection. An end uses it from the handshake until it notices that it is broken.
struct Wire {
  std::size_t caller = 0;       // the end that dialled it
  std::uint64_t call = 0;       // increases with every dial
  bool broken = false;          // accepts no more frames
  std::deque<Flight> pipes[2];  // towards the higher and the lower peer number
};

// One peer's end of one subflow.
struct End {
  explicit End(Book its_book) : book(std::move(its_book)) {}

  Book book;
  std::shared_ptr<Wire> wire;  // null while disconnected
  std::uint64_t losses = 0;
  // Sending: frames taken but not completely written. The first may be half written.
  std::deque<OutFrame> batch;
  bool half = false;
  std::vector<std::byte> first_half;
  bool transmitting = false;
  // Receiving: progress on the first frame in the pipe.
  bool receiving = false;
  bool begun = false;
  bool discarded = false;  // its op was released meanwhile
  std::span<std::byte> place;
  OpId receiving_op = 0;
  // Repair: whether an attempt is scheduled, and the attempt that has sent its HELLO.
  bool calling = false;
  std::shared_ptr<Wire> call;
};

// One peer's side of a link.
struct Side {
  SendQueue queue;
  bool down = false;               // this side considers the link lost
  std::vector<OutFrame> anywhere;  // Mutation::resends_in_another_subflow
};

class Subflows {
 public:
  Subflows(std::size_t peers, std::size_t subflows, Mutation mutation, Failure& failure)
      : peers_(peers), subflows_(subflows), sides_(peers * peers) {
    for (std::size_t i = 0; i < peers * peers * subflows; ++i) {
      ends_.emplace_back(Book(mutation, failure));
    }
    for (std::size_t i = 0; i < ends_.size(); ++i) {
      if (owner(i) >= other(i)) continue;
      ends_[i].wire = ends_[opposite(i)].wire = std::make_shared<Wire>();
    }
  }

  [[nodiscard]] std::size_t peers() const { return peers_; }
  [[nodiscard]] std::size_t subflows() const { return subflows_; }
  // Returns the index of peer `number`'s end of a subflow to `other`.
  [[nodiscard]] std::size_t index(std::size_t number, std::size_t other,
                                  std::size_t subflow) const {
    return (number * peers_ + other) * subflows_ + subflow;
  }
  [[nodiscard]] std::size_t owner(std::size_t end) const { return end / subflows_ / peers_; }
  [[nodiscard]] std::size_t other(std::size_t end) const { return end / subflows_ % peers_; }
  [[nodiscard]] std::size_t opposite(std::size_t end) const {
    return index(other(end), owner(end), end % subflows_);
  }
  End& operator[](std::size_t end) { return ends_[end]; }
  const End& operator[](std::size_t end) const { return ends_[end]; }
  Side& side(std::size_t number, std::size_t other) { return sides_[number * peers_ + other]; }
  [[nodiscard]] const Side& side(std::size_t number, std::size_t other) const {
    return sides_[number * peers_ + other];
  }
  Side& side_of(std::size_t end) { return sides_[end / subflows_]; }
  // Return the frames in flight from and to this end.
  std::deque<Flight>& outgoing(Wire& wire, std::size_t end) const {
    return wire.pipes[owner(end) < other(end) ? 0 : 1];
  }
  std::deque<Flight>& incoming(Wire& wire, std::size_t end) const {
    return wire.pipes[owner(end) < other(end) ? 1 : 0];
  }

 private:
  std::size_t peers_;
  std::size_t subflows_;
  std::vector<Side> sides_;
  std::vector<End> ends_;
};

}  // namespace atoll_core::sim
