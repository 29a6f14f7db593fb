// The parts of a pass over a long vector: threads take chunks, and work through them tile by tile.
#pragma once

#include <algorithm>
#include <array>
#include <cstddef>
#include <cstring>

#include "atoll/base/exact_floats.h"
#include "atoll/base/parallel.h"
#include "atoll/kernels/digest.h"
#include "atoll/kernels/tiles.h"

namespace atoll_core::kernels {

inline constexpr std::size_t kChunk = kDigestChunk / sizeof(float);  // elements; a thread does whole ones
// Results shorter than this stay in the caches, where the next pass finds them.
inline constexpr std::size_t kLong = std::size_t{1} << 21;

using Tile = std::array<float, kTile>;

// Calls chunk(number, first element, elements) for all of a vector.
template <class Chunk>
void by_chunks(std::size_t elements, unsigned threads, const Chunk& chunk) {
  in_pieces((elements + kChunk - 1) / kChunk, threads, [&](std::size_t number) {
    const ExactFloats scope;
    const std::size_t begin = number * kChunk;
    chunk(number, begin, std::min(kChunk, elements - begin));
  });
}

// Writes tiles to a vector: past the caches if it is long, unless it has just been read.
class Writer {
 public:
  Writer(std::size_t elements, const float* to, const float* read)
      : past_(elements >= kLong && to != read) {}
  void write(float* to, const float* tile, std::size_t count) const {
    if (past_) {
      kernels::tiles().store(to, tile, count);
    } else {
      std::memcpy(to, tile, count * sizeof(float));
    }
  }
  void flush() const {
    if (past_) kernels::tiles().flush();
  }

 private:
  bool past_;
};

}  // namespace atoll_core::kernels
