// Tuning constants of shared-memory links; docs/evidence/measurements.md lists the measurements
// behind the main ones. Except for kAlignment, they are not part of the format and may differ
// between peers.
#pragma once

#include <cstddef>

namespace atoll_core::shm {

// The size of the ring in each direction. Halving it doubles the wake-ups. Doubling it saves few,
// and overflows the CPU caches when a host has several links.
inline constexpr std::size_t kRingBytes = 2u << 20;
// The alignment of frames and payloads, which suffices for any element type.
inline constexpr std::size_t kAlignment = 16;
// Bytes copied in one step.
inline constexpr std::size_t kSliceBytes = 64u << 10;
// A writer with more data than this waits until this much space is free.
inline constexpr std::size_t kMinWriteBytes = 4u << 10;
// The writer publishes after this many bytes, about one chunk, or when nothing follows. Publishing
// sooner would wake the reader for an incomplete payload.
inline constexpr std::size_t kPublishBytes = 256u << 10;
// The reader releases space after this many bytes, or when nothing follows.
inline constexpr std::size_t kReleaseBytes = 128u << 10;
// A reader that waits for the rest of a payload sleeps until this much of it is there.
inline constexpr std::size_t kWakeBytes = 256u << 10;
// Bytes read and written in one turn, before other connections get theirs.
inline constexpr std::size_t kReceiveBudget = 2u << 20;
inline constexpr std::size_t kSendBudget = 2u << 20;

}  // namespace atoll_core::shm
