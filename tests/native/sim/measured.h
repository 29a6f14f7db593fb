// A measured topology for simulated views.
#pragma once

#include <map>
#include <memory>

#include "atoll/topology/topology.h"

namespace atoll_core::sim {

// Returns a topology of two sites whose last member has a slow uplink.
inline std::shared_ptr<const Topology> two_sites(Rank members) {
  static std::map<Rank, std::shared_ptr<const Topology>> cache;
  std::shared_ptr<const Topology>& cached = cache[members];
  if (cached) return cached;
  Topology topology;
  topology.members = members;
  for (Rank from = 0; from < members; ++from) {
    for (Rank to = 0; to < members; ++to) {
      const bool same_site = from % 2 == to % 2;
      const double rate = (same_site ? 1e9 : 1e7) / (1 + (from * 3 + to) % 4);
      topology.links.push_back(from == to ? LinkFigures{}
                                          : LinkFigures{rate, same_site ? 1e-4 : 5e-2});
    }
    topology.egress_bytes_per_s.push_back(from + 1 == members ? 3e6 : 1e9);
    topology.ingress_bytes_per_s.push_back(1e9);
  }
  derive(topology);
  cached = std::make_shared<const Topology>(std::move(topology));
  return cached;
}

}  // namespace atoll_core::sim
