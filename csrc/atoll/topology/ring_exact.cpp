// Finds the optimal ring by dynamic programming over sets of members (Held and Karp, 1962), once
// per relevant rate threshold. 12 members need 2^11 * 11 states of 11 steps, about 0.3 ms per
// threshold.

#include <algorithm>
#include <cstdint>
#include <limits>

#include "atoll/topology/ring_problem.h"

namespace atoll_core {

namespace {

constexpr double kNoPath = std::numeric_limits<double>::infinity();

// Finds the cheapest ring whose links all reach a rate threshold. Paths start at rank 0. In a set,
// bit r - 1 represents rank r.
class HeldKarp {
 public:
  explicit HeldKarp(const RingProblem& problem)
      : problem_(problem),
        others_(problem.members() - 1),
        cost_(std::size_t{1} << others_, std::vector<double>(others_)),
        from_(std::size_t{1} << others_, std::vector<std::uint8_t>(others_)) {}

  // Returns the ring, or an empty vector if none exists.
  std::vector<Rank> solve(double threshold) {
    const std::size_t all = (std::size_t{1} << others_) - 1;
    for (std::size_t set = 1; set <= all; ++set) {
      for (Rank last = 0; last < others_; ++last) {
        if ((set >> last & 1) != 0) step(set, last, threshold);
      }
    }
    double best = kNoPath;
    Rank end = 0;
    for (Rank last = 0; last < others_; ++last) {
      const double total = cost_[all][last] + edge(last + 1, 0, threshold);
      if (total < best) {
        best = total;
        end = last;
      }
    }
    if (best == kNoPath) return {};
    std::vector<Rank> order;
    for (std::size_t set = all; set != 0;) {
      order.push_back(end + 1);
      const Rank before = from_[set][end];
      set &= ~(std::size_t{1} << end);
      end = before;
    }
    order.push_back(0);
    std::reverse(order.begin(), order.end());
    return order;
  }

 private:
  [[nodiscard]] double edge(Rank from, Rank to, double threshold) const {
    return problem_.rate(from, to) < threshold ? kNoPath : problem_.cost(from, to);
  }

  // Computes the cheapest path from rank 0 that visits all of `set` and ends at `last`.
  void step(std::size_t set, Rank last, double threshold) {
    const std::size_t rest = set & ~(std::size_t{1} << last);
    double best = kNoPath;
    Rank before = 0;
    if (rest == 0) {
      best = edge(0, last + 1, threshold);
    }
    for (Rank other = 0; other < others_; ++other) {
      if ((rest >> other & 1) == 0) continue;
      const double total = cost_[rest][other] + edge(other + 1, last + 1, threshold);
      if (total < best) {
        best = total;
        before = other;
      }
    }
    cost_[set][last] = best;
    from_[set][last] = static_cast<std::uint8_t>(before);
  }

  const RingProblem& problem_;
  Rank others_;
  std::vector<std::vector<double>> cost_;
  std::vector<std::vector<std::uint8_t>> from_;
};

}  // namespace

std::vector<Rank> ring_order_exact(const Topology& topology, const RingLoad& load) {
  check(topology.members >= 2 && topology.members <= 16, "ring_order_exact: too many members");
  const RingProblem problem(topology, load);
  HeldKarp solver(problem);
  RingSolution best;
  // Raise the threshold step by step. A ring stays the cheapest for all thresholds up to its
  // slowest link, so the next threshold is the first rate above that link's.
  double threshold = problem.rates().front();
  for (;;) {
    const std::vector<Rank> order = solver.solve(threshold);
    if (order.empty()) break;
    RingSolution candidate;
    problem.keep_if_better(order, candidate);
    // Hops and crossings only grow from here.
    if (!best.order.empty() && (candidate.crossings > best.crossings ||
                                problem.latency_bound(candidate.hops) > best.seconds)) {
      break;
    }
    problem.keep_if_better(order, best);
    const std::vector<double>& rates = problem.rates();
    const auto above = std::upper_bound(rates.begin(), rates.end(), candidate.slowest_bytes_per_s);
    if (above == rates.end() || *above > problem.max_threshold()) break;
    threshold = *above;
  }
  check(!best.order.empty(), "ring_order_exact: without a bar there is always a ring");
  return best.order;
}

}  // namespace atoll_core
