#include "atoll/kernels/top_k.h"

#include <algorithm>
#include <functional>

#include "atoll/kernels/tiles.h"

namespace atoll_core {

namespace {

using Bits = std::uint32_t;
constexpr Bits kAbsMask = 0x7fff'ffffu;
constexpr Bits kInfBits = 0x7f80'0000u;
// Adding this to a float's bits doubles it.
constexpr Bits kExponentStep = 0x0080'0000u;

}  // namespace

ChunkGrid::Chunk ChunkGrid::at(std::size_t number) const {
  const std::size_t row = number / chunks_per_row() * height;
  const std::size_t column = number % chunks_per_row() * width;
  return {row, column, std::min(height, rows - row), std::min(width, columns - column)};
}

std::size_t ChunkGrid::kept(std::size_t k) const {
  std::size_t total = 0;
  for (std::size_t number = 0; number < chunks(); ++number) total += at(number).kept(k);
  return total;
}

Bits TopPicker::find_threshold(std::size_t count, std::size_t kept) const {
  const auto count_reaching = [&](Bits threshold) {
    return kernels::tiles().count_at_least(magnitudes_.data(), count, threshold);
  };
  // Every magnitude reaches 0 and none reaches `high`. Neighbouring chunks are similar, so the
  // search starts at the previous chunk's threshold and takes growing steps.
  const std::size_t max_candidates = 4 * kept + 32;
  Bits low = 0;
  Bits high = kAbsMask;
  Bits threshold = last_threshold_;
  Bits step = kExponentStep / 4;
  while (low + 1 < high) {
    const std::size_t matches = count_reaching(threshold);
    if (matches >= kept && matches <= max_candidates) return threshold;
    if (matches > max_candidates) {
      low = threshold;
      threshold = high - threshold > 2 * step ? threshold + step : low + (high - low) / 2;
    } else {
      high = threshold;
      threshold = threshold - low > 2 * step ? threshold - step : low + (high - low) / 2;
    }
    step = std::min(2 * step, kInfBits / 4);
  }
  return low;  // too many ties for a tighter threshold
}

void TopPicker::pick(const float* matrix, const ChunkGrid& grid, const ChunkGrid::Chunk& chunk,
                     std::size_t k, std::uint16_t* indices) {
  for (std::size_t row = 0; row < chunk.height; ++row) {
    const float* const from = matrix + (chunk.row + row) * grid.columns + chunk.column;
    Bits* const to = magnitudes_.data() + row * chunk.width;
    for (std::size_t i = 0; i < chunk.width; ++i) {
      to[i] = __builtin_bit_cast(Bits, from[i]) & kAbsMask;
    }
  }
  const std::size_t count = chunk.height * chunk.width;
  const std::size_t kept = chunk.kept(k);

  // Narrow the chunk down to a few candidates, then find the exact threshold among them.
  last_threshold_ = find_threshold(count, kept);
  const std::size_t matches = kernels::tiles().find_at_least(magnitudes_.data(), count,
                                                             last_threshold_, candidates_.data());
  for (std::size_t i = 0; i < matches; ++i) candidate_magnitudes_[i] = magnitudes_[candidates_[i]];
  const auto begin = candidate_magnitudes_.begin();
  const auto kth = begin + static_cast<std::ptrdiff_t>(kept) - 1;
  std::nth_element(begin, kth, begin + static_cast<std::ptrdiff_t>(matches), std::greater<>());
  const Bits threshold = *kth;

  // Emit all magnitudes above the threshold, and as many ties as fit.
  const SmallDivisor width(chunk.width);
  auto ties_left = kept - static_cast<std::size_t>(std::count_if(
                              begin, kth, [&](Bits magnitude) { return magnitude > threshold; }));
  for (std::size_t i = 0; i < matches; ++i) {
    const std::size_t at = candidates_[i];
    if (magnitudes_[at] < threshold) continue;
    if (magnitudes_[at] == threshold) {
      if (ties_left == 0) continue;
      --ties_left;
    }
    *indices++ = static_cast<std::uint16_t>(width.quotient(at) * grid.width + width.remainder(at));
  }
}

}  // namespace atoll_core
