#include "atoll/kernels/planes.h"

#include <algorithm>
#include <array>
#include <bit>
#include <cstdint>
#include <cstring>

#include "atoll/base/result.h"

namespace atoll_core {

static_assert(std::endian::native == std::endian::little, "planes are cut out by shifts");

namespace {

// Shifts whole numbers instead of picking bytes, because compilers vectorize the shifts.
template <typename Number>
void split(std::span<const std::byte> numbers, std::span<std::byte> planes) {
  const std::size_t count = numbers.size() / sizeof(Number);
  constexpr std::size_t kBlock = 4096;  // small enough that its planes stay in the cache
  for (std::size_t begin = 0; begin < count; begin += kBlock) {
    const std::size_t length = std::min(kBlock, count - begin);
    std::array<Number, kBlock> block;
    std::memcpy(block.data(), numbers.data() + begin * sizeof(Number), length * sizeof(Number));
    for (std::size_t plane = 0; plane < sizeof(Number); ++plane) {
      std::byte* const out = planes.data() + plane * count + begin;
      const int shift = static_cast<int>(8 * plane);
      for (std::size_t i = 0; i < length; ++i) {
        out[i] = static_cast<std::byte>(static_cast<std::uint8_t>(block[i] >> shift));
      }
    }
  }
}

// Joins two planes at a time, because compilers interleave bytes and then 16-bit words efficiently.
void join_four(std::span<const std::byte> planes, std::span<std::byte> numbers) {
  const std::size_t count = numbers.size() / 4;
  constexpr std::size_t kBlock = 2048;
  std::array<std::uint16_t, kBlock> low;
  std::array<std::uint16_t, kBlock> high;
  std::array<std::uint32_t, kBlock> block;
  for (std::size_t begin = 0; begin < count; begin += kBlock) {
    const std::size_t length = std::min(kBlock, count - begin);
    const auto pair = [&](std::size_t plane, std::array<std::uint16_t, kBlock>& out) {
      const std::byte* const in = planes.data() + plane * count + begin;
      for (std::size_t i = 0; i < length; ++i) {
        out[i] = static_cast<std::uint16_t>(std::to_integer<unsigned>(in[i]) |
                                            std::to_integer<unsigned>(in[count + i]) << 8);
      }
    };
    pair(0, low);
    pair(2, high);
    for (std::size_t i = 0; i < length; ++i) {
      block[i] = low[i] | static_cast<std::uint32_t>(high[i]) << 16;
    }
    std::memcpy(numbers.data() + 4 * begin, block.data(), 4 * length);
  }
}

template <typename Number>
void join(std::span<const std::byte> planes, std::span<std::byte> numbers) {
  const std::size_t count = numbers.size() / sizeof(Number);
  constexpr std::size_t kBlock = 4096;
  for (std::size_t begin = 0; begin < count; begin += kBlock) {
    const std::size_t length = std::min(kBlock, count - begin);
    std::array<Number, kBlock> block{};
    for (std::size_t plane = 0; plane < sizeof(Number); ++plane) {
      const std::byte* const in = planes.data() + plane * count + begin;
      const int shift = static_cast<int>(8 * plane);
      for (std::size_t i = 0; i < length; ++i) {
        const auto byte = static_cast<Number>(std::to_integer<std::uint8_t>(in[i]));
        block[i] = static_cast<Number>(block[i] | static_cast<Number>(byte << shift));
      }
    }
    std::memcpy(numbers.data() + begin * sizeof(Number), block.data(), length * sizeof(Number));
  }
}

void check_planes(std::size_t from, std::size_t to, std::size_t width) {
  check(from == to && (width == 2 || width == 4 || width == 8) && from % width == 0,
        "planes: numbers of 2, 4 or 8 bytes, and as many on both sides");
}

}  // namespace

void split_planes(std::span<const std::byte> numbers, std::size_t width,
                  std::span<std::byte> planes) {
  check_planes(numbers.size(), planes.size(), width);
  if (width == 2) return split<std::uint16_t>(numbers, planes);
  if (width == 4) return split<std::uint32_t>(numbers, planes);
  split<std::uint64_t>(numbers, planes);
}

void join_planes(std::span<const std::byte> planes, std::size_t width,
                 std::span<std::byte> numbers) {
  check_planes(planes.size(), numbers.size(), width);
  if (width == 2) return join<std::uint16_t>(planes, numbers);
  if (width == 4) return join_four(planes, numbers);
  join<std::uint64_t>(planes, numbers);
}

}  // namespace atoll_core
