// Builds length-limited canonical Huffman codes for byte values. Pure; any thread.
#pragma once

#include <array>
#include <cstdint>

#include "atoll/base/result.h"

namespace atoll_core {

using ByteCounts = std::array<std::uint32_t, 256>;
using CodeLengths = std::array<std::uint8_t, 256>;

// This length marks the only byte value that occurs.
inline constexpr std::uint8_t kSoleSymbol = 15;

// Returns Huffman code lengths of at most `max_bits`, which must be at least 8. Byte values that do
// not occur get length 0.
CodeLengths code_lengths(const ByteCounts& counts, unsigned max_bits);

// Returns the canonical codes for these lengths. Bits 0..15 of an entry hold the code, to be
// written lowest bit first, and the upper bits its length. Returns Code::protocol unless the
// lengths form a complete prefix code of at most `max_bits`.
Result<std::array<std::uint32_t, 256>> canonical_codes(const CodeLengths& lengths,
                                                       unsigned max_bits);

}  // namespace atoll_core
