// Decides when to pack (compress) outgoing payloads; see packing/payload.h. Packing pays when it
// takes less time than sending the saved bytes would. Does no I/O; not thread-safe.
//
// All links of an engine share its bandwidth and its thread, so they share one policy.
#pragma once

#include <cstddef>
#include <cstdint>

#include "atoll/base/time.h"

namespace atoll_core {

enum class Packing : std::uint8_t {
  automatic,  // when it pays, and not between peers of one host
  always,
  never,
};

class PackingPolicy {
 public:
  explicit PackingPolicy(Packing mode = Packing::automatic) : mode_(mode) {}

  [[nodiscard]] Packing mode() const { return mode_; }

  // Links report when they start and stop sending, and how many bytes they have sent.
  void begin_sending(Nanos now);
  void end_sending(Nanos now);
  void sent(std::size_t bytes) { sent_ += bytes; }

  // Returns the fraction of a payload that packing must save to pay off, or 1 if it cannot. The
  // saved time must cover both packing and unpacking, which is no slower. Neither is assumed to
  // overlap with sending, because they do not when cores are scarce.
  double min_saving(Nanos now);

  // Records the time that packing a payload of `bytes` took.
  void record_cost(std::size_t bytes, Nanos duration);

  // The recent rate of all links together while any was busy; 0 if unknown.
  [[nodiscard]] double bytes_per_s() const { return rate_; }

 private:
  [[nodiscard]] Nanos busy(Nanos now) const {
    return busy_ + (busy_links_ > 0 ? now - busy_since_ : 0);
  }

  Packing mode_;
  std::size_t busy_links_ = 0;  // links that have data to send
  Nanos busy_since_ = 0;        // start of the current busy interval
  Nanos busy_ = 0;
  std::uint64_t sent_ = 0;
  Nanos seen_busy_ = 0;
  std::uint64_t seen_sent_ = 0;
  double rate_ = 0;
  double cost_s_ = 1e-9;  // time to pack one byte
};

}  // namespace atoll_core
