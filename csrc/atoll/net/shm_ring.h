// A non-blocking single-producer, single-consumer byte ring between two processes.
//
// Each side belongs to one thread. Writes and reads are plain memory accesses, which publish() and
// release() make visible. An idle side calls request_wakeup() to store the position at which it
// wants to be woken. The publish() or release() that reaches this position returns true, and its
// caller must then ring the sleeper's doorbell. The sleeper stores its position and reloads the
// index; the other side stores the index and loads the position. All four accesses are sequentially
// consistent, so no wake-up is lost.
//
// The peer is not trusted. Its indices are checked against the capacity and their previous values,
// and an impossible one is a `protocol` error. Wake-up positions are only compared, so a wrong one
// harms only the side that stored it. A hostile peer can change data while it is read, so copy data
// before validating it.
#pragma once

#include <cstddef>
#include <cstdint>
#include <span>

#include "atoll/base/result.h"
#include "atoll/net/shm_memory.h"

namespace atoll_core {

class RingWriter {
 public:
  explicit RingWriter(const RingView& ring) : ring_(ring) {}

  // Returns the contiguous free space; at least `wanted` bytes if that much is free.
  Result<std::span<std::byte>> space(std::size_t wanted);

  // Appends the first `bytes` of space(). The reader sees them after publish().
  void commit(std::size_t bytes);
  [[nodiscard]] std::size_t unpublished() const {
    return static_cast<std::size_t>(written_ - published_);
  }
  [[nodiscard]] bool publish();

  // Asks to be woken when `bytes` are free. Returns false if they already are.
  Result<bool> request_wakeup(std::size_t bytes);
  [[nodiscard]] std::size_t capacity() const { return ring_.capacity; }

 private:
  Status reload_index();

  RingView ring_;
  std::uint64_t written_ = 0;
  std::uint64_t published_ = 0;
  std::uint64_t tail_ = 0;  // as last seen
};

class RingReader {
 public:
  explicit RingReader(const RingView& ring) : ring_(ring) {}

  // Returns the contiguous readable bytes; at least `wanted` if that many have arrived.
  Result<std::span<const std::byte>> readable(std::size_t wanted);

  // Takes the first bytes of readable(). They stay intact until release().
  void consume(std::size_t bytes);
  [[nodiscard]] std::size_t unreleased() const {
    return static_cast<std::size_t>(read_ - released_);
  }
  [[nodiscard]] bool release();

  // Asks to be woken when `bytes` can be read. Returns false if they already can. Release first,
  // and ask for no more than half the capacity, or both sides may sleep.
  Result<bool> request_wakeup(std::size_t bytes);
  [[nodiscard]] std::size_t capacity() const { return ring_.capacity; }

 private:
  Status reload_index();

  RingView ring_;
  std::uint64_t read_ = 0;
  std::uint64_t released_ = 0;
  std::uint64_t head_ = 0;  // as last seen
};

}  // namespace atoll_core
