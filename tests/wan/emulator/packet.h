// Parses and slices the packets of a TUN device with a virtio header. Each is an IPv4 packet that
// may contain many segments of one TCP stream (GSO). Pure; any thread.
#pragma once

#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

namespace wan {

// The size of virtio_net_hdr, which describes the pending segmentation.
inline constexpr std::size_t kVirtioBytes = 10;
// The largest packet that a device delivers.
inline constexpr std::size_t kMaxPacketBytes = kVirtioBytes + 65'535;

struct PacketView {
  std::uint32_t from = 0;  // addresses, in host order
  std::uint32_t to = 0;
  std::uint32_t header_bytes = 0;  // IP and TCP headers of each segment
  std::uint32_t payload_bytes = 0;
  std::uint32_t segment_payload = 0;  // payload of each full segment

  [[nodiscard]] std::uint32_t segments() const {
    return segment_payload == 0 ? 1 : (payload_bytes + segment_payload - 1) / segment_payload;
  }
  [[nodiscard]] std::uint32_t segment_bytes() const { return header_bytes + segment_payload; }
  [[nodiscard]] std::uint32_t last_bytes() const {
    return header_bytes + payload_bytes - (segments() - 1) * segment_payload;
  }
};

// Returns nullopt for packets that the emulator does not forward, such as IPv6 or truncated ones.
[[nodiscard]] std::optional<PacketView> parse_packet(std::span<const std::byte> packet);
// Returns segments [first, first + count) as one packet. The TCP checksum stays partial, which the
// receiving kernel accepts for packets that were never on a wire.
[[nodiscard]] std::vector<std::byte> slice(std::span<const std::byte> packet,
                                           const PacketView& view, std::uint32_t first,
                                           std::uint32_t count);

}  // namespace wan
