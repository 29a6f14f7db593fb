// The sparse encoding of one tensor (SparseLoCo, arXiv 2508.15706): each chunk's largest values,
// quantized to two bits. Any thread.
//
//   table: 4 * fp32 | indices: 12 bits each | codes: 2 bits each
//
// Two indices i0, i1 take three bytes: i0 & 255, i0 >> 8 | (i1 & 15) << 4, i1 >> 4. An unpaired
// last index takes two. Four codes share a byte, starting from the lowest bits.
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

// Encodes the k largest of every kTopChunk elements of a finite tensor. `out` must have
// sparse_bytes(grid.kept(k)) bytes. The kept values v are quantized as
//   code = clamp(round_to_even((v - mean(v)) / s + 2), 0, 3),
// where s is 1.5 sample standard deviations of v, or 1 if that is 0. The table holds the mean of
// each code's values.
void encode_sparse(std::span<const float> tensor, const ChunkGrid& grid, std::size_t k,
                   std::span<std::byte> out, unsigned threads);

// Quantizes and packs entries that are already selected, exactly as encode_sparse() does.
void pack_sparse(std::span<const std::uint16_t> indices, std::span<const float> values,
                 std::span<std::byte> out);

// Returns the sum of the squared values, or nullopt for malformed input: a non-finite table, or
// indices that are out of order or out of range.
[[nodiscard]] std::optional<double> check_sparse(std::span<const std::byte> in,
                                                 const ChunkGrid& grid, std::size_t k);

// tensor = tensor + factor * entries. Stops at the first entry that check_sparse() would reject.
void add_sparse(std::span<const std::byte> in, const ChunkGrid& grid, std::size_t k, float factor,
                std::span<float> tensor);

}  // namespace atoll_core
