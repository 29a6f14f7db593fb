#include "atoll/kernels/digest.h"

#include <algorithm>

#include "atoll/kernels/digest_words.h"
#include "atoll/kernels/tiles.h"

namespace atoll_core {

namespace kernels {
namespace {

constexpr std::uint64_t kFirst = 0x9e37'79b1'85eb'ca87;
constexpr std::uint64_t kSecond = 0xc2b2'ae3d'27d4'eb4f;
constexpr std::uint64_t kThird = 0x1656'67b1'9e37'79f9;
constexpr std::uint64_t kFourth = 0x85eb'ca77'c2b2'ae63;
constexpr std::uint64_t kFifth = 0x27d4'eb2f'1656'67c5;
constexpr std::uint64_t kAvalanche = 0x1656'6791'9e37'79f9;

constexpr std::array<std::uint64_t, 8> kStart{0xc2b2'ae3d, kFirst, kSecond, kThird,
                                              kFourth,     0x85eb'ca77, kFifth, kPrime32};

constexpr std::size_t kLastStripeSecret = kSecretBytes - kStripeBytes - 7;
constexpr std::size_t kLowSecret = 11;
constexpr std::size_t kHighSecret = kSecretBytes - kStripeBytes - 11;

void add_stripe(std::array<std::uint64_t, 8>& sums, const std::byte* data, const std::byte* secret) {
  for (std::size_t i = 0; i < sums.size(); ++i) {
    const std::uint64_t value = word(data + 8 * i);
    const std::uint64_t keyed = value ^ word(secret + 8 * i);
    sums[i ^ 1] += value;
    sums[i] += (keyed & 0xffff'ffffu) * (keyed >> 32);
  }
}

__extension__ using Wide = unsigned __int128;

std::uint64_t merged(const std::array<std::uint64_t, 8>& sums, const std::byte* secret,
                     std::uint64_t start) {
  std::uint64_t total = start;
  for (std::size_t i = 0; i < sums.size(); i += 2) {
    const Wide product = static_cast<Wide>(sums[i] ^ word(secret + 8 * i)) *
                         (sums[i + 1] ^ word(secret + 8 * i + 8));
    total += static_cast<std::uint64_t>(product) ^ static_cast<std::uint64_t>(product >> 64);
  }
  total = (total ^ total >> 37) * kAvalanche;
  return total ^ total >> 32;
}

}  // namespace

ChunkDigest::ChunkDigest(std::size_t length)
    : sums_(kStart), length_(length), left_(length < 1 ? 0 : (length - 1) / kBlockBytes) {}

void ChunkDigest::pass(const std::byte* data, std::size_t length, const void* soon) {
  const std::size_t blocks = std::min(left_, length / kBlockBytes);
  if (blocks == 0) return;
  tiles().mix(sums_.data(), data, blocks, soon);
  left_ -= blocks;
}

Digest ChunkDigest::finish(const std::byte* chunk) const {
  if (length_ < kShortestDigest) return {};
  std::array<std::uint64_t, 8> sums = sums_;
  const std::size_t done = (length_ - 1) / kBlockBytes * kBlockBytes;
  const std::size_t stripes = (length_ - 1 - done) / kStripeBytes;
  for (std::size_t i = 0; i < stripes; ++i) {
    add_stripe(sums, chunk + done + i * kStripeBytes, kSecret + 8 * i);
  }
  add_stripe(sums, chunk + length_ - kStripeBytes, kSecret + kLastStripeSecret);
  const std::uint64_t length = length_;
  const std::uint64_t low = merged(sums, kSecret + kLowSecret, length * kFirst);
  const std::uint64_t high = merged(sums, kSecret + kHighSecret, ~(length * kSecond));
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
  digest.pass(chunk.data(), chunk.size(), chunk.data() + ahead);
  return digest.finish(chunk.data());
}

}  // namespace atoll_core
