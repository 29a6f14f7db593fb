// Finds a good ring for many members by local search. It starts from nearest-neighbour tours, swaps
// adjacent segments (the 3-opt move that preserves link directions), and escapes local optima with
// seeded kicks. While the slowest link bounds a ring's time, the search forbids that link and all
// slower ones and continues. It stops when latency dominates or it finds no ring.

#include <algorithm>
#include <cstdint>

#include "atoll/topology/ring_problem.h"

namespace atoll_core {

namespace {

constexpr Rank kStarts = 8;
// Measured on 640 rings of 9 to 12 members: half were suboptimal without
// kicks, a few with ten kicks, and none with twenty.
constexpr int kKicks = 20;
// Up to this many members, segments of any length are swapped. Above it, one of the two is short.
constexpr Rank kMaxFullSearchMembers = 32;
constexpr Rank kShortSegment = 3;

// SplitMix64 (Steele, Lea, Flood, 2014).
class Random {
 public:
  explicit Random(std::uint64_t seed) : state_(seed) {}
  std::uint64_t below(std::uint64_t bound) {
    state_ += 0x9e3779b97f4a7c15;
    std::uint64_t z = state_;
    z = (z ^ (z >> 30)) * 0xbf58476d1ce4e5b9;
    z = (z ^ (z >> 27)) * 0x94d049bb133111eb;
    return (z ^ (z >> 31)) % bound;
  }

 private:
  std::uint64_t state_;
};

class Search {
 public:
  Search(const RingProblem& problem, std::uint64_t seed)
      : problem_(problem), members_(problem.members()), random_(seed) {
    // This exceeds any ring's cost, since a link costs at most (2 * members + 1) * longest hop.
    forbidden_cost_ = problem.longest_hop() * (2.0 * members_ + 2) * members_;
    min_gain_ = problem.longest_hop() * 1e-9;
  }

  void run(Rank start, RingSolution& best) {
    threshold_ = 0;
    update_costs();
    order_ = nearest_neighbours(start);
    for (;;) {
      improve_with_kicks();
      const double slowest = slowest_rate();
      if (slowest < threshold_) return;  // found no ring that meets the threshold
      problem_.keep_if_better(order_, best);
      const auto above =
          std::upper_bound(problem_.rates().begin(), problem_.rates().end(), slowest);
      if (above == problem_.rates().end() || *above > problem_.max_threshold()) return;
      // Hops grow with the threshold, so raising it cannot help once they bound the time.
      if (problem_.latency_bound(hops()) >= problem_.bandwidth_bound(slowest)) return;
      threshold_ = *above;
      update_costs();
    }
  }

 private:
  [[nodiscard]] double cost(Rank from, Rank to) const {
    return costs_[static_cast<std::size_t>(from) * members_ + to];
  }
  void update_costs() {
    costs_.resize(static_cast<std::size_t>(members_) * members_);
    for (Rank from = 0; from < members_; ++from) {
      for (Rank to = 0; to < members_; ++to) {
        if (from == to) continue;
        costs_[static_cast<std::size_t>(from) * members_ + to] =
            problem_.cost(from, to) + (problem_.rate(from, to) < threshold_ ? forbidden_cost_ : 0);
      }
    }
  }
  [[nodiscard]] Rank next_of(std::size_t i) const { return order_[(i + 1) % members_]; }
  [[nodiscard]] double hops() const {
    double sum = 0;
    for (std::size_t i = 0; i < members_; ++i) sum += problem_.hop(order_[i], next_of(i));
    return sum;
  }
  [[nodiscard]] double total() const {
    double sum = 0;
    for (std::size_t i = 0; i < members_; ++i) sum += cost(order_[i], next_of(i));
    return sum;
  }
  [[nodiscard]] double slowest_rate() const {
    double slowest = problem_.rates().back();
    for (std::size_t i = 0; i < members_; ++i) {
      slowest = std::min(slowest, problem_.rate(order_[i], next_of(i)));
    }
    return slowest;
  }

  [[nodiscard]] std::vector<Rank> nearest_neighbours(Rank start) const {
    std::vector<bool> used(members_, false);
    std::vector<Rank> order{start};
    used[start] = true;
    while (order.size() < members_) {
      Rank nearest = members_;
      for (Rank to = 0; to < members_; ++to) {
        if (used[to]) continue;
        if (nearest == members_ || cost(order.back(), to) < cost(order.back(), nearest)) {
          nearest = to;
        }
      }
      used[nearest] = true;
      order.push_back(nearest);
    }
    return order;
  }

  // Returns the cost saved by swapping segments [i+1 .. j] and [j+1 .. k], for i < j < k < members.
  [[nodiscard]] double gain(std::size_t i, std::size_t j, std::size_t k) const {
    const double before = cost(order_[i], order_[i + 1]) + cost(order_[j], order_[j + 1]) +
                          cost(order_[k], next_of(k));
    const double after = cost(order_[i], order_[j + 1]) + cost(order_[k], order_[i + 1]) +
                         cost(order_[j], next_of(k));
    return before - after;
  }
  void swap_segments(std::size_t i, std::size_t j, std::size_t k) {
    const auto first = order_.begin() + static_cast<std::ptrdiff_t>(i) + 1;
    std::rotate(first, order_.begin() + static_cast<std::ptrdiff_t>(j) + 1,
                order_.begin() + static_cast<std::ptrdiff_t>(k) + 1);
  }

  bool improve_once() {
    bool improved = false;
    const std::size_t longest = members_ <= kMaxFullSearchMembers ? members_ : kShortSegment;
    for (std::size_t i = 0; i + 2 < members_; ++i) {
      for (std::size_t j = i + 1; j + 1 < members_; ++j) {
        const std::size_t last =
            j - i <= longest ? members_ - 1 : std::min<std::size_t>(members_ - 1, j + longest);
        for (std::size_t k = j + 1; k <= last; ++k) {
          if (gain(i, j, k) > min_gain_) {
            swap_segments(i, j, k);
            improved = true;
          }
        }
      }
    }
    return improved;
  }
  void improve() {
    // Every swap lowers the cost, so this terminates. The bound only guards against rounding.
    for (int sweep = 0; sweep < 1'000 && improve_once(); ++sweep) {
    }
  }
  void improve_with_kicks() {
    improve();
    for (int kick = 0; kick < kKicks; ++kick) {
      const std::vector<Rank> saved = order_;
      const double before = total();
      for (int i = 0; i < 2; ++i) random_swap();
      improve();
      if (total() > before - min_gain_) order_ = saved;
    }
  }
  void random_swap() {
    std::size_t cuts[3];
    do {
      for (std::size_t& cut : cuts) cut = static_cast<std::size_t>(random_.below(members_));
      std::sort(std::begin(cuts), std::end(cuts));
    } while (cuts[0] == cuts[1] || cuts[1] == cuts[2]);
    swap_segments(cuts[0], cuts[1], cuts[2]);
  }

  const RingProblem& problem_;
  Rank members_;
  Random random_;
  double threshold_ = 0;
  double forbidden_cost_ = 0;
  double min_gain_ = 0;
  std::vector<double> costs_;
  std::vector<Rank> order_;
};

}  // namespace

std::vector<Rank> ring_order_search(const Topology& topology, const RingLoad& load) {
  check(topology.members >= 3, "ring_order_search: too few members");
  const RingProblem problem(topology, load);
  RingSolution best;
  const Rank starts = topology.members > 64 ? 2 : std::min(kStarts, topology.members);
  for (Rank start = 0; start < starts; ++start) {
    Search(problem, start + 1).run(topology.members * start / starts, best);
  }
  return best.order;
}

}  // namespace atoll_core
