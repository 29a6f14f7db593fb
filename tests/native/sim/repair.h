// Simulates how connections break and are repaired, following docs/internals/wire.md ("A lost
// connection").
//
// One side redials; the other does so too if it has lost all connections and knows the address.
// Each reports how many frames it has received. Attempts may fail, be late, or arrive after they
// were abandoned. A connection that is not repaired within the grace period ends the link.
#pragma once

#include <algorithm>
#include <memory>
#include <string>
#include <utility>

#include "sim/flow.h"

namespace atoll_core::sim {

class Repair {
 public:
  struct Tally {
    std::uint64_t breaks = 0;
    std::uint64_t repairs = 0;         // counted by the dialling side
    std::uint64_t stale = 0;           // HELLOs rejected as outdated
    std::uint64_t failed_repairs = 0;  // links that ended because a repair timed out
  };
  // link_down(number, other) reports that peer `number` has lost its link to `other`.
  using LinkDown = std::function<void(std::size_t, std::size_t)>;

  Repair(Hosts& hosts, Events& events, Random& random, Failure& failure, Subflows& subflows,
         Flow& flow, Mutation mutation, LinkDown link_down)
      : hosts_(hosts),
        events_(events),
        random_(random),
        failure_(failure),
        subflows_(subflows),
        flow_(flow),
        mutation_(mutation),
        link_down_(std::move(link_down)) {
    grace_ = random.between(300, random.percent(30) ? 1'500 : 10'000);
    max_notice_delay_ = random.between(1, random.percent(50) ? 30 : 600);
    failure_percent_ = random.percent(30) ? 0 : random.between(5, 80);
    rebreak_percent_ = random.percent(70) ? 0 : random.between(1, 40);
    both_dial_ = random.percent(50);
  }

  [[nodiscard]] const Tally& tally() const { return tally_; }
  // Attempts succeed from now on.
  void stop_faults() { failure_percent_ = rebreak_percent_ = 0; }

  void break_one(std::size_t at) {
    if (!subflows_[at].wire || subflows_[at].wire->broken) return;
    note("breaks", at);
    ++tally_.breaks;
    break_wire(at, subflows_[at].wire);
  }
  // Breaks a connection. A random prefix of the frames in flight still arrives, and each end
  // notices after its own delay.
  void break_wire(std::size_t at, const std::shared_ptr<Wire>& wire) {
    if (wire->broken) return;
    wire->broken = true;
    for (auto& pipe : wire->pipes) pipe.resize(random_.below(pipe.size() + 1));
    notice_later(at, wire);
    notice_later(subflows_.opposite(at), wire);
  }

 private:
  struct Greeting {
    std::uint32_t attempt = 0;
    std::uint64_t received = 0;
  };

  [[nodiscard]] bool is_down(std::size_t at) {
    return !hosts_.alive(subflows_.owner(at)) || subflows_.side_of(at).down;
  }
  // Returns whether this end originally dialled the link.
  [[nodiscard]] bool is_dialer(std::size_t at) const {
    const std::size_t one = subflows_.owner(at);
    const std::size_t two = subflows_.other(at);
    return (one + two) % 2 == 0 ? one < two : one > two;
  }
  void note(const char* what, std::size_t at) {
    hosts_.note("connection " + std::to_string(at % subflows_.subflows()) + " of " +
                std::to_string(subflows_.owner(at)) + " to " + std::to_string(subflows_.other(at)) +
                " " + what);
  }

  // ---- losses ----
  void notice_later(std::size_t at, const std::shared_ptr<Wire>& wire) {
    flow_.when_running(subflows_.owner(at), random_.between(1, max_notice_delay_),
                       [this, at, wire] {
                         if (subflows_[at].wire == wire && !is_down(at)) lose(at);
                       });
  }
  void disconnect(std::size_t at) {
    flow_.detach(at);
    start_grace_timer(at, subflows_[at].losses);
  }
  void lose(std::size_t at) {
    note("is lost", at);
    disconnect(at);
    if (is_dialer(at)) return call_later(at, kMinBackoff);
    if (!both_dial_) return;
    for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
      if (subflows_[sibling(at, subflow)].wire) return;
    }
    for (std::size_t subflow = 0; subflow < subflows_.subflows(); ++subflow) {
      call_later(sibling(at, subflow), kMinBackoff);
    }
  }
  [[nodiscard]] std::size_t sibling(std::size_t at, std::size_t subflow) const {
    return subflows_.index(subflows_.owner(at), subflows_.other(at), subflow);
  }
  // Ends the link unless this loss is repaired within the grace period.
  void start_grace_timer(std::size_t at, std::uint64_t losses) {
    flow_.when_running(subflows_.owner(at), grace_, [this, at, losses] {
      End& end = subflows_[at];
      if (end.wire || end.losses != losses || is_down(at)) return;
      if (hosts_.alive(subflows_.other(at)) &&
          !hosts_.part(subflows_.owner(at), subflows_.other(at))) {
        stop_faults();
        return start_grace_timer(at, losses);
      }
      note("was not mended", at);
      ++tally_.failed_repairs;
      link_down_(subflows_.owner(at), subflows_.other(at));
    });
  }

  // ---- the side that dials ----
  void call_later(std::size_t at, std::uint64_t backoff) {
    End& end = subflows_[at];
    if (end.calling || end.call || end.wire) return;
    end.calling = true;
    const std::uint64_t wait = backoff == kMinBackoff ? flow_.delay() : backoff;
    flow_.when_running(subflows_.owner(at), wait, [this, at, backoff] {
      subflows_[at].calling = false;
      call(at, backoff);
    });
  }
  void call(std::size_t at, std::uint64_t backoff) {
    if (subflows_[at].wire || subflows_[at].call || is_down(at)) return;
    const std::size_t other = subflows_.other(at);
    if (!hosts_.alive(other) || subflows_.side(other, subflows_.owner(at)).down) {
      return on_refused(at);
    }
    send_hello(at, backoff);
    if (!random_.percent(20)) return;
    // A second address answers at the same time. Only the latest HELLO counts.
    flow_.when_running(subflows_.owner(at), flow_.delay(),
                       [this, at, backoff, first = subflows_[at].call] {
                         if (subflows_[at].call != first || is_down(at)) return;
                         if (mutation_ != Mutation::greets_twice) hang_up(at);
                         send_hello(at, backoff);
                       });
  }
  void send_hello(std::size_t at, std::uint64_t backoff) {
    note("is dialled again", at);
    End& end = subflows_[at];
    const std::size_t other = subflows_.other(at);
    const auto wire = std::make_shared<Wire>();
    wire->caller = at;
    wire->call = ++calls_;
    if (!end.call) end.call = wire;
    const Greeting hello{end.book.next_attempt(), end.book.received()};
    // A HELLO may arrive even though its attempt fails.
    if (!random_.percent(failure_percent_) || random_.percent(20)) {
      flow_.when_running(other, flow_.delay(), [this, at, hello, wire] {
        on_hello(subflows_.opposite(at), hello, wire);
      });
    }
    const std::uint64_t timeout =
        random_.between(1, random_.percent(failure_percent_) ? 60 : 3'000);
    flow_.when_running(subflows_.owner(at), timeout, [this, at, backoff, wire] {
      if (subflows_[at].call == wire) give_up(at, std::min<std::uint64_t>(2 * backoff, 500));
    });
  }
  // Ends the link because the peer is dead or has ended it.
  void on_refused(std::size_t at) {
    const std::size_t other = subflows_.other(at);
    note("is over on the other side", at);
    if (hosts_.exists(other) && !hosts_.alive(other)) hosts_.left_early(other);
    link_down_(subflows_.owner(at), other);
  }
  void give_up(std::size_t at, std::uint64_t backoff) {
    note("is not answered", at);
    hang_up(at);
    call_later(at, backoff);
  }
  // Abandons the attempt. If the peer has already adopted the connection, it sees it break.
  void hang_up(std::size_t at) {
    if (const auto wire = std::exchange(subflows_[at].call, nullptr)) break_wire(at, wire);
  }
  void on_ack(std::size_t at, const Greeting& ack, const std::shared_ptr<Wire>& wire) {
    if (subflows_[at].call != wire || is_down(at)) return break_wire(at, wire);
    subflows_[at].call.reset();
    ++tally_.repairs;
    adopt(at, ack, wire);
  }

  // ---- the side that is dialled ----
  void on_hello(std::size_t at, const Greeting& hello, const std::shared_ptr<Wire>& wire) {
    if (is_down(at)) return;  // the dialer will time out
    End& end = subflows_[at];
    if (is_dialer(at) && end.call) {  // if both redial, the link's original dialer wins
      if (wire->broken) return;
      flow_.when_running(subflows_.owner(at), 20,
                         [this, at, hello, wire] { on_hello(at, hello, wire); });
      return;
    }
    if (!end.book.admits(hello.attempt)) {
      ++tally_.stale;
      const std::size_t caller = wire->caller;
      flow_.when_running(subflows_.owner(caller), flow_.delay(), [this, caller, wire] {
        if (subflows_[caller].call == wire) give_up(caller, kMinBackoff);
      });
      return;
    }
    const std::uint32_t attempt = end.book.admit(hello.attempt);
    if (end.wire) {
      if (end.wire->caller == wire->caller && end.wire->call > wire->call) {
        failure_.report("an attempt that was given up ended a newer connection");
      }
      const auto old = end.wire;
      disconnect(at);
      break_wire(at, old);
    }
    hang_up(at);
    const Greeting ack{attempt, end.book.received()};
    adopt(at, hello, wire);
    const std::size_t caller = wire->caller;
    flow_.when_running(subflows_.owner(caller), flow_.delay(),
                       [this, caller, ack, wire] { on_ack(caller, ack, wire); });
  }
  // Installs a connection in place of the lost one.
  void adopt(std::size_t at, const Greeting& peer, const std::shared_ptr<Wire>& wire) {
    End& end = subflows_[at];
    if (is_down(at) || end.wire) return break_wire(at, wire);
    note("is mended", at);
    end.book.established(peer.attempt);
    end.book.resume(peer.received);
    if (mutation_ == Mutation::resends_in_another_subflow) {
      for (OutFrame& frame : end.book.take_all()) {
        subflows_.side_of(at).anywhere.push_back(std::move(frame));
      }
    }
    end.wire = wire;
    flow_.begin(at);
    if (wire->broken) {
      notice_later(at, wire);
    } else if (random_.percent(rebreak_percent_)) {
      events_.after(random_.between(1, 200), [this, at, wire] {
        if (subflows_[at].wire == wire) break_one(at);
      });
    }
  }

  static constexpr std::uint64_t kMinBackoff = 20;

  Hosts& hosts_;
  Events& events_;
  Random& random_;
  Failure& failure_;
  Subflows& subflows_;
  Flow& flow_;
  Mutation mutation_;
  LinkDown link_down_;
  Tally tally_;
  std::uint64_t calls_ = 0;
  std::uint64_t grace_ = 0;
  std::uint64_t max_notice_delay_ = 0;  // maximum delay until an end notices a loss
  std::uint64_t failure_percent_ = 0;   // attempts that fail
  std::uint64_t rebreak_percent_ = 0;   // repaired connections that soon break again
  bool both_dial_ = false;
};

}  // namespace atoll_core::sim
