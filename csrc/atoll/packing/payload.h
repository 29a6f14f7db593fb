// Compresses a payload of any dtype without loss. Pure; any thread.
//
// Trained weights have similar exponents and noisy mantissas, and a codec's codes are unevenly
// distributed. So the payload is split into byte planes (kernels/planes.h), and each plane that
// benefits is Huffman-coded (prefix_code.h). Such data has no repetitions worth searching for.
//
//   offset  size
//   0       4    size of the original payload
//   4       1    width of a number in bytes: 1, 2 or 4
//   5       1    bit p is set if plane p is coded
//   6       2    0
//   8            each plane, lowest first: its raw bytes, or a 4-byte size and its coded bytes
//                then the trailing bytes, if the payload's size is not a multiple of the width
#pragma once

#include <cstddef>
#include <memory>
#include <span>

#include "atoll/base/result.h"

namespace atoll_core {

// Smaller payloads cannot amortize the code tables.
inline constexpr std::size_t kMinPackedBytes = 8u << 10;

// The result of pack(). It is not a vector, because zeroing new pages would take as long as
// packing.
struct Packed {
  std::shared_ptr<const std::byte[]> memory;
  std::span<const std::byte> bytes;  // points into `memory`; empty if the payload was not packed
};

// Packs the payload if that saves more than the fraction `min_saving`. A sample of a few KiB
// usually decides.
Packed pack(std::span<const std::byte> payload, double min_saving);

// Returns the original payload's size, or Code::protocol if the header is malformed.
Result<std::size_t> unpacked_size(std::span<const std::byte> packed);

// Restores `payload`, which must have unpacked_size() bytes. Returns Code::protocol for malformed
// input.
Status unpack(std::span<const std::byte> packed, std::span<std::byte> payload);

}  // namespace atoll_core
