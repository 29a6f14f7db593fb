// Groups the bytes of numbers by their position in the number, which makes them compress better.
// Pure functions, for any thread.
#pragma once

#include <cstddef>
#include <span>

namespace atoll_core {

// Writes the lowest byte of every number, then the second lowest, and so on. `width` is a number's
// size: 2, 4 or 8 bytes. Both spans must have the same length, a multiple of `width`.
void split_planes(std::span<const std::byte> numbers, std::size_t width,
                  std::span<std::byte> planes);

// Undoes split_planes().
void join_planes(std::span<const std::byte> planes, std::size_t width,
                 std::span<std::byte> numbers);

}  // namespace atoll_core
