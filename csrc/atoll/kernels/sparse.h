// A tensor's share of a sparse payload (SparseLoCo, arXiv 2508.15706): the largest numbers of each
// chunk in two bits. Any thread.
//
//   table 4 * fp32 | places 12 bits each | codes 2 bits each
//
// Two places i0, i1 are three bytes: i0 & 255, i0 >> 8 | (i1 & 15) << 4, i1 >> 4; an odd last one is
// two. Four codes are a byte, the first in the lowest bits.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>

#include "atoll/kernels/top_k.h"

namespace atoll_core {

inline constexpr std::size_t kSparseTable = 4;

[[nodiscard]] constexpr std::size_t sparse_bytes(std::size_t entries) {
  return kSparseTable * sizeof(float) + (entries * 3 + 1) / 2 + (entries + 3) / 4;
}

// Encodes the k largest of every kTopChunk elements of a finite tensor. `out` has
// sparse_bytes(grid.kept(k)) bytes. With v the numbers that are kept: shift = mean(v), s = 1.5 * their
// deviation (n - 1; 1 where it is 0), code = nearest even of (v - shift) / s + 2 in [0, 3]; the table
// holds the mean of each code's numbers.
void encode_sparse(std::span<const float> tensor, const ChunkGrid& grid, std::size_t k,
                   std::span<std::byte> out, unsigned threads);

// Does the second half of that, for entries that were picked elsewhere.
void pack_sparse(std::span<const std::uint16_t> places, std::span<const float> values,
                 std::span<std::byte> out);

// Decodes each entry's position (`begin` + its index in the tensor) and value. Returns the sum of
// the numbers' squares; nothing for bytes that no encoder has written: a table that is not finite,
// places that do not ascend or are not there.
[[nodiscard]] std::optional<double> decode_sparse(std::span<const std::byte> in,
                                                  const ChunkGrid& grid, std::size_t k,
                                                  std::int64_t begin,
                                                  std::span<std::int64_t> positions,
                                                  std::span<float> values);

// Returns the same, and writes nothing.
[[nodiscard]] std::optional<double> check_sparse(std::span<const std::byte> in,
                                                 const ChunkGrid& grid, std::size_t k);

// tensor = tensor + factor * entries. It stops at the first entry that check_sparse would refuse.
void add_sparse(std::span<const std::byte> in, const ChunkGrid& grid, std::size_t k, float factor,
                std::span<float> tensor);

}  // namespace atoll_core
