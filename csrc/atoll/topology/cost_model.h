// Predicts the duration of each all-reduce plan and picks the fastest. docs/collectives.md has the
// formulas. Pure; any thread.
//
// All members pass the same topology (from the view) and the same request (from the op's
// description), so they all choose the same plan.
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
