// Tests how many connections a link opens and uses.
#include <gtest/gtest.h>

#include <cstdint>
#include <memory>

#include "atoll/base/limits.h"
#include "atoll/net/connections_in_use.h"
#include "atoll/net/path.h"
#include "atoll/net/socket.h"
#include "island.h"
#include "topology_samples.h"

namespace atoll_core::testing {
namespace link_connections_test {

// Redials a link and returns its number of connections. `chosen` is the configured number, and the
// view's bandwidth-delay product is `windows` send windows.
std::uint32_t redialled_connections(std::uint32_t chosen, double windows, double rtt_s = 0.01) {
  Atoll atoll(2, [&](EngineOptions& options) {
    options.connections = chosen;
    options.threads = 1;
  });
  Topology topology = uniform_topology(2, windows * send_window() / rtt_s, rtt_s);
  derive(topology);
  atoll.view.epoch = 2;
  atoll.view.topology = std::make_shared<const Topology>(std::move(topology));
  for (auto& island : atoll.islands) {
    island->install(atoll.view, {}, Change::drain);
  }
  EXPECT_EQ(atoll[0].engine->stats().links.at(0).connections, chosen == 0 ? 2 : chosen);
  atoll[1].engine->drop(atoll[0].id);
  atoll[0].await_down(atoll[1].id);
  atoll[1].await_down(atoll[0].id);
  atoll[1].connect_to(atoll[0]);
  const std::uint32_t count = atoll[1].engine->stats().links.at(0).connections;
  EXPECT_EQ(atoll[0].engine->stats().links.at(0).connections, count);
  return count;
}

TEST(Connections, FollowTheBandwidthDelayProduct) {
  EXPECT_EQ(redialled_connections(0, 4.5), 5u);
  EXPECT_EQ(redialled_connections(0, 100), limits::kMaxConnectionsPerLink);
}

TEST(Connections, DefaultToTwoOnAShortPath) {
  EXPECT_EQ(redialled_connections(0, 0.1), 2u);
}

TEST(Connections, AreManyOnALongPathAtAnyRate) {
  EXPECT_EQ(redialled_connections(0, 0.1, 0.08), limits::kMaxConnectionsPerLink);
}

// Returns the connections in use after two seconds, if each has at most 3 MB in flight.
std::uint32_t in_use_on(double mbit, double rtt_s) {
  ConnectionsInUse in_use;
  PathCounts counts;
  counts.min_round_trip_s = rtt_s;
  for (Nanos now = 0; now < 2 * kSecond; now += kMillisecond) {
    const double bytes_per_s = std::min(mbit * 1e6 / 8, in_use.count() * 3e6 / rtt_s);
    counts.acked_bytes += static_cast<std::uint64_t>(bytes_per_s / 1000);
    if (in_use.due(now)) in_use.observe(counts, now);
  }
  counts.acked_bytes = 0;  // all connections were replaced
  in_use.observe(counts, 3 * kSecond);
  return in_use.count();
}

TEST(Connections, InUseGrowUntilTheyFillThePath) {
  EXPECT_EQ(in_use_on(200, 0.08), 2u);
  EXPECT_EQ(in_use_on(1000, 0.08), 10u);
  EXPECT_EQ(in_use_on(1000, 0.2), limits::kMaxConnectionsPerLink);
}

TEST(Connections, AreOneForEachThreadOnAShortPath) {
  const Atoll atoll(2, [](EngineOptions& options) {
    options.connections = 0;
    options.threads = options.self == id_of(1) ? 2 : 5;  // the dialer decides
  });
  EXPECT_EQ(atoll.islands[0]->engine->stats().links.at(0).connections, 5u);
}

TEST(Connections, ConfiguredCountOverridesMeasurements) {
  EXPECT_EQ(redialled_connections(3, 4.5), 3u);
  EXPECT_EQ(redialled_connections(1, 4.5), 1u);
}

}  // namespace link_connections_test
}  // namespace atoll_core::testing
