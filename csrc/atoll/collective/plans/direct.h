// The frames and the order of addition of the direct all-reduce, shared by direct.cpp and
// direct_encoded.cpp. The grid has one segment per member. Pure functions.
#pragma once

#include <cstddef>
#include <vector>

#include "atoll/base/ids.h"
#include "atoll/collective/plans/grid.h"
#include "atoll/collective/plans/plan.h"

namespace atoll_core {

// Returns the order in which owner `self` adds contributions: self, self-1, ... (mod members).
[[nodiscard]] std::vector<Rank> addition_order(Rank self, Rank members);

// Phase 0: announces this member's contributions to their owners.
void send_contributions(const Grid& grid, Rank self, Outbox& outbox);

// Phase 1: announces the sum of one chunk of this member's part to all other members.
void send_sum(const Grid& grid, Rank self, std::size_t number, Outbox& outbox);

}  // namespace atoll_core
