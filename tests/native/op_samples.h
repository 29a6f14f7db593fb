// Buffers, comparisons and frame filters for tests that run ops on a Loopback.
#pragma once

#include <algorithm>
#include <cstring>
#include <numeric>
#include <vector>

#include "loopback.h"

namespace atoll_core::testing {

inline Buffers filled(std::size_t count, float value) {
  return {std::vector<float>(count, value), std::vector<float>(count, -1.0F)};
}
inline bool all_equal(const std::vector<float>& values, float value) {
  return std::all_of(values.begin(), values.end(), [value](float x) { return x == value; });
}

inline bool same_bits(const std::vector<float>& a, const std::vector<float>& b) {
  return a.size() == b.size() && (a.empty() || std::memcmp(a.data(), b.data(), 4 * a.size()) == 0);
}

// Returns the peers 0 .. count-1.
inline std::vector<std::size_t> first_peers(std::size_t count) {
  std::vector<std::size_t> peers(count);
  std::iota(peers.begin(), peers.end(), 0);
  return peers;
}

// Installs a view of `members` on each of them, as after an abort.
inline void install_view(Loopback& net, Epoch epoch, const std::vector<std::size_t>& members) {
  for (const std::size_t peer : members) {
    net.core(peer).install(Loopback::view_of(epoch, members), {}, Change::abort, 0);
  }
  net.collect();
}

inline constexpr auto any_frame = [](const Frame&) { return true; };
inline constexpr auto except_done = [](const Frame& frame) {
  return frame.header.type != FrameType::done;
};

}  // namespace atoll_core::testing
