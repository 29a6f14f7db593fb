// Predicts the duration of each all-reduce plan and picks the fastest. Pure; any thread.
//
// All members pass the same topology (from the view) and the same request (from the op's
// description), so they all choose the same plan.
//
// N members reduce S bytes in chunks of c. A link has the rate r and the one-way latency l. Member
// i owns the fraction p_i, and b_i is the slower direction of its line. The m members of a site
// share one uplink, whose rate B is that of the fastest link that leaves the site. The code calls
// this uplink the site's border. Each maximum runs over all members, links and sites.
//
//   ring      See ring_order.h. Links that cross the same border divide B among them.
//   direct    t/2 + w + max(t/2, w), with w = l_max + c / r_min and, for a site that owns P,
//             t = S max((1 + (N-2) p_i) / b_i, (p_i + p_j) / r_ij, (m (1-P) + (N-m) P) / B).
//   doubling  The sum over all steps, folding included, of the slowest pair's l + S/r, or of
//             l + k S/B if k pairs cross one border.
//   mesh      S max((N-1) / b_i, 1 / r_ij, m (N-m) / B) + l_max.
//   grouped   S u + 2 l_max + 2 l_inside + 4 c / r_min. With L slices, K sites of which this one
//             owns Q, and X = (1-Q) + (K-1) Q, u is the largest of:
//               (L-1 + m-1 + X) / L / b_i     for a slice's leader, and 1 / b_i for other members
//               1 / L / r_ij or 2 / L / r_ij  inside a site, with a leader at one end or both
//               (Q_i + Q_j) / L / r_ij        between the leaders of one slice
//               X / B                         for the uplink
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>

#include "atoll/topology/topology.h"

namespace atoll_core {

enum class PlanKind : std::uint8_t { ring = 0, direct = 1, doubling = 2, grouped = 3, mesh = 4 };
inline constexpr std::size_t kPlanKinds = 5;

struct PlanRequest {
  Rank members = 1;
  // By plan: the encoded size of the whole vector, and whether the plan may be chosen.
  std::array<std::uint64_t, kPlanKinds> wire_bytes{};
  std::array<bool, kPlanKinds> allowed{};
  std::uint64_t chunk_bytes = 0;  // encoded size

  // Returns a request that allows all plans, each with the same size.
  [[nodiscard]] static PlanRequest of(Rank members, std::uint64_t wire_bytes,
                                      std::uint64_t chunk_bytes);
};

// The rules for a view without measurements.
struct PlanDefaults {
  // A vector of at most this many bytes takes the doubling plan, a larger one the direct plan.
  std::uint64_t small_max_bytes = 0;
};

struct PlanChoice {
  PlanKind plan = PlanKind::direct;
  // Predicted duration by plan, or all zero without a topology. Infinity marks a plan that is not
  // allowed or not applicable: grouped needs two sites, one of them with two members.
  std::array<double, kPlanKinds> seconds{};
};

// Returns the fastest allowed plan, of which there must be at least one. In the order direct, ring,
// doubling, grouped, mesh, a later plan wins only if it is more than 5 % faster, because
// measurements are no more precise. `topology` may be null, and is ignored if its size does not
// match.
[[nodiscard]] PlanChoice choose(const Topology* topology, const PlanRequest& request,
                                const PlanDefaults& defaults);

// The caller's description of a network that is too large to be measured.
struct Bounds {
  double latency_s = 0;  // one way, of the slowest link
  RingFigures ring;      // in rank order; no member's line is slower than the slowest link
};

// Predicts a plan's duration without measurements, assuming equal parts, a ring in rank order and
// no shared uplinks. Returns infinity for the grouped plan.
[[nodiscard]] double unmeasured_seconds(PlanKind plan, const Bounds& bounds,
                                        const PlanRequest& request);

// Computes the fields of `topology.derived` that choose() uses. Its other fields must be set.
void derive_costs(Topology& topology);

}  // namespace atoll_core
