// The simulated network, which replaces the reactors and links of all peers. A link has one to
// three connections. Frames wait in the link's real SendQueue until a connection takes them
// (flow.h). Connections break and are repaired (repair.h).
#pragma once

#include <string>
#include <utility>

#include "sim/flow.h"
#include "sim/hosts.h"
#include "sim/repair.h"
#include "sim/subflows.h"

namespace atoll_core::sim {

class Network {
 public:
  Network(Hosts& hosts, Events& events, Random& random, Failure& failure, std::size_t peers,
          Mutation mutation)
      : hosts_(hosts),
        events_(events),
        random_(random),
        failure_(failure),
        subflows_(peers, random.between(1, 3), mutation, failure),
        flow_(hosts, events, random, failure, subflows_, mutation),
        repair_(hosts, events, random, failure, subflows_, flow_, mutation,
                [this](std::size_t peer, std::size_t other) { link_down(peer, other); }) {}

  [[nodiscard]] const Flow::Tally& flow() const { return flow_.tally(); }
  [[nodiscard]] const Repair::Tally& repair() const { return repair_.tally(); }

  void send(std::size_t from, std::size_t to, Send&& send) {
    Side& side = subflows_.side(from, to);
    if (side.down) return;
    side.queue.push_control(frame_of(send));
    flow_.kick(from, to);
  }
  // Handles DataReady. Each connection pulls data when it has room.
  void data_ready(std::size_t from, std::size_t to) {
    Side& side = subflows_.side(from, to);
    if (side.down) return;
    side.queue.data_waiting();
    flow_.kick(from, to);
  }
  // Handles Release by dropping all references to the op's buffers.
  void release(std::size_t peer, OpId op) {
    for (std::size_t other = 0; other < subflows_.peers(); ++other) {
      if (other == peer) continue;
      subflows_.side(peer, other).queue.purge(op);
      for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
        flow_.forget(subflows_.index(peer, other, subflow), op);
      }
    }
  }
  // Breaks a random connection, preferably a busy one, or sometimes all connections of its link.
  void break_any() {
    if (subflows_.peers() < 2) return;
    std::size_t end_id = random_end();
    for (int tries = 0; tries < 20 && !busy(end_id); ++tries) end_id = random_end();
    const bool all = random_.percent(25);
    for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
      const std::size_t other =
          subflows_.index(subflows_.owner(end_id), subflows_.other(end_id), subflow);
      if (all || other == end_id) repair_.break_one(other);
    }
  }
  void stop_faults() { repair_.stop_faults(); }
  // Notifies `peer` that its link to `other` has ended. Frames in flight to it are lost.
  void link_down(std::size_t peer, std::size_t other) {
    Side& side = subflows_.side(peer, other);
    if (std::exchange(side.down, true)) return;
    side.queue = SendQueue();
    for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
      const std::size_t end_id = subflows_.index(peer, other, subflow);
      for (auto wire : {subflows_[end_id].wire, subflows_[end_id].call}) {
        if (wire) repair_.break_wire(end_id, wire);
      }
      if (subflows_[end_id].wire) flow_.detach(end_id);
      subflows_[end_id].call.reset();
    }
    if (!hosts_.alive(peer)) return;
    hosts_.core(peer).link_down(hosts_.id(other), events_.now);
    hosts_.take_actions(peer);
  }
  // Simulates a crash. Frames that the process had not yet written are never sent.
  void crash(std::size_t peer) {
    for (std::size_t other = 0; other < subflows_.peers(); ++other) {
      if (other == peer) continue;
      subflows_.side(peer, other).down = true;
      subflows_.side(peer, other).queue = SendQueue();
      for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
        End& end = subflows_[subflows_.index(peer, other, subflow)];
        end.batch.clear();
        end.half = false;
      }
    }
  }
  // Returns whether `peer` has delivered all frames on its intact connections. A graceful
  // close waits for that, but does not repair broken connections.
  [[nodiscard]] bool flushed(std::size_t peer) {
    return on_all_subflows(peer, [this](std::size_t end_id) {
      const End& end = subflows_[end_id];
      if (!end.wire || end.wire->broken) return true;
      return subflows_.side_of(end_id).queue.empty() && end.batch.empty() && !end.book.again() &&
             subflows_.outgoing(*end.wire, end_id).empty();
    });
  }
  // Returns whether `peer` has frames that a broken connection left undelivered.
  [[nodiscard]] bool has_undelivered(std::size_t peer) {
    return !on_all_subflows(peer, [this](std::size_t end_id) {
      return subflows_.side_of(end_id).queue.empty() && subflows_[end_id].book.all_delivered();
    });
  }
  // Checks at the end of a run that every frame between live peers has arrived.
  void check_end() {
    for (std::size_t one = 0; one < subflows_.peers(); ++one) {
      for (std::size_t two = 0; two < subflows_.peers(); ++two) {
        if (one == two || !hosts_.alive(one) || !hosts_.alive(two)) continue;
        if (subflows_.side(one, two).down || subflows_.side(two, one).down) continue;
        for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
          if (!subflows_[subflows_.index(one, two, subflow)].book.all_delivered()) {
            failure_.report("a frame from peer " + std::to_string(one) + " to peer " +
                            std::to_string(two) + " never arrived");
          }
        }
      }
    }
  }

 private:
  std::size_t random_end() {
    const std::size_t one = random_.below(subflows_.peers());
    const std::size_t two = (one + random_.between(1, subflows_.peers() - 1)) % subflows_.peers();
    return subflows_.index(one, two, random_.below(subflows_.subflows()));
  }
  [[nodiscard]] bool busy(std::size_t end_id) {
    const End& end = subflows_[end_id];
    return end.wire && (end.half || end.begun || !subflows_.incoming(*end.wire, end_id).empty());
  }
  // Returns whether the predicate holds for all connections from `peer` to live peers.
  template <typename Predicate>
  bool on_all_subflows(std::size_t peer, Predicate holds) {
    for (std::size_t other = 0; other < subflows_.peers(); ++other) {
      if (other == peer || !hosts_.alive(other)) continue;
      if (subflows_.side(other, peer).down || subflows_.side(peer, other).down) continue;
      for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
        if (!holds(subflows_.index(peer, other, subflow))) return false;
      }
    }
    return true;
  }

  Hosts& hosts_;
  Events& events_;
  Random& random_;
  Failure& failure_;
  Subflows subflows_;
  Flow flow_;
  Repair repair_;
};

}  // namespace atoll_core::sim
