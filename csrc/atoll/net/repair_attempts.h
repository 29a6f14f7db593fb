// Decides which attempt to repair a subflow wins. Does no I/O; reactor thread only.
//
// An abandoned attempt may arrive late, and must not replace a newer connection. Attempts are
// therefore numbered, and both sides know the number of the one that made the current connection. A
// new attempt's number exceeds both that and this side's earlier attempts.
#pragma once

#include <algorithm>
#include <cstdint>

namespace atoll_core {

class RepairAttempts {
 public:
  // Returns the number for a new attempt by this side.
  std::uint32_t next() {
    tried_ = std::max(tried_, established_) + 1;
    return tried_;
  }

  // Returns whether the peer's attempt is newer than the current connection.
  [[nodiscard]] bool admits(std::uint32_t attempt) const { return attempt > established_; }

  // Accepts an attempt for which admits() is true. Returns the number for the HELLO_ACK, which also
  // supersedes this side's own attempts.
  std::uint32_t admit(std::uint32_t attempt) {
    established_ = std::max(attempt, tried_);
    return established_;
  }

  // Records the peer's number for the attempt that has succeeded.
  void established(std::uint32_t attempt) { established_ = std::max(established_, attempt); }

 private:
  std::uint32_t established_ = 0;  // the attempt that made the current connection
  std::uint32_t tried_ = 0;        // this side's latest attempt
};

}  // namespace atoll_core
