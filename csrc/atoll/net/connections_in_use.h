// Decides how many of a link's connections carry frames on a long path with BBR. Does no I/O;
// reactor thread only.
//
// Too many connections overflow the path's queues. But each has at most one socket buffer in
// flight, so a fast path needs many. The count therefore follows the observed bandwidth-delay
// product. It never falls, because a pause looks like a slow path.
#pragma once

#include <algorithm>
#include <cstdint>

#include "atoll/base/limits.h"
#include "atoll/base/time.h"
#include "atoll/net/path.h"
#include "atoll/topology/connections.h"

namespace atoll_core {

class ConnectionsInUse {
 public:
  // Linux's default buffers allow about 3 MB in flight, so the count triples while buffers are the
  // bottleneck.
  static constexpr double kBytesPerConnection = 1 << 20;

  [[nodiscard]] std::uint32_t count() const { return count_; }
  [[nodiscard]] bool due(Nanos now) const { return now >= due_; }

  // Updates the count from the summed counters of the link's connections.
  void observe(const PathCounts& counts, Nanos now) {
    // The counters of a replaced connection restart at zero.
    if (seen_at_ < now && counts.acked_bytes > acked_bytes_) {
      const double bytes_per_s = static_cast<double>(counts.acked_bytes - acked_bytes_) * 1e9 /
                                 static_cast<double>(now - seen_at_);
      count_ = std::max(count_, connections_from_delay(bytes_per_s, counts.min_round_trip_s,
                                                       kBytesPerConnection));
    }
    acked_bytes_ = counts.acked_bytes;
    seen_at_ = now;
    // Acknowledgements come in bursts, so an interval spans two round trips.
    due_ = now + std::max(100 * kMillisecond, static_cast<Nanos>(2e9 * counts.min_round_trip_s));
  }

 private:
  std::uint32_t count_ = limits::kDefaultConnections;
  std::uint64_t acked_bytes_ = 0;
  Nanos seen_at_ = kNever;
  Nanos due_ = 0;
};

}  // namespace atoll_core
