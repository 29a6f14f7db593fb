// Tests the exact ring solver against all permutations, the heuristic against the exact solver, and
// the predicted time against a simulated ring.
#include "atoll/topology/ring_order.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cstdio>
#include <numeric>
#include <queue>
#include <tuple>
#include <vector>

#include "atoll/topology/sites.h"
#include "topology_samples.h"

namespace atoll_core {
namespace ring_order_test {

constexpr RingLoad kLoads[] = {
    {64.0 * 1024 * 1024, 256.0 * 1024}, {1.0 * 1024 * 1024, 256.0 * 1024}, {4096, 262144}};

double seconds_of(const Topology& topology, const std::vector<Rank>& order, const RingLoad& load) {
  return ring_seconds(ring_figures(topology, order), topology.members, load);
}

void expect_ring(const std::vector<Rank>& order, Rank members) {
  std::vector<Rank> sorted = order;
  std::sort(sorted.begin(), sorted.end());
  std::vector<Rank> all(members);
  std::iota(all.begin(), all.end(), Rank{0});
  ASSERT_EQ(sorted, all);
  ASSERT_EQ(order.front(), 0u);
}

int crossings_of(const Topology& topology, const std::vector<Rank>& order) {
  if (topology.derived.site.empty()) return 0;
  int crossings = 0;
  for (std::size_t i = 0; i < order.size(); ++i) {
    crossings +=
        topology.derived.site[order[i]] != topology.derived.site[order[(i + 1) % order.size()]] ? 1
                                                                                                : 0;
  }
  return crossings;
}

// Returns (site crossings, seconds). Lower is better.
std::pair<int, double> score(const Topology& topology, const std::vector<Rank>& order,
                             const RingLoad& load) {
  return {crossings_of(topology, order), seconds_of(topology, order, load)};
}

std::pair<int, double> best_of_all(const Topology& topology, const RingLoad& load) {
  std::vector<Rank> order(topology.members);
  std::iota(order.begin(), order.end(), Rank{0});
  std::pair<int, double> best = score(topology, order, load);
  while (std::next_permutation(order.begin() + 1, order.end())) {
    best = std::min(best, score(topology, order, load));
  }
  return best;
}

// Derives the topology's sites for half of the seeds.
Topology with_sites(Topology topology, std::uint64_t seed) {
  if (seed / 2 % 2 == 0) return topology;
  topology.derived.site = find_sites(topology);
  topology.derived.sites =
      1 + *std::max_element(topology.derived.site.begin(), topology.derived.site.end());
  return topology;
}

TEST(RingOrder, ExactIsTheBestOfAllPermutations) {
  int sites = 0;
  for (Rank members = 3; members <= 7; ++members) {
    for (std::uint64_t seed = 0; seed < 60; ++seed) {
      const Topology topology = with_sites(
          seed % 2 == 0 ? random_topology(members, seed) : map_topology(members, seed), seed);
      sites += topology.derived.sites > 1 ? 1 : 0;
      const RingLoad& load = kLoads[seed % 3];
      const std::vector<Rank> order = ring_order_exact(topology, load);
      expect_ring(order, members);
      const auto best = best_of_all(topology, load);
      EXPECT_EQ(crossings_of(topology, order), best.first);
      EXPECT_LE(seconds_of(topology, order, load), best.second * (1 + 1e-12))
          << "members " << members << " seed " << seed;
    }
  }
  EXPECT_GE(sites, 20);
}

TEST(RingOrder, SearchIsNearlyOptimal) {
  for (const int kind : {0, 1, 2, 3}) {
    const bool map = kind % 2 == 1;
    const RingLoad& load = kind < 2 ? kNominalRing : kLoads[2];
    for (Rank members = 9; members <= 12; ++members) {
      double sum = 0;
      double worst = 0;
      int best = 0;
      constexpr int kSeeds = 40;
      for (std::uint64_t seed = 0; seed < kSeeds; ++seed) {
        const Topology topology =
            with_sites(map ? map_topology(members, seed) : random_topology(members, seed), seed);
        const std::vector<Rank> optimal = ring_order_exact(topology, load);
        const double exact = seconds_of(topology, optimal, load);
        const std::vector<Rank> order = ring_order_search(topology, load);
        expect_ring(order, members);
        ASSERT_EQ(crossings_of(topology, order), crossings_of(topology, optimal));
        const double excess = seconds_of(topology, order, load) / exact - 1;
        ASSERT_GE(excess, -1e-12) << "the exact answer is not";
        sum += excess;
        worst = std::max(worst, excess);
        best += excess < 1e-9 ? 1 : 0;
      }
      std::printf(
          "%s, %8.0f bytes, %2u members: exact in %d of %d, mean excess %.3f %%, worst %.2f %%\n",
          map ? "map   " : "random", load.bytes, members, best, kSeeds, 100 * sum / kSeeds,
          100 * worst);
      EXPECT_LE(sum / kSeeds, 0.01);
      EXPECT_LE(worst, 0.10);
    }
  }
}

TEST(RingOrder, AvoidsASlowLinkAndASlowDirection) {
  Topology topology = uniform_topology(5, 1e8, 0.01);
  for (Rank i = 0; i < 5; ++i) link_of(topology, i, (i + 1) % 5).bytes_per_s = 1e6;
  const std::vector<Rank> order = ring_order(topology, kNominalRing);
  EXPECT_EQ(ring_figures(topology, order).slowest_bytes_per_s, 1e8);
}

// Half a percent more rate is not worth seconds of latency, which is why the objective is the time
// and not just the slowest link.
TEST(RingOrder, TradesRateForLatency) {
  Topology topology = uniform_topology(6, 1.00e8, 0.001);
  for (Rank a = 0; a < 6; ++a) {
    for (Rank b = 0; b < 6; ++b) {
      if (a == b || b == (a + 1) % 6) continue;
      link_of(topology, a, b) = {1.005e8, 0.9};
    }
  }
  EXPECT_EQ(ring_order(topology, kNominalRing), (std::vector<Rank>{0, 1, 2, 3, 4, 5}));
}

TEST(RingOrder, MinimizesSiteCrossings) {
  const std::vector<std::uint32_t> site = {0, 1, 2, 0, 1, 2, 0, 1, 2, 0, 1, 2, 0, 1, 2, 0};
  for (const Rank members : {Rank{12}, Rank{16}}) {
    for (std::uint64_t seed = 0; seed < 10; ++seed) {
      const Topology topology =
          with_sites(sites_topology({site.begin(), site.begin() + members}, seed), 2);
      ASSERT_EQ(topology.derived.sites, 3u);
      const std::vector<Rank> order = ring_order(topology, kNominalRing);
      EXPECT_EQ(crossings_of(topology, order), 3);
    }
  }
}

TEST(RingOrder, IsDeterministic) {
  for (const Rank members : {Rank{2}, Rank{7}, Rank{20}}) {
    const Topology topology = random_topology(members, 9);
    EXPECT_EQ(ring_order(topology, kNominalRing), ring_order(topology, kNominalRing));
  }
}

TEST(RingOrder, BeatsRankOrderInLargeViews) {
  for (const Rank members : {Rank{40}, Rank{100}, kMaxTopologyMembers}) {
    const Topology topology = map_topology(members, 1);
    const std::vector<Rank> order = ring_order(topology, kNominalRing);
    expect_ring(order, members);
    std::vector<Rank> by_rank(members);
    std::iota(by_rank.begin(), by_rank.end(), Rank{0});
    EXPECT_LT(seconds_of(topology, order, kNominalRing),
              seconds_of(topology, by_rank, kNominalRing));
  }
}

// ---- the predicted time -------------------------------------------------------------------------

// Simulates a ring whose links carry one chunk at a time, first come first served.
double simulated_seconds(const Topology& topology, const std::vector<Rank>& order,
                         const RingLoad& load) {
  const std::size_t n = order.size();
  const double segment = load.bytes / static_cast<double>(n);
  const auto chunks = static_cast<std::size_t>(segment / load.chunk_bytes + 0.999999);
  const double chunk = segment / static_cast<double>(chunks);
  // (time at which it can be sent, hop, chunk, position of the sender)
  using Event = std::tuple<double, std::size_t, std::size_t, std::size_t>;
  std::priority_queue<Event, std::vector<Event>, std::greater<>> events;
  for (std::size_t position = 0; position < n; ++position) {
    for (std::size_t c = 0; c < chunks; ++c) events.emplace(0.0, 0, c, position);
  }
  std::vector<double> free_at(n, 0);
  double end = 0;
  while (!events.empty()) {
    const auto [ready, hop, c, position] = events.top();
    events.pop();
    const LinkFigures& link = topology.link(order[position], order[(position + 1) % n]);
    const double sent = std::max(ready, free_at[position]) + chunk / link.bytes_per_s;
    free_at[position] = sent;
    const double arrived = sent + link.rtt_s / 2;
    end = std::max(end, arrived);
    if (hop + 1 < 2 * n - 2) events.emplace(arrived, hop + 1, c, (position + 1) % n);
  }
  return end;
}

TEST(RingOrder, PredictedTimeIsCloseToSimulation) {
  double min_ratio = 1e9;
  double max_ratio = 0;
  for (Rank members = 2; members <= 12; members += 2) {
    for (std::uint64_t seed = 0; seed < 30; ++seed) {
      const Topology topology =
          seed % 2 == 0 ? random_topology(members, seed) : map_topology(members, seed);
      const std::vector<Rank> order = ring_order(topology, kNominalRing);
      for (const double mebibytes : {1.0, 16.0, 64.0}) {
        const RingLoad load{mebibytes * 1024 * 1024, 256.0 * 1024};
        const double predicted = seconds_of(topology, order, load);
        const double ratio = predicted / simulated_seconds(topology, order, load);
        min_ratio = std::min(min_ratio, ratio);
        max_ratio = std::max(max_ratio, ratio);
      }
    }
  }
  std::printf("predicted / simulated: %.3f .. %.3f\n", min_ratio, max_ratio);
  EXPECT_GT(min_ratio, 0.6);
  EXPECT_LT(max_ratio, 1.3);
}

}  // namespace ring_order_test
}  // namespace atoll_core
