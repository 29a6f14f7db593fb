// Every bound of the data plane, in one place. docs/wire.md has the ones that users meet.
#pragma once

#include <cstddef>
#include <cstdint>

#include "atoll/base/time.h"

namespace atoll_core::limits {

inline constexpr std::size_t kMaxPayload = 4u << 20;
// A member that has not reached an op buffers at most this much of it from each peer.
inline constexpr std::size_t kEagerBytes = 512u << 10;
inline constexpr std::size_t kMaxEarlyBytesPerPeer = 64u << 20;
inline constexpr std::size_t kMaxEarlyFramesPerPeer = 16'384;
inline constexpr std::uint32_t kMaxConnectionsPerLink = 16;
// Two connections cover for each other when one is lost, and use a lossy path better than one.
inline constexpr std::uint32_t kUsualConnections = 2;
inline constexpr std::size_t kMaxPendingHandshakes = 64;
// A TLS connection renews its sending key after this many records (at most 16 GiB). AES-GCM allows
// 2^24.5 (RFC 8446, section 5.5), and OpenSSL does not count them.
inline constexpr std::uint64_t kTlsRecordsPerKey = 1u << 20;
// Addresses under which one peer is tried.
inline constexpr std::size_t kMaxRoutes = 16;
inline constexpr Nanos kHandshakeTimeout = 5 * kSecond;
// Refused connections are reported at most once in this interval, because they may be frequent.
inline constexpr Nanos kRefusedEvery = 10 * kSecond;
// Limits of a relay: pairs of connections in total and between two peers; calls that wait for the
// other peer; bytes read from one end and not yet sent to the other.
inline constexpr std::size_t kMaxCarried = 128;
inline constexpr std::size_t kMaxCarriedPerPair = 2 * kMaxConnectionsPerLink;
inline constexpr std::size_t kMaxCallsWaiting = 64;
inline constexpr std::size_t kCarriedBytes = 256u << 10;
// Calls of relays that an engine answers at a time.
inline constexpr std::size_t kMaxAnswers = 64;
// Shared state asked of one holder, and the longest part of a buffer that one request may name.
inline constexpr std::size_t kMaxStateRequestsPerPeer = 64;
inline constexpr std::uint64_t kMaxStateRequestBytes = std::uint64_t{1} << 30;
// Gathers of an island that this process has not come to, or that wait for others.
inline constexpr std::size_t kMaxGathers = 4'096;
// Measuring a link: one burst of filler, and how often a peer may ask to be answered.
inline constexpr std::size_t kMaxProbePayload = 64u << 10;
inline constexpr std::uint64_t kMaxProbeBytes = 64u << 20;
inline constexpr Nanos kMaxProbeDuration = 500 * kMillisecond;
inline constexpr std::uint32_t kMaxProbesPerSecond = 64;
inline constexpr std::uint32_t kMaxChannels = 4'096;
// The longest memo that a member can attach to an op. It is sent to every member with START.
inline constexpr std::size_t kMaxMemoBytes = 64u << 10;
inline constexpr std::uint32_t kMaxMembers = 4'096;
inline constexpr std::uint64_t kMaxVectorBytes = std::uint64_t{1} << 40;
// The default chunk is half of a member's part, clamped to this range: the vector is pipelined, and
// headers and system calls cost little. An encoded chunk is smaller on the wire, so more of the
// vector goes into one.
inline constexpr std::uint32_t kLeastChunkBytes = 64u << 10;
inline constexpr std::uint32_t kMostChunkBytes = 512u << 10;
inline constexpr std::uint32_t kMostCodedChunkBytes = 1u << 20;

}  // namespace atoll_core::limits
