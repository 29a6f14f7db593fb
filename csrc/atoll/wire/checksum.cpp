#include "atoll/wire/checksum.h"

#include <algorithm>

#include "atoll/base/endian.h"
#include "atoll/wire/crc32c.h"

namespace atoll_core {

namespace {

constexpr std::size_t kHeaderCrcOffset = 6;
constexpr std::size_t kFrameCrcOffset = 44;

}  // namespace

void seal(HeaderBytes& header, std::span<const std::byte> payload) {
  store_le(header.data() + kHeaderCrcOffset, std::uint16_t{0});
  store_le(header.data() + kFrameCrcOffset, std::uint32_t{0});
  const std::uint32_t header_crc = crc32c(header);
  store_le(header.data() + kHeaderCrcOffset, static_cast<std::uint16_t>(header_crc & 0xffff));
  store_le(header.data() + kFrameCrcOffset, crc32c(payload, header_crc));
}

bool unseal(std::span<const std::byte, kHeaderBytes> bytes, Sealed& sealed) {
  std::copy(bytes.begin(), bytes.end(), sealed.header.begin());
  const auto stored = load_le<std::uint16_t>(sealed.header.data() + kHeaderCrcOffset);
  sealed.expected = load_le<std::uint32_t>(sealed.header.data() + kFrameCrcOffset);
  store_le(sealed.header.data() + kHeaderCrcOffset, std::uint16_t{0});
  store_le(sealed.header.data() + kFrameCrcOffset, std::uint32_t{0});
  sealed.header_crc = crc32c(sealed.header);
  return stored == static_cast<std::uint16_t>(sealed.header_crc & 0xffff);
}

bool Sealed::matches(std::span<const std::byte> payload) const {
  return crc32c(payload, header_crc) == expected;
}

}  // namespace atoll_core
