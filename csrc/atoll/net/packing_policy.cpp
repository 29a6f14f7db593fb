#include "atoll/net/packing_policy.h"

#include <algorithm>

namespace atoll_core {

namespace {

// The line's rate is measured over this much sending time, so that kernel buffers hardly distort
// it.
constexpr Nanos kRateWindow = 20 * kMillisecond;
// Smaller savings vanish in the variation of queues.
constexpr double kMinSaving = 0.02;
// Limits the effect of one measurement, during which the thread may have been preempted.
constexpr double kMaxCostJump = 4;

}  // namespace

void PackingPolicy::begin_sending(Nanos now) {
  if (busy_links_++ == 0) busy_since_ = now;
}

void PackingPolicy::end_sending(Nanos now) {
  if (--busy_links_ == 0) busy_ += now - busy_since_;
}

double PackingPolicy::min_saving(Nanos now) {
  if (mode_ != Packing::automatic) return mode_ == Packing::always ? 0 : 1;
  const Nanos busy_now = busy(now);
  if (busy_now - seen_busy_ >= kRateWindow) {
    rate_ = static_cast<double>(sent_ - seen_sent_) * kSecond /
            static_cast<double>(busy_now - seen_busy_);
    seen_busy_ = busy_now;
    seen_sent_ = sent_;
  }
  if (rate_ == 0) return 1;
  const double saving = std::max(kMinSaving, 2 * cost_s_ * rate_);
  if (saving < 0.5) return saving;
  cost_s_ -= cost_s_ / 256;  // decay the cost, so that a bad measurement is eventually retried
  return 1;
}

void PackingPolicy::record_cost(std::size_t bytes, Nanos duration) {
  const double measured = static_cast<double>(duration) / kSecond / static_cast<double>(bytes);
  cost_s_ += (std::min(measured, kMaxCostJump * cost_s_) - cost_s_) / 8;
}

}  // namespace atoll_core
