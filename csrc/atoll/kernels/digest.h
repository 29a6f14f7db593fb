// Digests of chunks of memory (XXH3, 128 bits), taken while the chunk passes through a kernel. Any
// thread.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace atoll_core {

// A digest is stored big-endian: the upper half first, and each half's highest byte first.
using Digest = std::array<std::byte, 16>;

// Bytes of a chunk; the last one of a vector may be shorter.
inline constexpr std::size_t kDigestChunk = std::size_t{1} << 20;
// XXH3 hashes shorter inputs by other rules. Their digests are zeros here, and the caller computes
// them.
inline constexpr std::size_t kShortestDigest = 241;

namespace kernels {

class ChunkDigest {
 public:
  explicit ChunkDigest(std::size_t length);
  // The next bytes of the chunk, wherever they lie. All but the last ones are a multiple of 1 KiB.
  // `soon` is memory that the caller reads next.
  void pass(const std::byte* data, std::size_t length, const void* soon);
  // All bytes have passed, and lie in the chunk's memory by now.
  [[nodiscard]] Digest finish(const std::byte* chunk) const;

 private:
  std::array<std::uint64_t, 8> sums_;
  std::size_t length_;
  std::size_t left_;  // whole blocks that have not passed; the chunk's last bytes are none
};

}  // namespace kernels

[[nodiscard]] Digest digest_of_chunk(std::span<const std::byte> chunk);

}  // namespace atoll_core
