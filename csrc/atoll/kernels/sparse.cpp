#include "atoll/kernels/sparse.h"

#include <algorithm>
#include <array>
#include <cmath>
#include <cstring>
#include <memory>
#include <vector>

#include "atoll/base/exact_floats.h"
#include "atoll/base/parallel.h"
#include "atoll/base/result.h"

namespace atoll_core {

namespace {

using Table = std::array<float, kSparseTable>;
constexpr std::size_t kTableBytes = sizeof(Table);

std::byte low_byte(unsigned value) {
  return static_cast<std::byte>(value & 0xffu);
}

// Writes the places and their numbers of all chunks.
void pick_all(std::span<const float> tensor, const ChunkGrid& grid, std::size_t k,
              std::span<std::uint16_t> places, std::span<float> values, unsigned threads) {
  // A thread does some chunks in a row; where theirs go follows from those before.
  constexpr std::size_t kRun = 64;
  const std::size_t chunks = grid.chunks();
  std::vector<std::size_t> begins;
  std::size_t total = 0;
  for (std::size_t number = 0; number < chunks; ++number) {
    if (number % kRun == 0) begins.push_back(total);
    total += grid.at(number).kept(k);
  }
  check(places.size() == total && values.size() == total, "sparse: entries of another tensor");
  const SmallDivisor width(grid.width);
  in_pieces(begins.size(), threads, [&](std::size_t run) {
    const auto picker = std::make_unique<TopPicker>();
    std::size_t at = begins[run];
    for (std::size_t number = run * kRun; number < std::min(chunks, (run + 1) * kRun); ++number) {
      const ChunkGrid::Chunk chunk = grid.at(number);
      const std::size_t end = at + chunk.kept(k);
      picker->pick(tensor.data(), grid, chunk, k, places.data() + at);
      const float* const corner = tensor.data() + chunk.row * grid.columns + chunk.column;
      for (; at < end; ++at) {
        const std::size_t place = places[at];
        values[at] = corner[width.quotient(place) * grid.columns + width.remainder(place)];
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

Quantizer quantizer_of(std::span<const float> values) {
  Quantizer found;
  const auto count = static_cast<double>(values.size());
  for (const float value : values) found.shift += static_cast<double>(value);
  found.shift /= count;
  double squares = 0;
  for (const float value : values) {
    const double off = static_cast<double>(value) - found.shift;
    squares += off * off;
  }
  const double step = 1.5 * std::sqrt(squares / std::max(1.0, count - 1));
  if (step > 0) found.step = step;
  return found;
}

// Calls entry(its number, its index in the tensor, its value) for all. Returns what decode_sparse does.
template <class Each>
std::optional<double> each_entry(std::span<const std::byte> in, const ChunkGrid& grid,
                                 std::size_t k, const Each& entry) {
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
  const auto place_of = [&](std::size_t i) -> std::size_t {
    const std::byte* const three = packed + i / 2 * 3;
    return i % 2 == 0 ? byte(three) | (byte(three + 1) & 15u) << 8
                      : byte(three + 1) >> 4 | byte(three + 2) << 4;
  };
  std::array<std::size_t, kSparseTable> counts{};
  std::size_t i = 0;
  for (std::size_t number = 0; number < grid.chunks(); ++number) {
    const ChunkGrid::Chunk chunk = grid.at(number);
    const std::size_t corner = chunk.row * grid.columns + chunk.column;
    std::size_t next = 0;  // the lowest place that may come
    for (const std::size_t end = i + chunk.kept(k); i < end; ++i) {
      const std::size_t place = place_of(i);
      const std::size_t row = width.quotient(place);
      const std::size_t column = width.remainder(place);
      if (place < next || row >= chunk.height || column >= chunk.width) return std::nullopt;
      next = place + 1;
      const unsigned code = byte(codes + i / 4) >> 2 * (i % 4) & 3u;
      entry(i, corner + row * grid.columns + column, table[code]);
      ++counts[code];
    }
  }
  double square = 0;
  for (std::size_t code = 0; code < kSparseTable; ++code) {
    const auto number = static_cast<double>(table[code]);
    square += static_cast<double>(counts[code]) * number * number;
  }
  return square;
}

}  // namespace

void encode_sparse(std::span<const float> tensor, const ChunkGrid& grid, std::size_t k,
                   std::span<std::byte> out, unsigned threads) {
  check(grid.height * grid.width <= kTopChunk && tensor.size() == grid.rows * grid.columns,
        "encode_sparse: a grid of another tensor");
  const std::size_t entries = grid.kept(k);
  std::vector<std::uint16_t> places(entries);
  std::vector<float> values(entries);
  pick_all(tensor, grid, k, places, values, threads);
  pack_sparse(places, values, out);
}

void pack_sparse(std::span<const std::uint16_t> places, std::span<const float> values,
                 std::span<std::byte> out) {
  const std::size_t entries = places.size();
  check(values.size() == entries && out.size() == sparse_bytes(entries),
        "pack_sparse: the output has another size");
  const ExactFloats scope;
  std::byte* to = out.data() + kTableBytes;
  for (std::size_t i = 0; i < entries; i += 2) {
    const unsigned first = places[i];
    const unsigned second = i + 1 < entries ? places[i + 1] : 0u;
    *to++ = low_byte(first);
    *to++ = low_byte(first >> 8 | (second & 15u) << 4);
    if (i + 1 < entries) *to++ = low_byte(second >> 4);
  }
  const Quantizer quantizer = entries == 0 ? Quantizer{} : quantizer_of(values);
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

std::optional<double> decode_sparse(std::span<const std::byte> in, const ChunkGrid& grid,
                                    std::size_t k, std::int64_t begin,
                                    std::span<std::int64_t> positions, std::span<float> values) {
  check(positions.size() == grid.kept(k) && values.size() == positions.size(),
        "decode_sparse: entries of another tensor");
  return each_entry(in, grid, k, [&](std::size_t i, std::size_t at, float value) {
    positions[i] = begin + static_cast<std::int64_t>(at);
    values[i] = value;
  });
}

std::optional<double> check_sparse(std::span<const std::byte> in, const ChunkGrid& grid,
                                   std::size_t k) {
  return each_entry(in, grid, k, [](std::size_t, std::size_t, float) {});
}

void add_sparse(std::span<const std::byte> in, const ChunkGrid& grid, std::size_t k, float factor,
                std::span<float> tensor) {
  check(tensor.size() == grid.rows * grid.columns, "add_sparse: a grid of another tensor");
  const ExactFloats scope;
  // Nearly every entry misses the caches. It waits in this ring while its number is fetched.
  struct Waiting {
    float* to;
    float value;
  };
  float nowhere = 0;
  std::array<Waiting, 32> ring;
  ring.fill({&nowhere, 0});
  (void)each_entry(in, grid, k, [&](std::size_t i, std::size_t at, float value) {
    Waiting& oldest = ring[i % ring.size()];
    *oldest.to += oldest.value;
    oldest = {&tensor[at], factor * value};
    __builtin_prefetch(oldest.to, 1);
  });
  for (const Waiting& one : ring) *one.to += one.value;
}

}  // namespace atoll_core
