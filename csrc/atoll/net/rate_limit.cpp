#include "atoll/net/rate_limit.h"

#include <cmath>

namespace atoll_core {

void RateLimit::set(double bytes_per_s) {
  payload_bytes_per_s_ = bytes_per_s * kPayloadShare;
}

std::size_t RateLimit::allowance(Turn& turn, std::size_t wanted, Nanos now) {
  if (!is_set() || wanted == 0) return wanted;
  if (turn.bytes == 0) {
    const double bytes_per_ns = payload_bytes_per_s_ / kSecond;
    const double longest = std::max(bytes_per_ns * kTurn, static_cast<double>(kMinTurnBytes));
    turn.bytes = static_cast<std::size_t>(std::min(static_cast<double>(wanted), longest));
    turn.at = std::max(free_at_, now - kCatchUp);
    free_at_ =
        turn.at + static_cast<Nanos>(std::ceil(static_cast<double>(turn.bytes) / bytes_per_ns));
  }
  return now < turn.at ? 0 : std::min(wanted, turn.bytes);
}

}  // namespace atoll_core
