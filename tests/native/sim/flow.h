// Moves frames over simulated connections. Each connection is ordered, but the connections of a
// link are not ordered with respect to one another.
//
// To expose buffer lifetime bugs, a payload is read from the sender's buffer only when it is
// written, in one or two steps. It is received in two halves, and other events may run between
// place(), the halves and deliver(). Written frames stay in the resend log until they are
// acknowledged.
#pragma once

#include <algorithm>
#include <cstring>
#include <functional>
#include <string>
#include <utility>
#include <vector>

#include "atoll/engine/frame_of.h"
#include "sim/hosts.h"
#include "sim/subflows.h"

namespace atoll_core::sim {

class Flow {
 public:
  struct Tally {
    std::uint64_t resent = 0;     // frames sent again after a repair
    std::uint64_t cut_short = 0;  // frames interrupted while being written or read
    std::uint64_t discarded = 0;  // frames whose op was released while they were received
  };

  Flow(Hosts& hosts, Events& events, Random& random, Failure& failure, Subflows& subflows,
       Mutation mutation)
      : hosts_(hosts),
        events_(events),
        random_(random),
        failure_(failure),
        subflows_(subflows),
        mutation_(mutation) {
    pace_ = random.between(2, 60);
  }

  [[nodiscard]] const Tally& tally() const { return tally_; }
  std::uint64_t delay() {
    return random_.percent(3) ? random_.between(1, 20 * pace_) : random_.between(1, pace_);
  }
  // Runs `action` after `delay`, once the peer's process is not stopped, even if its core is
  // closed.
  void when_running(std::size_t number, std::uint64_t delay, std::function<void()> action) {
    events_.after(delay + remaining_stop(number),
                  [this, number, action = std::move(action)]() mutable {
                    if (remaining_stop(number) > 0)
                      return when_running(number, 0, std::move(action));
                    action();
                  });
  }
  void kick(std::size_t number, std::size_t other) {
    for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
      transmit_later(subflows_.index(number, other, subflow));
    }
  }
  // Starts sending and receiving after this end has adopted a connection.
  void begin(std::size_t end_id) {
    transmit_later(end_id);
    receive_later(end_id);
  }
  // Stops touching the op's buffers. A half-written frame is finished from a copy, and a
  // half-received one is discarded.
  void forget(std::size_t end_id, OpId op) {
    End& end = subflows_[end_id];
    end.book.forget(op);
    if (end.begun && end.receiving_op == op) {
      end.discarded = true;
      end.place = {};
      end.receiving_op = 0;
    }
    if (end.half && end.batch.front().op == op) {
      OutFrame& frame = end.batch.front();
      frame.owned.assign(frame.payload.begin(), frame.payload.end());
      frame.payload = frame.owned;
      frame.op = 0;
    }
    std::erase_if(end.batch, [op](const OutFrame& frame) { return frame.op == op; });
  }
  // Drops this end's connection.
  void detach(std::size_t end_id) {
    End& end = subflows_[end_id];
    if (end.half || end.begun) ++tally_.cut_short;
    if (end.begun && mutation_ == Mutation::counts_half_a_frame) end.book.arrived(1);
    end.begun = end.receiving = end.discarded = false;
    end.place = {};
    end.receiving_op = 0;
    end.half = false;
    end.book.lost(
        {std::make_move_iterator(end.batch.begin()), std::make_move_iterator(end.batch.end())});
    end.batch.clear();
    end.wire.reset();
    ++end.losses;
  }

 private:
  // Returns how much longer the peer remains stopped.
  std::uint64_t remaining_stop(std::size_t number) const {
    const Nanos until = hosts_.stopped_until(number);
    return until > events_.now ? static_cast<std::uint64_t>(until - events_.now) : 0;
  }

  // ---- sending ----
  void transmit_later(std::size_t end_id) {
    End& end = subflows_[end_id];
    if (end.transmitting || !end.wire || !hosts_.exists(subflows_.owner(end_id))) return;
    end.transmitting = true;
    when_running(subflows_.owner(end_id), delay(), [this, end_id] { transmit(end_id); });
  }
  void transmit(std::size_t end_id) {
    End& end = subflows_[end_id];
    end.transmitting = false;
    if (!end.wire || !hosts_.exists(subflows_.owner(end_id))) return;
    if (end.batch.empty()) {
      refill(end_id);
      if (end.batch.empty()) return;
      // As in a real connection, batched frames may wait before they are written.
      if (random_.percent(50)) return transmit_later(end_id);
    }
    for (std::uint64_t burst = random_.between(1, 4); burst > 0 && !end.batch.empty(); --burst) {
      write(end_id);
    }
    if (!end.batch.empty() && !end.half && random_.percent(40)) {
      const auto payload = end.batch.front().payload;
      end.half = true;
      end.first_half.assign(payload.begin(), payload.begin() + payload.size() / 2);
    }
    receive_later(subflows_.opposite(end_id));
    transmit_later(end_id);
  }
  bool take(std::size_t end_id, OutFrame& frame) {
    End& end = subflows_[end_id];
    std::vector<OutFrame>& anywhere = subflows_.side_of(end_id).anywhere;
    if (!anywhere.empty()) {
      frame = std::move(anywhere.front());
      anywhere.erase(anywhere.begin());
      return resent();
    }
    const bool late = mutation_ == Mutation::resends_after_new_frames;
    if (!late && end.book.take_resend(frame)) return resent();
    const auto pull = [this, end_id](OutFrame& data) { return pull_data(end_id, data); };
    if (!end.book.full() && subflows_.side_of(end_id).queue.take(frame, pull)) {
      end.book.track(frame);
      return true;
    }
    return late && end.book.take_resend(frame) && resent();
  }
  bool resent() {
    ++tally_.resent;
    return true;
  }
  bool pull_data(std::size_t end_id, OutFrame& frame) {
    const std::size_t from = subflows_.owner(end_id);
    if (!hosts_.alive(from)) return false;
    Send data;
    if (!hosts_.core(from).pull(hosts_.id(subflows_.other(end_id)), data)) return false;
    frame = frame_of(data);
    return true;
  }
  void refill(std::size_t end_id) {
    End& end = subflows_[end_id];
    if (subflows_.side_of(end_id).down) return;
    if (end.book.unacknowledged() && random_.percent(30)) {
      FrameHeader header;
      header.sequence = end.book.acknowledge();
      OutFrame heartbeat;
      heartbeat.header = encode_header(header);
      end.batch.push_back(std::move(heartbeat));
    }
    OutFrame frame;
    for (std::uint64_t room = random_.between(1, 4); room > 0 && take(end_id, frame); --room) {
      end.batch.push_back(std::move(frame));
      if (mutation_ == Mutation::overtakes_in_a_connection && random_.percent(10)) {
        std::swap(end.batch.front(), end.batch.back());
      }
    }
  }
  // Writes the rest of the first frame in the batch.
  void write(std::size_t end_id) {
    End& end = subflows_[end_id];
    OutFrame frame = std::move(end.batch.front());
    end.batch.pop_front();
    end.book.check_readable(frame);
    Flight flight;
    flight.header = frame.header;
    flight.bytes.assign(frame.payload.begin(), frame.payload.end());
    if (std::exchange(end.half, false)) {
      std::copy(end.first_half.begin(), end.first_half.end(), flight.bytes.begin());
    }
    if (frame.keep) flight.number = Book::number(frame);
    if (!end.wire->broken) subflows_.outgoing(*end.wire, end_id).push_back(std::move(flight));
    end.book.wrote(std::move(frame));
  }

  // ---- receiving ----
  void receive_later(std::size_t end_id) {
    End& end = subflows_[end_id];
    if (end.receiving || !end.wire || subflows_.incoming(*end.wire, end_id).empty()) return;
    end.receiving = true;
    when_running(subflows_.owner(end_id), delay(),
                 [this, end_id, wire = end.wire] { header(end_id, wire); });
  }
  // Returns true if this end has dropped the connection, or the frames in flight were lost.
  [[nodiscard]] bool cannot_receive(std::size_t end_id, const std::shared_ptr<Wire>& wire) const {
    return subflows_[end_id].wire != wire || !hosts_.alive(subflows_.owner(end_id)) ||
           subflows_.incoming(*wire, end_id).empty();
  }
  void header(std::size_t end_id, const std::shared_ptr<Wire>& wire) {
    if (cannot_receive(end_id, wire)) return;
    End& end = subflows_[end_id];
    const Flight& frame = subflows_.incoming(*wire, end_id).front();
    const FrameHeader header = parse_header(frame.header).value();
    end.begun = true;
    if (header.type == FrameType::data) {
      const std::size_t from = subflows_.other(end_id);
      end.place =
          hosts_.core(subflows_.owner(end_id)).place(hosts_.id(from), header, end.receiving_op);
    }
    if (!end.place.empty()) {
      if (end.place.size() != frame.bytes.size()) {
        failure_.report("place() gave another size");
        return;
      }
      std::memcpy(end.place.data(), frame.bytes.data(), frame.bytes.size() / 2);
    }
    when_running(subflows_.owner(end_id), random_.percent(70) ? 0 : delay(),
                 [this, end_id, wire] { payload(end_id, wire); });
  }
  void payload(std::size_t end_id, const std::shared_ptr<Wire>& wire) {
    if (cannot_receive(end_id, wire)) return;
    End& end = subflows_[end_id];
    const Flight frame = std::move(subflows_.incoming(*wire, end_id).front());
    subflows_.incoming(*wire, end_id).pop_front();
    std::span<const std::byte> bytes = frame.bytes;
    if (!end.place.empty()) {
      const std::size_t half = bytes.size() / 2;
      std::memcpy(end.place.data() + half, bytes.data() + half, bytes.size() - half);
      bytes = end.place;
    }
    const bool discarded = std::exchange(end.discarded, false);
    end.place = {};
    end.receiving_op = 0;
    end.begun = end.receiving = false;
    deliver(end_id, frame, bytes, discarded);
    receive_later(end_id);
  }
  void deliver(std::size_t end_id, const Flight& frame, std::span<const std::byte> bytes,
               bool discarded) {
    End& end = subflows_[end_id];
    const FrameHeader header = parse_header(frame.header).value();
    if (frame.number == 0) {
      if (mutation_ == Mutation::counts_heartbeats) end.book.arrived(kHeaderBytes);
      end.book.acknowledged(header.sequence);
      return;
    }
    end.book.arrived(kHeaderBytes + bytes.size());
    subflows_[subflows_.opposite(end_id)].book.delivered(frame.number);
    if (random_.percent(20)) transmit_later(end_id);  // an acknowledgement
    if (discarded) {
      ++tally_.discarded;
      return;
    }
    const std::size_t to = subflows_.owner(end_id);
    const Status status =
        hosts_.core(to).deliver(hosts_.id(subflows_.other(end_id)), header, bytes, events_.now);
    if (!status.ok()) failure_.report("an honest frame was refused: " + status.error().message);
    hosts_.take_actions(to);
  }

  Hosts& hosts_;
  Events& events_;
  Random& random_;
  Failure& failure_;
  Subflows& subflows_;
  Mutation mutation_;
  Tally tally_;
  std::uint64_t pace_ = 1;
};

}  // namespace atoll_core::sim
