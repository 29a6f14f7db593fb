// The ring-ordering problem, shared by the exact and the heuristic solver. Values; any thread.
#pragma once

#include <cstddef>
#include <span>
#include <vector>

#include "atoll/topology/ring_order.h"

namespace atoll_core {

struct RingSolution {
  std::vector<Rank> order;
  double slowest_bytes_per_s = 0;
  Rank crossings = 0;  // links between different sites
  double seconds = 0;
  double hops = 0;  // sum of hop() over the ring, in seconds
};

class RingProblem {
 public:
  // Keeps a reference to the topology.
  RingProblem(const Topology& topology, const RingLoad& load);

  [[nodiscard]] Rank members() const { return members_; }

  // Returns the seconds that a chunk spends on a link.
  [[nodiscard]] double hop(Rank from, Rank to) const { return hops_[index(from, to)]; }
  [[nodiscard]] double rate(Rank from, Rank to) const {
    return topology_.link(from, to).bytes_per_s;
  }

  // Returns hop() plus a penalty for crossing sites that outweighs any difference in hops.
  [[nodiscard]] double cost(Rank from, Rank to) const {
    return hop(from, to) + (crosses(from, to) ? 2 * members_ * longest_hop_ : 0);
  }
  [[nodiscard]] double longest_hop() const { return longest_hop_; }
  [[nodiscard]] bool crosses(Rank from, Rank to) const {
    return sites_ > 1 && topology_.derived.site[from] != topology_.derived.site[to];
  }

  // Returns the distinct link rates in ascending order.
  [[nodiscard]] const std::vector<double>& rates() const { return rates_; }

  // Returns an upper bound on the rate of any ring's slowest link.
  [[nodiscard]] double max_threshold() const { return max_threshold_; }

  // Returns a lower bound on the time of any ring that contains a link of this rate.
  [[nodiscard]] double bandwidth_bound(double threshold) const;

  // Returns a lower bound on the time of any ring whose hops sum to `hops`.
  [[nodiscard]] double latency_bound(double hops) const {
    return (2.0 * members_ - 2) / members_ * hops;
  }

  // Replaces `best` if `order` is strictly better, comparing crossings, then time, then hops.
  // Returns whether it did.
  bool keep_if_better(std::span<const Rank> order, RingSolution& best) const;

 private:
  [[nodiscard]] std::size_t index(Rank from, Rank to) const {
    return static_cast<std::size_t>(from) * members_ + to;
  }

  const Topology& topology_;
  RingLoad load_;
  Rank members_;
  std::vector<double> hops_;
  std::vector<double> rates_;
  double max_threshold_ = 0;
  double longest_hop_ = 0;
  Rank sites_ = 1;
};

}  // namespace atoll_core
