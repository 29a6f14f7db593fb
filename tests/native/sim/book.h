// Bookkeeping for one end of a simulated subflow. It wraps the real resend log and tracks which
// frames must arrive, so that it detects lost, duplicated and reordered frames.
#pragma once

#include <algorithm>
#include <array>
#include <cstdint>
#include <map>
#include <memory>
#include <string>
#include <utility>
#include <vector>

#include "atoll/net/repair_attempts.h"
#include "atoll/net/subflow_log.h"
#include "sim/events.h"

namespace atoll_core::sim {

// A deliberate bug in connection repair. The simulation must detect each one.
enum class Mutation : std::uint8_t {
  none,
  resends_nothing,             // drops unacknowledged frames on resume
  resends_backwards,           // resends them in reverse order
  resends_all,                 // ignores the peer's received count on resume
  resends_after_new_frames,    // resends only when there are no new frames
  resends_in_another_subflow,  // resends on any connection of the link
  loses_what_waited,           // drops a lost connection's unwritten frames
  forgets_what_it_received,    // reports a received count of 0 in the handshake
  counts_half_a_frame,         // counts a half-received frame as received
  counts_heartbeats,           // counts heartbeats as received frames
  remembers_forgotten_ops,     // keeps a released op's frames in the log
  admits_old_attempts,         // accepts the HELLO of an abandoned attempt
  greets_twice,                // sends two HELLOs concurrently; the first answer wins
  overtakes_in_a_connection,   // reorders frames within a connection
};

struct NamedMutation {
  Mutation mutation;
  const char* name;
};
inline constexpr std::array kMutations = {
    NamedMutation{Mutation::resends_nothing, "ResendsNothing"},
    NamedMutation{Mutation::resends_backwards, "ResendsBackwards"},
    NamedMutation{Mutation::resends_all, "ResendsAll"},
    NamedMutation{Mutation::resends_after_new_frames, "ResendsAfterNewFrames"},
    NamedMutation{Mutation::resends_in_another_subflow, "ResendsOnAnotherSubflow"},
    NamedMutation{Mutation::loses_what_waited, "LosesWhatWaited"},
    NamedMutation{Mutation::forgets_what_it_received, "ForgetsWhatItReceived"},
    NamedMutation{Mutation::counts_half_a_frame, "CountsHalfAFrame"},
    NamedMutation{Mutation::counts_heartbeats, "CountsHeartbeats"},
    NamedMutation{Mutation::remembers_forgotten_ops, "RemembersForgottenOps"},
    NamedMutation{Mutation::admits_old_attempts, "AdmitsOldAttempts"},
    NamedMutation{Mutation::greets_twice, "GreetsTwice"},
    NamedMutation{Mutation::overtakes_in_a_connection, "OvertakesInAConnection"},
};

class Book {
 public:
  Book(Mutation mutation, Failure& failure) : mutation_(mutation), failure_(failure) {}

  // ---- sending ----
  // Assigns a number to a frame that is sent for the first time.
  void track(OutFrame& frame) {
    frame.keep = std::make_shared<Ticket>(Ticket{next_, std::move(frame.keep)});
    expected_[next_++] = {frame.op, false};
  }
  [[nodiscard]] static std::uint64_t number(const OutFrame& frame) {
    return std::static_pointer_cast<const Ticket>(frame.keep)->number;
  }
  bool take_resend(OutFrame& frame) { return log_.take_resend(frame); }
  [[nodiscard]] bool again() const { return log_.again(); }
  [[nodiscard]] bool full() const { return log_.full(); }
  void wrote(OutFrame frame) { log_.wrote(std::move(frame)); }
  void forget(OpId op) {
    if (op == 0) return;
    if (mutation_ != Mutation::remembers_forgotten_ops) log_.forget(op);
    for (auto& [number, frame] : expected_) frame.released |= frame.op == op;
  }
  void acknowledged(std::uint64_t received) {
    expect_ok(log_.acknowledged(received), "a count");
    acknowledged_ = std::max(acknowledged_, received);
  }
  void lost(std::vector<OutFrame> unsent) {
    if (mutation_ == Mutation::loses_what_waited) unsent.clear();
    log_.lost(std::move(unsent));
  }
  void resume(std::uint64_t received) {
    if (mutation_ == Mutation::resends_all) received = acknowledged_;
    expect_ok(log_.resume(received), "a count at a resume");
    acknowledged_ = std::max(acknowledged_, received);
    if (mutation_ == Mutation::resends_nothing) take_all();
    if (mutation_ == Mutation::resends_backwards) {
      std::vector<OutFrame> again = take_all();
      std::reverse(again.begin(), again.end());
      log_.lost(std::move(again));
    }
  }
  std::vector<OutFrame> take_all() {
    std::vector<OutFrame> again;
    for (OutFrame frame; log_.take_resend(frame);) again.push_back(std::move(frame));
    return again;
  }
  // Records that a frame has arrived at the other end, and checks its order.
  void delivered(std::uint64_t number) {
    if (!expected_.contains(number)) {
      failure_.report("frame " + std::to_string(number) + " of a subflow came twice, or too late");
    }
    while (!expected_.empty() && expected_.begin()->first <= number) {
      const auto first = expected_.begin();
      if (first->first < number && !first->second.released) {
        failure_.report("frame " + std::to_string(first->first) + " of a subflow was lost before " +
                        std::to_string(number));
      }
      expected_.erase(first);
    }
  }
  // Checks that the frame's payload may still be read.
  void check_readable(const OutFrame& frame) const {
    if (frame.op == 0 || !frame.keep) return;
    const auto it = expected_.find(number(frame));
    if (it != expected_.end() && it->second.released) {
      failure_.report("a released op's buffer was read");
    }
  }
  [[nodiscard]] bool all_delivered() const {
    return std::all_of(expected_.begin(), expected_.end(),
                       [](const auto& entry) { return entry.second.released; });
  }

  // ---- receiving ----
  void arrived(std::size_t bytes) { log_.arrived(bytes); }
  [[nodiscard]] bool unacknowledged() const { return log_.received() != last_ack_sent_; }
  std::uint64_t acknowledge() { return last_ack_sent_ = log_.acknowledge(); }
  // Returns the received count for a HELLO or HELLO_ACK.
  [[nodiscard]] std::uint64_t received() const {
    return mutation_ == Mutation::forgets_what_it_received ? 0 : log_.received();
  }

  // ---- attempts ----
  std::uint32_t next_attempt() { return attempts_.next(); }
  [[nodiscard]] bool admits(std::uint32_t attempt) const {
    return mutation_ == Mutation::admits_old_attempts || attempts_.admits(attempt);
  }
  std::uint32_t admit(std::uint32_t attempt) { return attempts_.admit(attempt); }
  void established(std::uint32_t attempt) { attempts_.established(attempt); }

 private:
  struct Ticket {
    std::uint64_t number;
    std::shared_ptr<const void> keep;
  };
  struct Expected {
    OpId op = 0;
    bool released = false;  // its op was released, so it need not arrive
  };

  void expect_ok(const Status& status, const char* what) {
    if (!status.ok()) {
      failure_.report(std::string(what) +
                      " of an honest peer was refused: " + status.error().message);
    }
  }

  Mutation mutation_;
  Failure& failure_;
  SubflowLog log_;
  RepairAttempts attempts_;
  std::uint64_t next_ = 1;
  std::map<std::uint64_t, Expected> expected_;
  std::uint64_t acknowledged_ = 0;
  std::uint64_t last_ack_sent_ = 0;
};

}  // namespace atoll_core::sim
