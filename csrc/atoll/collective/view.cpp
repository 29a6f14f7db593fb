#include "atoll/collective/view.h"

#include <algorithm>

namespace atoll_core {

std::optional<Rank> View::rank_of(const PeerId& peer) const {
  const auto it = std::find(members.begin(), members.end(), peer);
  if (it == members.end()) return std::nullopt;
  return static_cast<Rank>(it - members.begin());
}

}  // namespace atoll_core
