#include "atoll/kernels/sparse.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <memory>
#include <vector>

#include "atoll/base/exact_floats.h"
#include "atoll/base/result.h"
#include "atoll/base/workers.h"

namespace atoll_core {

namespace {

using Table = std::array<float, kSparseTable>;
constexpr std::size_t kTableBytes = sizeof(Table);

std::byte low_byte(unsigned value) {
  return static_cast<std::byte>(value & 0xffu);
}

// Selects the top-k entries of every chunk, and writes their indices and values.
void pick_all(std::span<const float> tensor, const ChunkGrid& grid, std::size_t k,
              std::span<std::uint16_t> indices, std::span<float> values, unsigned threads) {
  // Each task handles a run of consecutive chunks. Compute where each run's output starts.
  constexpr std::size_t kChunksPerRun = 64;
  const std::size_t chunks = grid.chunks();
  std::vector<std::size_t> begins;
  std::size_t total = 0;
  for (std::size_t number = 0; number < chunks; ++number) {
    if (number % kChunksPerRun == 0) begins.push_back(total);
    total += grid.at(number).kept(k);
  }
  check(indices.size() == total && values.size() == total, "sparse: entries of another tensor");
  const SmallDivisor width(grid.width);
  parallel_for(begins.size(), threads, [&](std::size_t run) {
    const auto picker = std::make_unique<TopPicker>();
    std::size_t at = begins[run];
    for (std::size_t number = run * kChunksPerRun;
         number < std::min(chunks, (run + 1) * kChunksPerRun); ++number) {
      const ChunkGrid::Chunk chunk = grid.at(number);
      const std::size_t end = at + chunk.kept(k);
      picker->pick(tensor.data(), grid, chunk, k, indices.data() + at);
      const float* const corner = tensor.data() + chunk.row * grid.columns + chunk.column;
      for (; at < end; ++at) {
        const std::size_t index = indices[at];
        values[at] = corner[width.quotient(index) * grid.columns + width.remainder(index)];
      }
    }
  });
}

struct Quantizer {
  double shift = 0, step = 1;
  [[nodiscard]] unsigned code(float value) const {
    // This rounds to the nearest of 0 to 3, ties to even.
    const double level = (static_cast<double>(value) - shift) / step + 2;
    return unsigned{level > 0.5} + unsigned{level >= 1.5} + unsigned{level > 2.5};
  }
};

Quantizer fit_quantizer(std::span<const float> values) {
  Quantizer fitted;
  const auto count = static_cast<double>(values.size());
  for (const float value : values) fitted.shift += static_cast<double>(value);
  fitted.shift /= count;
  double squares = 0;
  for (const float value : values) {
    const double deviation = static_cast<double>(value) - fitted.shift;
    squares += deviation * deviation;
  }
  const double step = 1.5 * std::sqrt(squares / std::max(1.0, count - 1));
  if (step > 0) fitted.step = step;
  return fitted;
}

// Calls entry(entry number, tensor index, value) for each entry. Returns as check_sparse() does.
template <class Visit>
std::optional<double> for_each_entry(std::span<const std::byte> in, const ChunkGrid& grid,
                                     std::size_t k, const Visit& entry) {
  const std::size_t entries = grid.kept(k);
  check(in.size() == sparse_bytes(entries), "sparse: bytes of another tensor");
  const SmallDivisor width(grid.width);
  Table table;
  std::memcpy(table.data(), in.data(), kTableBytes);
  for (const float number : table) {
    if (!std::isfinite(number)) return std::nullopt;
  }
  const std::byte* const packed = in.data() + kTableBytes;
  const std::byte* const codes = packed + (entries * 3 + 1) / 2;
  const auto byte = [](const std::byte* at) { return std::to_integer<unsigned>(*at); };
  const auto index_of = [&](std::size_t i) -> std::size_t {
    const std::byte* const triple = packed + i / 2 * 3;
    return i % 2 == 0 ? byte(triple) | (byte(triple + 1) & 15u) << 8
                      : byte(triple + 1) >> 4 | byte(triple + 2) << 4;
  };
  std::array<std::size_t, kSparseTable> counts{};
  std::size_t i = 0;
  for (std::size_t number = 0; number < grid.chunks(); ++number) {
    const ChunkGrid::Chunk chunk = grid.at(number);
    const std::size_t corner = chunk.row * grid.columns + chunk.column;
    std::size_t next = 0;  // indices must ascend
    for (const std::size_t end = i + chunk.kept(k); i < end; ++i) {
      const std::size_t index = index_of(i);
      const std::size_t row = width.quotient(index);
      const std::size_t column = width.remainder(index);
      if (index < next || row >= chunk.height || column >= chunk.width) return std::nullopt;
      next = index + 1;
      const unsigned code = byte(codes + i / 4) >> 2 * (i % 4) & 3u;
      entry(i, corner + row * grid.columns + column, table[code]);
      ++counts[code];
    }
  }
  double sum_of_squares = 0;
  for (std::size_t code = 0; code < kSparseTable; ++code) {
    const auto number = static_cast<double>(table[code]);
    sum_of_squares += static_cast<double>(counts[code]) * number * number;
  }
  return sum_of_squares;
}

}  // namespace

void encode_sparse(std::span<const float> tensor, const ChunkGrid& grid, std::size_t k,
                   std::span<std::byte> out, unsigned threads) {
  check(grid.height * grid.width <= kTopChunk && tensor.size() == grid.rows * grid.columns,
        "encode_sparse: a grid of another tensor");
  const std::size_t entries = grid.kept(k);
  std::vector<std::uint16_t> indices(entries);
  std::vector<float> values(entries);
  pick_all(tensor, grid, k, indices, values, threads);
  pack_sparse(indices, values, out);
}

void pack_sparse(std::span<const std::uint16_t> indices, std::span<const float> values,
                 std::span<std::byte> out) {
  const std::size_t entries = indices.size();
  check(values.size() == entries && out.size() == sparse_bytes(entries),
        "pack_sparse: the output has another size");
  const ExactFloats scope;
  std::byte* to = out.data() + kTableBytes;
  for (std::size_t i = 0; i < entries; i += 2) {
    const unsigned first = indices[i];
    const unsigned second = i + 1 < entries ? indices[i + 1] : 0u;
    *to++ = low_byte(first);
    *to++ = low_byte(first >> 8 | (second & 15u) << 4);
    if (i + 1 < entries) *to++ = low_byte(second >> 4);
  }
  const Quantizer quantizer = entries == 0 ? Quantizer{} : fit_quantizer(values);
  std::array<double, kSparseTable> sums{};
  std::array<std::size_t, kSparseTable> counts{};
  for (std::size_t i = 0; i < entries; i += 4) {
    unsigned packed = 0;
    for (std::size_t j = i; j < std::min(i + 4, entries); ++j) {
      const unsigned code = quantizer.code(values[j]);
      packed |= code << 2 * (j - i);
      sums[code] += static_cast<double>(values[j]);
      ++counts[code];
    }
    *to++ = low_byte(packed);
  }
  Table table{};
  for (std::size_t code = 0; code < kSparseTable; ++code) {
    if (counts[code] != 0) {
      table[code] = static_cast<float>(sums[code] / static_cast<double>(counts[code]));
    }
  }
  std::memcpy(out.data(), table.data(), kTableBytes);
}

std::optional<double> check_sparse(std::span<const std::byte> in, const ChunkGrid& grid,
                                   std::size_t k) {
  return for_each_entry(in, grid, k, [](std::size_t, std::size_t, float) {});
}

void add_sparse(std::span<const std::byte> in, const ChunkGrid& grid, std::size_t k, float factor,
                std::span<float> tensor) {
  check(tensor.size() == grid.rows * grid.columns, "add_sparse: a grid of another tensor");
  const ExactFloats scope;
  // Nearly every entry misses the cache, so it waits in a ring buffer while its target is
  // prefetched.
  struct PendingAdd {
    float* to;
    float value;
  };
  float dummy = 0;
  std::array<PendingAdd, 32> ring;
  ring.fill({&dummy, 0});
  (void)for_each_entry(in, grid, k, [&](std::size_t i, std::size_t at, float value) {
    PendingAdd& oldest = ring[i % ring.size()];
    *oldest.to += oldest.value;
    oldest = {&tensor[at], factor * value};
    __builtin_prefetch(oldest.to, 1);
  });
  for (const PendingAdd& pending : ring) *pending.to += pending.value;
}

}  // namespace atoll_core
