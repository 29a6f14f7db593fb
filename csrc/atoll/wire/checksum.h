// Frame checksums (docs/internals/wire.md). A 32-bit checksum covers header and payload. The header
// also has its own 16-bit checksum, because it decides where the payload is written before the
// payload can be verified. Handshakes always carry checksums; other frames do if either side asks.
// Thread-safe.
#pragma once

#include <cstdint>
#include <span>

#include "atoll/wire/frame.h"

namespace atoll_core {

// Writes both checksums into the header.
void seal(HeaderBytes& header, std::span<const std::byte> payload);

// A header without its checksums, and the checksum that its payload must match.
struct Sealed {
  HeaderBytes header{};
  std::uint32_t expected = 0;
  std::uint32_t header_crc = 0;  // the CRC of the header alone
  [[nodiscard]] bool matches(std::span<const std::byte> payload) const;
};

// Strips the checksums from a header into `sealed`. Returns whether the header's own one matches.
[[nodiscard]] bool unseal(std::span<const std::byte, kHeaderBytes> bytes, Sealed& sealed);

}  // namespace atoll_core
