// Tests topology encoding, site detection, part weights and connection counts.
#include "atoll/topology/topology.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <numeric>
#include <random>
#include <string>
#include <vector>

#include "atoll/base/endian.h"
#include "atoll/base/limits.h"
#include "atoll/topology/connections.h"
#include "atoll/topology/part_weights.h"
#include "atoll/topology/sites.h"
#include "topology_samples.h"

namespace atoll_core {
namespace topology_test {

using Bytes = std::vector<std::byte>;

// ---- bytes --------------------------------------------------------------------------------------

TEST(Topology, RoundTrips) {
  for (Rank members = 2; members <= 9; ++members) {
    const Topology sent = random_topology(members, members);
    const Bytes bytes = encode_topology(sent);
    EXPECT_EQ(bytes.size(), 4 + 8 * (members + members * members));
    const auto parsed = parse_topology(bytes);
    ASSERT_TRUE(parsed.ok()) << parsed.error().message;
    const Topology& got = *parsed.value();
    ASSERT_EQ(got.members, members);
    for (std::size_t i = 0; i < sent.links.size(); ++i) {
      EXPECT_NEAR(got.links[i].bytes_per_s, sent.links[i].bytes_per_s, 500.1);
      EXPECT_NEAR(got.links[i].rtt_s, sent.links[i].rtt_s, 5.01e-7);
    }
    EXPECT_EQ(encode_topology(got), bytes);
    EXPECT_EQ(got.derived.ring.size(), members);
    EXPECT_EQ(got.derived.part_weights.size(), members);
    EXPECT_EQ(got.derived.site.size(), members);
  }
}

TEST(Topology, EncodesTheDocumentedLayout) {
  Topology topology = uniform_topology(2, 7e6, 0.02);
  topology.egress_bytes_per_s[0] = 9'000'400;
  link_of(topology, 1, 0) = {1, 1e9};  // outside the encodable range
  const Bytes bytes = encode_topology(topology);
  const std::uint32_t expected[] = {9'000, 7'000,  7'000, 7'000,      0, 0,
                                    7'000, 20'000, 1,     UINT32_MAX, 0, 0};
  EXPECT_EQ(bytes[0], std::byte{1});
  EXPECT_EQ(bytes[1], std::byte{0});
  EXPECT_EQ(load_le<std::uint16_t>(bytes.data() + 2), 2);
  for (std::size_t i = 0; i < std::size(expected); ++i) {
    EXPECT_EQ(load_le<std::uint32_t>(bytes.data() + 4 + 4 * i), expected[i]) << i;
  }
}

TEST(Topology, RejectsMalformedBytes) {
  const Bytes good = encode_topology(random_topology(3, 1));
  const auto refused = [](const Bytes& bytes) {
    const auto parsed = parse_topology(bytes);
    return !parsed.ok() && parsed.error().code == Code::protocol;
  };
  ASSERT_FALSE(refused(good));
  for (std::size_t length = 0; length < good.size(); ++length) {
    EXPECT_TRUE(refused(Bytes(good.begin(), good.begin() + static_cast<std::ptrdiff_t>(length))));
  }
  Bytes longer = good;
  longer.push_back(std::byte{0});
  EXPECT_TRUE(refused(longer));
  const auto with = [&good](std::size_t at, std::uint32_t value, std::size_t width) {
    Bytes bytes = good;
    for (std::size_t i = 0; i < width; ++i) {
      bytes[at + i] = static_cast<std::byte>(value >> (8 * i));
    }
    return bytes;
  };
  EXPECT_TRUE(refused(with(0, 2, 1)));   // version
  EXPECT_TRUE(refused(with(1, 1, 1)));   // reserved
  EXPECT_TRUE(refused(with(2, 4, 2)));   // member count does not match the length
  EXPECT_TRUE(refused(with(4, 0, 4)));   // zero egress
  EXPECT_TRUE(refused(with(8, 0, 4)));   // zero ingress
  EXPECT_TRUE(refused(with(28, 5, 4)));  // a rate on the diagonal
  EXPECT_TRUE(refused(with(32, 5, 4)));  // a round trip on the diagonal
  EXPECT_TRUE(refused(with(36, 0, 4)));  // zero rate
  EXPECT_TRUE(refused(with(40, 0, 4)));  // zero round trip
  // Member counts out of range, each with a matching length.
  Bytes too_many(4 + 8 * (257 + 257 * 257));
  too_many[0] = std::byte{1};
  store_le(too_many.data() + 2, std::uint16_t{257});
  EXPECT_TRUE(refused(too_many));
  for (const std::uint16_t few : {std::uint16_t{0}, std::uint16_t{1}}) {
    Bytes bytes(4 + std::size_t{16} * few);
    bytes[0] = std::byte{1};
    store_le(bytes.data() + 2, few);
    EXPECT_TRUE(refused(bytes)) << few;
  }
}

// Any accepted topology must have a ring of all members and weights that add up.
TEST(Topology, MutatedBytesAreRefusedOrComplete) {
  std::mt19937_64 random(7);
  int accepted = 0;
  for (int round = 0; round < 3'000; ++round) {
    const auto members = static_cast<Rank>(2 + random() % 6);
    Bytes bytes = encode_topology(random_topology(members, random()));
    for (std::uint64_t flips = random() % 4 + (round % 2); flips-- > 0;) {
      bytes[random() % bytes.size()] = static_cast<std::byte>(random() % 5 == 0 ? 0 : random());
    }
    if (random() % 8 == 0) bytes.resize(random() % (bytes.size() + 9));
    const auto parsed = parse_topology(bytes);
    if (!parsed.ok()) continue;
    ++accepted;
    const Derived& derived = parsed.value()->derived;
    const Rank n = parsed.value()->members;
    std::vector<Rank> sorted = derived.ring;
    std::sort(sorted.begin(), sorted.end());
    std::vector<Rank> all(n);
    std::iota(all.begin(), all.end(), Rank{0});
    ASSERT_EQ(sorted, all);
    ASSERT_EQ(derived.ring.front(), 0u);
    ASSERT_EQ(std::accumulate(derived.part_weights.begin(), derived.part_weights.end(), 0u),
              kPartScale);
    ASSERT_EQ(std::accumulate(derived.site_weights.begin(), derived.site_weights.end(), 0u),
              kPartScale);
  }
  EXPECT_GT(accepted, 300);
}

// ---- sites --------------------------------------------------------------------------------------

TEST(Sites, FindsPlantedSitesWhateverTheNoise) {
  const std::vector<std::vector<std::uint32_t>> plans = {
      {0, 0, 1, 1}, {0, 1, 0, 1, 2}, {0, 0, 0, 0, 1}, {0, 1, 2, 2, 1, 0, 0, 3}, {0, 1, 1, 1, 1, 1}};
  for (const auto& planted : plans) {
    for (std::uint64_t seed = 0; seed < 50; ++seed) {
      EXPECT_EQ(find_sites(sites_topology(planted, seed)), planted) << "seed " << seed;
    }
  }
}

TEST(Sites, WithoutAJumpAllAreOneSite) {
  for (Rank members = 1; members <= 10; ++members) {
    EXPECT_EQ(find_sites(uniform_topology(members, 1e7, 0.05)),
              std::vector<std::uint32_t>(members, 0));
  }
  // A gradient without a gap: round trips grow by half from one member to the next.
  Topology gradient = uniform_topology(6, 1e9, 0.02);
  for (Rank a = 0; a < 6; ++a) {
    for (Rank b = 0; b < 6; ++b) {
      if (a != b) link_of(gradient, a, b).rtt_s = 0.02 * std::pow(1.5, std::max(a, b));
    }
  }
  EXPECT_EQ(find_sites(gradient), std::vector<std::uint32_t>(6, 0));
  // Round trips of 0.1 ms and 0.5 ms both count as local.
  Topology near = sites_topology({0, 0, 1, 1}, 1);
  for (LinkFigures& link : near.links) {
    if (link.bytes_per_s > 0) link = {1e10, link.rtt_s > 1e-2 ? 5e-4 : 1e-4};
  }
  EXPECT_EQ(find_sites(near), std::vector<std::uint32_t>(4, 0));
}

TEST(Sites, RatesAloneMakeSitesToo) {
  Topology topology = uniform_topology(4, 1e7, 2e-4);
  for (const auto& [a, b] : {std::pair<Rank, Rank>{0, 3}, {1, 2}}) {
    link_of(topology, a, b).bytes_per_s = 1e9;
    link_of(topology, b, a).bytes_per_s = 1e9;
  }
  EXPECT_EQ(find_sites(topology), (std::vector<std::uint32_t>{0, 1, 1, 0}));
  // A link must be fast in both directions.
  link_of(topology, 3, 0).bytes_per_s = 1e7;
  EXPECT_EQ(find_sites(topology), (std::vector<std::uint32_t>{0, 1, 1, 2}));
}

TEST(Sites, DoNotDependOnTheRanks) {
  const std::vector<std::uint32_t> planted = {0, 1, 2, 2, 1, 0, 0};
  const Topology topology = sites_topology(planted, 3);
  std::vector<Rank> order(planted.size());
  std::iota(order.begin(), order.end(), Rank{0});
  std::mt19937_64 random(5);
  for (int round = 0; round < 50; ++round) {
    std::shuffle(order.begin(), order.end(), random);
    const auto sites = find_sites(renumbered(topology, order));
    for (Rank a = 0; a < order.size(); ++a) {
      for (Rank b = 0; b < order.size(); ++b) {
        EXPECT_EQ(sites[a] == sites[b], planted[order[a]] == planted[order[b]]);
      }
    }
    EXPECT_EQ(sites[0], 0u);
  }
}

// ---- part weights -------------------------------------------------------------------------------

double slowest_line(const std::vector<double>& rates, const std::vector<double>& parts) {
  double slowest = 0;
  for (std::size_t i = 0; i < rates.size(); ++i) {
    slowest = std::max(slowest, (1 + static_cast<double>(rates.size() - 2) * parts[i]) / rates[i]);
  }
  return slowest;
}

// Returns the minimum time over all fractions that are multiples of 1/steps.
double brute_force(const std::vector<double>& rates, std::vector<double>& parts, std::size_t member,
                   int left, int steps) {
  if (member + 1 == rates.size()) {
    parts[member] = static_cast<double>(left) / steps;
    return slowest_line(rates, parts);
  }
  double best = INFINITY;
  for (int mine = 0; mine <= left; ++mine) {
    parts[member] = static_cast<double>(mine) / steps;
    best = std::min(best, brute_force(rates, parts, member + 1, left - mine, steps));
  }
  return best;
}

TEST(PartWeights, NoOtherFractionsTakeLessTime) {
  std::mt19937_64 random(11);
  std::uniform_real_distribution<double> unit(0, 1);
  for (int round = 0; round < 200; ++round) {
    const std::size_t members = 3 + random() % 3;
    const int steps = members == 3 ? 200 : members == 4 ? 60 : 30;
    std::vector<double> rates;
    for (std::size_t i = 0; i < members; ++i) {
      rates.push_back(1e6 * std::pow(10.0, (round % 3) * unit(random)));
    }
    const std::vector<std::uint32_t> weights = balanced_weights(rates);
    ASSERT_EQ(std::accumulate(weights.begin(), weights.end(), 0u), kPartScale);
    std::vector<double> parts;
    for (const std::uint32_t weight : weights) parts.push_back(weight / double{kPartScale});
    std::vector<double> tried(members);
    const double best = brute_force(rates, tried, 0, steps, steps);
    // The grid may miss the optimum, so the weights can be worse only through rounding to 1/65,536.
    EXPECT_LE(slowest_line(rates, parts), best * 1.0001);
    // They cannot be better by more than the grid's resolution.
    EXPECT_GE(slowest_line(rates, parts), best * (1 - static_cast<double>(members) / steps));
  }
}

TEST(PartWeights, EqualLinesGetEqualParts) {
  EXPECT_EQ(balanced_weights(std::vector<double>(4, 3e7)), std::vector<std::uint32_t>(4, 16'384));
  EXPECT_EQ(balanced_weights(std::vector<double>{1e9, 1e6}), std::vector<std::uint32_t>(2, 32'768));
  EXPECT_EQ(balanced_weights(std::vector<double>(3, 1.0)),
            (std::vector<std::uint32_t>{21'846, 21'845, 21'845}));
}

TEST(PartWeights, ALineTooSlowOwnsNothingAndTheOthersShare) {
  // The slow line is busy with its own contributions; giving it a part would make it slower yet.
  EXPECT_EQ(balanced_weights(std::vector<double>{1e9, 1e6, 1e9}),
            (std::vector<std::uint32_t>{32'768, 0, 32'768}));
}

TEST(PartWeights, TheSlowerDirectionCounts) {
  Topology topology = uniform_topology(4, 1e8, 0.01);
  topology.ingress_bytes_per_s[2] = 5e7;
  topology.egress_bytes_per_s[3] = 5e7;
  const auto weights = part_weights(topology);
  // t = (2 + 4) / 3e8 = 2e-8: two lines of 1e8 own (2 - 1) / 2 each, those of 5e7 nothing.
  EXPECT_EQ(weights, (std::vector<std::uint32_t>{32'768, 32'768, 0, 0}));
}

// ---- connections --------------------------------------------------------------------------------

TEST(Connections, CoverTheBandwidthDelayProduct) {
  // 1 Gbit/s over 80 ms keeps 10 MB in flight, which takes three windows of 4 MiB.
  EXPECT_EQ(connections_from_delay(125e6, 0.08, 4 << 20), 3u);
  EXPECT_EQ(connections_from_delay(125e6, 0.001, 4 << 20), 1u);
  EXPECT_EQ(connections_from_delay(8.0, 1.0, 4.0), 2u);
  EXPECT_EQ(connections_from_delay(1e12, 1.0, 1.0), limits::kMaxConnectionsPerLink);
  EXPECT_EQ(connections_from_delay(0, 1.0, 1.0), 1u);
  EXPECT_EQ(connections_from_delay(NAN, 1.0, 1.0), 1u);
  EXPECT_EQ(connections_from_delay(1e6, 1.0, 0), 1u);
}

TEST(Connections, OneForEveryFiveMillisecondsOfTheRoundTrip) {
  const DiallingSide cubic{.max_connections = 16, .threads = 8};
  const DiallingSide bbr{.max_connections = 16, .threads = 8, .relayed_by_bbr = true};
  EXPECT_EQ(connections_for_new_link(100e-6, cubic), 8u);  // threads
  EXPECT_EQ(connections_for_new_link(100e-6, bbr), 8u);
  EXPECT_EQ(connections_for_new_link(0.03, cubic), 6u);  // the round trip
  EXPECT_EQ(connections_for_new_link(0.03, bbr), 2u);
  EXPECT_EQ(connections_for_new_link(0.2, cubic), 16u);
  EXPECT_EQ(connections_for_new_link(0.2, bbr), 2u);
  EXPECT_EQ(connections_for_new_link(0.2, {.max_connections = 3}), 3u);
  EXPECT_EQ(connections_from_round_trip(0), limits::kDefaultConnections);
  EXPECT_EQ(connections_from_round_trip(NAN), limits::kDefaultConnections);
  EXPECT_EQ(connections_from_round_trip(30e-6), limits::kDefaultConnections);
  EXPECT_EQ(connections_from_round_trip(0.021), 5u);
  EXPECT_EQ(connections_from_round_trip(0.08), 16u);
  EXPECT_EQ(connections_from_round_trip(3.0), limits::kMaxConnectionsPerLink);
}

TEST(Connections, FollowTheRateThatBothEndsReachOnLongLinks) {
  constexpr double kWindow = 4 << 20;
  Topology topology = uniform_topology(4, 20e6, 0.08);
  EXPECT_EQ(connections_between(topology, 0, 1, kWindow), 1u);
  // Fast local links do not count for a long path.
  link_of(topology, 0, 3) = link_of(topology, 3, 0) = {1e9, 0.0005};
  link_of(topology, 1, 2) = link_of(topology, 2, 1) = {1e9, 0.0005};
  EXPECT_EQ(connections_between(topology, 0, 1, kWindow), 1u);
  EXPECT_EQ(connections_between(topology, 0, 3, kWindow), 1u);
  // Neither does a fast long link at only one end.
  link_of(topology, 0, 2) = {250e6, 0.05};
  EXPECT_EQ(connections_between(topology, 0, 1, kWindow), 1u);
  // Now 20 MB are in flight. One direction suffices, and both ends get the same answer.
  link_of(topology, 3, 1) = {250e6, 0.05};
  EXPECT_EQ(connections_between(topology, 0, 1, kWindow), 5u);
  EXPECT_EQ(connections_between(topology, 1, 0, kWindow), 5u);
}

}  // namespace topology_test
}  // namespace atoll_core
