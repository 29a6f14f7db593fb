// The constants of XXH3 (specification 0.8), shared by digest.cpp and tile_loops.h. They have
// internal linkage for the reason given in codec/format.h.
#pragma once

#include <bit>
#include <cstddef>
#include <cstdint>

namespace atoll_core::kernels {
namespace {

static_assert(std::endian::native == std::endian::little, "words are read as they lie in memory");

constexpr std::size_t kStripeBytes = 64;
constexpr std::size_t kStripes = 16;  // stripes in a block
constexpr std::size_t kBlockBytes = kStripeBytes * kStripes;

constexpr std::uint32_t kPrime32 = 0x9e37'79b1u;

constexpr std::size_t kSecretBytes = 192;
constexpr std::size_t kScrambleSecret = kSecretBytes - kStripeBytes;
// clang-format off
constexpr std::uint64_t kSecretWords[kSecretBytes / 8] = {
    0xbe4ba423396cfeb8, 0x1cad21f72c81017c, 0xdb979083e96dd4de, 0x1f67b3b7a4a44072,
    0x78e5c0cc4ee679cb, 0x2172ffcc7dd05a82, 0x8e2443f7744608b8, 0x4c263a81e69035e0,
    0xcb00c391bb52283c, 0xa32e531b8b65d088, 0x4ef90da297486471, 0xd8acdea946ef1938,
    0x3f349ce33f76faa8, 0x1d4f0bc7c7bbdcf9, 0x3159b4cd4be0518a, 0x647378d9c97e9fc8,
    0xc3ebd33483acc5ea, 0xeb6313faffa081c5, 0x49daf0b751dd0d17, 0x9e68d429265516d3,
    0xfca1477d58be162b, 0xce31d07ad1b8f88f, 0x280416958f3acb45, 0x7e404bbbcafbd7af,
};
// clang-format on
const std::byte* const kSecret = reinterpret_cast<const std::byte*>(kSecretWords);

inline std::uint64_t load_word(const std::byte* at) {
  std::uint64_t value;
  __builtin_memcpy(&value, at, sizeof value);
  return value;
}

}  // namespace
}  // namespace atoll_core::kernels
