// Clusters members into sites: groups with fast internal links and slower links to the rest. Pure;
// any thread.
//
// The distance between two members is the round trip plus the time to send 1 MiB, in the slower
// direction. The minimum spanning tree is cut at the largest jump in its sorted edge lengths, and
// each remaining component is a site. If no jump is at least threefold, all members form one site.
#pragma once

#include <cstdint>
#include <vector>

#include "atoll/topology/topology.h"

namespace atoll_core {

// Returns each member's site. Sites are numbered in the order of their lowest ranks.
[[nodiscard]] std::vector<std::uint32_t> find_sites(const Topology& topology);

}  // namespace atoll_core
