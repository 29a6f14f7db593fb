// How many connections a new link has: those that were asked for, or what its measured path needs.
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

// How many connections a link has that is made in a view whose paths hold `windows` windows, when
// `chosen` were asked for.
std::uint32_t remade_with(std::uint32_t chosen, double windows, double rtt_s = 0.01) {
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
  atoll[0].engine->expect(atoll[1].id);
  atoll[1].engine->dial(atoll[0].id, "127.0.0.1", atoll[0].engine->port());
  atoll[0].await_up(atoll[1].id);
  atoll[1].await_up(atoll[0].id);
  const std::uint32_t made = atoll[1].engine->stats().links.at(0).connections;
  EXPECT_EQ(atoll[0].engine->stats().links.at(0).connections, made);
  return made;
}

TEST(Connections, OfANewLinkAreWhatItsMeasuredPathNeeds) {
  EXPECT_EQ(remade_with(0, 4.5), 5u);
  EXPECT_EQ(remade_with(0, 100), limits::kMaxConnectionsPerLink);
}

TEST(Connections, AreTheUsualOnesOnAShortPath) { EXPECT_EQ(remade_with(0, 0.1), 2u); }

TEST(Connections, AreMoreOnALongPathWhateverItCarries) {
  EXPECT_EQ(remade_with(0, 0.1, 0.08), limits::kMaxConnectionsPerLink);
}

// Returns the connections in use after two seconds on a line, if each has 3 MB under way at most.
std::uint32_t in_use_on(double mbit, double rtt_s) {
  ConnectionsInUse in_use;
  PathCounts counts;
  counts.least_round_trip_s = rtt_s;
  for (Nanos now = 0; now < 2 * kSecond; now += kMillisecond) {
    const double bytes_per_s = std::min(mbit * 1e6 / 8, in_use.count() * 3e6 / rtt_s);
    counts.acked_bytes += static_cast<std::uint64_t>(bytes_per_s / 1000);
    if (in_use.due(now)) in_use.observe(counts, now);
  }
  counts.acked_bytes = 0;  // All were replaced.
  in_use.observe(counts, 3 * kSecond);
  return in_use.count();
}

TEST(Connections, InUseGrowUntilTheirWindowsHoldThePath) {
  EXPECT_EQ(in_use_on(200, 0.08), 2u);
  EXPECT_EQ(in_use_on(1000, 0.08), 10u);
  EXPECT_EQ(in_use_on(1000, 0.2), limits::kMaxConnectionsPerLink);
}

TEST(Connections, AreOneForEachThreadOnAShortPath) {
  const Atoll atoll(2, [](EngineOptions& options) {
    options.connections = 0;
    options.threads = options.self == id_of(1) ? 2 : 5;  // who dials says how many
  });
  EXPECT_EQ(atoll.islands[0]->engine->stats().links.at(0).connections, 5u);
}

TEST(Connections, AreTheChosenOnesWhateverWasMeasured) {
  EXPECT_EQ(remade_with(3, 4.5), 3u);
  EXPECT_EQ(remade_with(1, 4.5), 1u);
}

}  // namespace link_connections_test
}  // namespace atoll_core::testing
