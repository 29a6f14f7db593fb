// The kernel's statistics of a TCP connection (TCP_INFO). Thread-safe.
#pragma once

#include <cstdint>

#include "atoll/base/time.h"

namespace atoll_core {

struct TcpStats {
  Nanos round_trip = 0;             // smoothed; 0 if unknown
  std::uint64_t retransmitted = 0;  // segments since the connection began
};

// Returns zeros if `fd` is not a TCP socket.
[[nodiscard]] TcpStats read_tcp_stats(int fd);

}  // namespace atoll_core
