#include "atoll/kernels/digest.h"

#include <algorithm>

#include "atoll/kernels/tiles.h"
#include "atoll/kernels/xxh3_constants.h"

namespace atoll_core {

namespace kernels {
namespace {

constexpr std::uint64_t kPrime1 = 0x9e37'79b1'85eb'ca87;
constexpr std::uint64_t kPrime2 = 0xc2b2'ae3d'27d4'eb4f;
constexpr std::uint64_t kPrime3 = 0x1656'67b1'9e37'79f9;
constexpr std::uint64_t kPrime4 = 0x85eb'ca77'c2b2'ae63;
constexpr std::uint64_t kPrime5 = 0x27d4'eb2f'1656'67c5;
constexpr std::uint64_t kAvalanche = 0x1656'6791'9e37'79f9;

constexpr std::array<std::uint64_t, 8> kInitialSums{0xc2b2'ae3d, kPrime1,     kPrime2, kPrime3,
                                                    kPrime4,     0x85eb'ca77, kPrime5, kPrime32};

constexpr std::size_t kLastStripeSecret = kSecretBytes - kStripeBytes - 7;
constexpr std::size_t kLowSecret = 11;
constexpr std::size_t kHighSecret = kSecretBytes - kStripeBytes - 11;

void add_stripe(std::array<std::uint64_t, 8>& sums, const std::byte* data,
                const std::byte* secret) {
  for (std::size_t i = 0; i < sums.size(); ++i) {
    const std::uint64_t value = load_word(data + 8 * i);
    const std::uint64_t keyed = value ^ load_word(secret + 8 * i);
    sums[i ^ 1] += value;
    sums[i] += (keyed & 0xffff'ffffu) * (keyed >> 32);
  }
}

__extension__ using Wide = unsigned __int128;

std::uint64_t merge_sums(const std::array<std::uint64_t, 8>& sums, const std::byte* secret,
                         std::uint64_t start) {
  std::uint64_t total = start;
  for (std::size_t i = 0; i < sums.size(); i += 2) {
    const Wide product = static_cast<Wide>(sums[i] ^ load_word(secret + 8 * i)) *
                         (sums[i + 1] ^ load_word(secret + 8 * i + 8));
    total += static_cast<std::uint64_t>(product) ^ static_cast<std::uint64_t>(product >> 64);
  }
  total = (total ^ total >> 37) * kAvalanche;
  return total ^ total >> 32;
}

}  // namespace

ChunkDigest::ChunkDigest(std::size_t length)
    : sums_(kInitialSums),
      length_(length),
      blocks_left_(length < 1 ? 0 : (length - 1) / kBlockBytes) {}

void ChunkDigest::update(const std::byte* data, std::size_t length, const void* prefetch) {
  const std::size_t blocks = std::min(blocks_left_, length / kBlockBytes);
  if (blocks == 0) return;
  tiles().hash_blocks(sums_.data(), data, blocks, prefetch);
  blocks_left_ -= blocks;
}

Digest ChunkDigest::finish(const std::byte* chunk) const {
  if (length_ < kMinDigestBytes) return {};
  std::array<std::uint64_t, 8> sums = sums_;
  const std::size_t done = (length_ - 1) / kBlockBytes * kBlockBytes;
  const std::size_t stripes = (length_ - 1 - done) / kStripeBytes;
  for (std::size_t i = 0; i < stripes; ++i) {
    add_stripe(sums, chunk + done + i * kStripeBytes, kSecret + 8 * i);
  }
  add_stripe(sums, chunk + length_ - kStripeBytes, kSecret + kLastStripeSecret);
  const std::uint64_t length = length_;
  const std::uint64_t low = merge_sums(sums, kSecret + kLowSecret, length * kPrime1);
  const std::uint64_t high = merge_sums(sums, kSecret + kHighSecret, ~(length * kPrime2));
  Digest digest;
  for (std::size_t i = 0; i < 8; ++i) {
    digest[i] = static_cast<std::byte>(high >> (56 - 8 * i));
    digest[8 + i] = static_cast<std::byte>(low >> (56 - 8 * i));
  }
  return digest;
}

}  // namespace kernels

Digest digest_of_chunk(std::span<const std::byte> chunk) {
  kernels::ChunkDigest digest(chunk.size());
  const std::size_t ahead = std::min(chunk.size(), kernels::kTile * sizeof(float));
  digest.update(chunk.data(), chunk.size(), chunk.data() + ahead);
  return digest.finish(chunk.data());
}

}  // namespace atoll_core
