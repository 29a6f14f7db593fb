// XXH3-128 digests of memory chunks, computed incrementally while a kernel processes the chunk. Any
// thread.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace atoll_core {

// A 128-bit digest in big-endian byte order.
using Digest = std::array<std::byte, 16>;

// Bytes per chunk. A vector's last chunk may be shorter.
inline constexpr std::size_t kDigestChunk = std::size_t{1} << 20;
// XXH3 uses different algorithms for shorter inputs. They get an all-zero digest here, and the
// caller must hash them itself.
inline constexpr std::size_t kMinDigestBytes = 241;

namespace kernels {

class ChunkDigest {
 public:
  explicit ChunkDigest(std::size_t length);

  // Hashes the chunk's next bytes, which may be a temporary copy. `length` must be a multiple of 1
  // KiB except in the last call. `prefetch` is the memory that the caller reads next.
  void update(const std::byte* data, std::size_t length, const void* prefetch);

  // Returns the digest. All bytes must have been passed to update(), and be stored at `chunk`.
  [[nodiscard]] Digest finish(const std::byte* chunk) const;

 private:
  std::array<std::uint64_t, 8> sums_;
  std::size_t length_;
  std::size_t blocks_left_;  // excludes the final block, which finish() hashes
};

}  // namespace kernels

[[nodiscard]] Digest digest_of_chunk(std::span<const std::byte> chunk);

}  // namespace atoll_core
