#include "atoll/kernels/top_k.h"

#include <algorithm>
#include <functional>

#include "atoll/kernels/tiles.h"

namespace atoll_core {

namespace {

using Bits = std::uint32_t;
constexpr Bits kMagnitude = 0x7fff'ffffu;
constexpr Bits kInfinite = 0x7f80'0000u;
// A factor of two, as the bits of a magnitude count.
constexpr Bits kDouble = 0x0080'0000u;

}  // namespace

ChunkGrid::Chunk ChunkGrid::at(std::size_t number) const {
  const std::size_t row = number / across() * height;
  const std::size_t column = number % across() * width;
  return {row, column, std::min(height, rows - row), std::min(width, columns - column)};
}

std::size_t ChunkGrid::kept(std::size_t k) const {
  std::size_t total = 0;
  for (std::size_t number = 0; number < chunks(); ++number) total += at(number).kept(k);
  return total;
}

Bits TopPicker::level_for(std::size_t count, std::size_t kept) const {
  const auto reach = [&](Bits level) {
    return kernels::tiles().count_from(magnitudes_.data(), count, level);
  };
  // Every magnitude reaches 0 and none reaches `high`. Neighbouring chunks are alike, so the search
  // starts at the last chunk's level and takes growing steps.
  const std::size_t enough = 4 * kept + 32;
  Bits low = 0;
  Bits high = kMagnitude;
  Bits level = last_;
  Bits step = kDouble / 4;
  while (low + 1 < high) {
    const std::size_t found = reach(level);
    if (found >= kept && found <= enough) return level;
    if (found > enough) {
      low = level;
      level = high - level > 2 * step ? level + step : low + (high - low) / 2;
    } else {
      high = level;
      level = level - low > 2 * step ? level - step : low + (high - low) / 2;
    }
    step = std::min(2 * step, kInfinite / 4);
  }
  return low;  // more are equal than are wanted
}

void TopPicker::pick(const float* matrix, const ChunkGrid& grid, const ChunkGrid::Chunk& chunk,
                     std::size_t k, std::uint16_t* places) {
  for (std::size_t row = 0; row < chunk.height; ++row) {
    const float* const from = matrix + (chunk.row + row) * grid.columns + chunk.column;
    Bits* const to = magnitudes_.data() + row * chunk.width;
    for (std::size_t i = 0; i < chunk.width; ++i) {
      to[i] = __builtin_bit_cast(Bits, from[i]) & kMagnitude;
    }
  }
  const std::size_t count = chunk.height * chunk.width;
  const std::size_t kept = chunk.kept(k);
  last_ = level_for(count, kept);
  const std::size_t found =
      kernels::tiles().at_least(magnitudes_.data(), count, last_, candidates_.data());
  for (std::size_t i = 0; i < found; ++i) reached_[i] = magnitudes_[candidates_[i]];
  const auto begin = reached_.begin();
  const auto least = begin + static_cast<std::ptrdiff_t>(kept) - 1;
  std::nth_element(begin, least, begin + static_cast<std::ptrdiff_t>(found), std::greater<>());
  const Bits level = *least;
  const SmallDivisor width(chunk.width);
  auto equals = kept - static_cast<std::size_t>(
                           std::count_if(begin, least, [&](Bits one) { return one > level; }));
  for (std::size_t i = 0; i < found; ++i) {
    const std::size_t at = candidates_[i];
    if (magnitudes_[at] < level) continue;
    if (magnitudes_[at] == level) {
      if (equals == 0) continue;
      --equals;
    }
    *places++ = static_cast<std::uint16_t>(width.quotient(at) * grid.width + width.remainder(at));
  }
}

}  // namespace atoll_core
