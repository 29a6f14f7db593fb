// Decides how many TCP connections a link should have. Pure; any thread.
//
// One connection carries at most one window per round trip, and much less after a loss, so several
// use a long path better. Each costs sockets, buffers and wake-ups, so the goal is the smallest
// number that nearly fills the path.
#pragma once

#include <cstdint>

#include "atoll/base/ids.h"
#include "atoll/base/limits.h"

namespace atoll_core {

struct Topology;  // atoll/topology/topology.h

// A path with at least this round trip counts as long. On such a path, a socket buffer or a large
// chunk is a significant part of what one connection carries per round trip.
inline constexpr double kLongRoundTripS = 0.005;
// The budget of connections that an engine divides among its links, each of which gets at least
// limits::kDefaultConnections. It equals the limit on pending handshakes, because a link's
// connections wait for one another at the acceptor.
inline constexpr std::size_t kMaxEngineConnections = limits::kMaxPendingHandshakes;

// Returns enough connections to cover the bandwidth-delay product: rate * round trip / window,
// rounded up, at most limits::kMaxConnectionsPerLink. `path_bytes_per_s` is the path's estimated
// capacity, and `window_bytes` one connection's send buffer. Returns 1 if a figure is missing.
[[nodiscard]] std::uint32_t connections_from_delay(double path_bytes_per_s, double rtt_s,
                                                   double window_bytes);

// Returns one connection per 5 ms of round trip, between two and limits::kMaxConnectionsPerLink. At
// a loss rate of 0.1 %, a connection carries about 56 KB per round trip regardless of capacity
// (Mathis et al. 1997: 1.22 / sqrt(loss) segments), so sixteen carry 90 Mbit/s at 80 ms.
[[nodiscard]] std::uint32_t connections_from_round_trip(double rtt_s);

// The dialling side of a link whose path has not been measured.
struct DiallingSide {
  std::uint32_t max_connections =
      limits::kDefaultConnections;  // its share of kMaxEngineConnections
  std::uint32_t threads = 1;        // threads that serve its links
  bool relayed_by_bbr = false;      // the link goes through a relay, and this side uses BBR
};

// Returns the number of connections for an unmeasured link. A short path gets one per thread, so
// that all threads can share its work. A long path follows connections_from_round_trip(), and a BBR
// sender uses only those that it needs (net/connections_in_use.h). BBR through a relay gets two,
// because a relay's connections are scarce.
[[nodiscard]] std::uint32_t connections_for_new_link(double rtt_s, const DiallingSide& side);

// Returns connections_from_delay() for two members of a measured view. The capacity in each
// direction is estimated as the rate that both ends have reached on links at least half as long,
// since shorter links only show local capacity.
[[nodiscard]] std::uint32_t connections_between(const Topology& topology, Rank a, Rank b,
                                                double window_bytes);

}  // namespace atoll_core
