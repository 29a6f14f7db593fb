#include "atoll/topology/connections.h"

#include <algorithm>

#include "atoll/base/limits.h"
#include "atoll/topology/topology.h"

namespace atoll_core {

namespace {

constexpr double kComparableRttRatio = 0.5;
constexpr double kRttPerConnectionS = 0.005;

std::uint32_t ceil_connections(double wanted) {
  if (wanted >= limits::kMaxConnectionsPerLink) return limits::kMaxConnectionsPerLink;
  const auto whole = static_cast<std::uint32_t>(wanted);
  return std::max(1u, whole < wanted ? whole + 1 : whole);
}

// Returns a member's highest sending rate over links of at least this round trip.
double fastest_out(const Topology& topology, Rank from, double rtt_s) {
  double best = 0;
  for (Rank to = 0; to < topology.members; ++to) {
    const LinkFigures& link = topology.link(from, to);
    if (to != from && link.rtt_s >= rtt_s) best = std::max(best, link.bytes_per_s);
  }
  return best;
}

double fastest_in(const Topology& topology, Rank to, double rtt_s) {
  double best = 0;
  for (Rank from = 0; from < topology.members; ++from) {
    const LinkFigures& link = topology.link(from, to);
    if (to != from && link.rtt_s >= rtt_s) best = std::max(best, link.bytes_per_s);
  }
  return best;
}

}  // namespace

std::uint32_t connections_from_delay(double path_bytes_per_s, double rtt_s, double window_bytes) {
  if (!(path_bytes_per_s > 0) || !(rtt_s > 0) || !(window_bytes > 0)) return 1;
  return ceil_connections(path_bytes_per_s * rtt_s / window_bytes);
}

std::uint32_t connections_from_round_trip(double rtt_s) {
  if (!(rtt_s > 0)) return limits::kDefaultConnections;
  return std::max(limits::kDefaultConnections, ceil_connections(rtt_s / kRttPerConnectionS));
}

std::uint32_t connections_for_new_link(double rtt_s, const DiallingSide& side) {
  std::uint32_t wanted = connections_from_round_trip(rtt_s);
  if (!(rtt_s >= kLongRoundTripS)) {
    wanted = std::max(wanted, side.threads);
  } else if (side.relayed_by_bbr) {
    wanted = limits::kDefaultConnections;
  }
  return std::max(limits::kDefaultConnections, std::min(wanted, side.max_connections));
}

std::uint32_t connections_between(const Topology& topology, Rank a, Rank b, double window_bytes) {
  const double rtt_s = std::max(topology.link(a, b).rtt_s, topology.link(b, a).rtt_s);
  const double min_rtt_s = kComparableRttRatio * rtt_s;
  const double forward =
      std::min(fastest_out(topology, a, min_rtt_s), fastest_in(topology, b, min_rtt_s));
  const double back =
      std::min(fastest_out(topology, b, min_rtt_s), fastest_in(topology, a, min_rtt_s));
  return connections_from_delay(std::max(forward, back), rtt_s, window_bytes);
}

}  // namespace atoll_core
