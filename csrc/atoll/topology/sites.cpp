#include "atoll/topology/sites.h"

#include <algorithm>
#include <cstddef>

namespace atoll_core {

namespace {

constexpr double kSampleBytes = 1024.0 * 1024;
// Links within a site usually differ by less than this factor, and links to other sites by more.
constexpr double kMinJump = 3;
// Shorter distances count as equal. 4 ms is one MiB at 2 Gbit/s, and measurements on a busy machine
// vary by that much.
constexpr double kMinDistanceS = 4e-3;

double distance(const Topology& topology, Rank a, Rank b) {
  const double out = topology.link(a, b).rtt_s + kSampleBytes / topology.link(a, b).bytes_per_s;
  const double back = topology.link(b, a).rtt_s + kSampleBytes / topology.link(b, a).bytes_per_s;
  return std::max({out, back, kMinDistanceS});
}

struct TreeEdge {
  double length = 0;
  Rank parent = 0;
  Rank child = 0;
};

// Runs Prim's algorithm from rank 0, breaking ties by lowest rank. Parents precede their children.
std::vector<TreeEdge> minimum_spanning_tree(const Topology& topology) {
  std::vector<TreeEdge> nearest(topology.members);
  std::vector<bool> in_tree(topology.members, false);
  in_tree[0] = true;
  for (Rank member = 1; member < topology.members; ++member) {
    nearest[member] = TreeEdge{distance(topology, 0, member), 0, member};
  }
  std::vector<TreeEdge> tree;
  while (tree.size() + 1 < topology.members) {
    Rank next = 0;
    for (Rank member = 1; member < topology.members; ++member) {
      if (in_tree[member]) continue;
      if (next == 0 || nearest[member].length < nearest[next].length) next = member;
    }
    in_tree[next] = true;
    tree.push_back(nearest[next]);
    for (Rank member = 1; member < topology.members; ++member) {
      const double length = in_tree[member] ? 0 : distance(topology, next, member);
      if (!in_tree[member] && length < nearest[member].length) {
        nearest[member] = TreeEdge{length, next, member};
      }
    }
  }
  return tree;
}

}  // namespace

std::vector<std::uint32_t> find_sites(const Topology& topology) {
  std::vector<std::uint32_t> site(topology.members, 0);
  if (topology.members < 3) return site;
  const std::vector<TreeEdge> tree = minimum_spanning_tree(topology);
  std::vector<double> lengths;
  for (const TreeEdge& edge : tree) lengths.push_back(edge.length);
  std::sort(lengths.begin(), lengths.end());
  double jump = kMinJump;
  double longest_inside = lengths.back();
  for (std::size_t i = 0; i + 1 < lengths.size(); ++i) {
    if (lengths[i + 1] >= lengths[i] * jump) {
      jump = lengths[i + 1] / lengths[i];
      longest_inside = lengths[i];
    }
  }
  // Find the root of each member's component, then number the components by their lowest ranks.
  std::vector<Rank> root(topology.members);
  for (const TreeEdge& edge : tree) {
    root[edge.child] = edge.length > longest_inside ? edge.child : root[edge.parent];
  }
  std::vector<std::uint32_t> number(topology.members, topology.members);
  std::uint32_t sites = 0;
  for (Rank member = 0; member < topology.members; ++member) {
    std::uint32_t& known = number[root[member]];
    if (known == topology.members) known = sites++;
    site[member] = known;
  }
  return site;
}

}  // namespace atoll_core
