// CRC-32C (Castagnoli), hardware-accelerated where available. Thread-safe.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

namespace atoll_core {

// Returns the CRC of `bytes`, continuing from the CRC of the preceding bytes (0 at the start).
[[nodiscard]] std::uint32_t crc32c(std::span<const std::byte> bytes, std::uint32_t previous = 0);

// Computes the same without special instructions; tests compare the two.
[[nodiscard]] std::uint32_t crc32c_portable(std::span<const std::byte> bytes,
                                            std::uint32_t previous = 0);

}  // namespace atoll_core
