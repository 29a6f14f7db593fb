// An RAII wrapper of a file descriptor. Not thread-safe.
//
// A forked child closes all of these descriptors immediately (owned_fds.cpp). A socket stays open
// until its last descriptor is closed, so a child such as a DataLoader worker would otherwise hide
// its parent's death from the peers.
#pragma once

#include <unistd.h>

#include <utility>

namespace atoll_core {

// Add a descriptor to, or remove it from, the set that forked children close. Thread-safe and
// lock-free.
void track_fd(int fd);
void untrack_fd(int fd);

class Fd {
 public:
  Fd() = default;
  explicit Fd(int fd) : fd_(fd) {
    if (fd_ >= 0) {
      track_fd(fd_);
    }
  }
  ~Fd() { reset(); }
  Fd(Fd&& other) noexcept : fd_(std::exchange(other.fd_, -1)) {}
  Fd& operator=(Fd&& other) noexcept {
    if (this != &other) {
      reset();
      fd_ = std::exchange(other.fd_, -1);
    }
    return *this;
  }
  Fd(const Fd&) = delete;
  Fd& operator=(const Fd&) = delete;

  [[nodiscard]] int get() const { return fd_; }
  [[nodiscard]] bool valid() const { return fd_ >= 0; }
  void reset() {
    if (fd_ >= 0) {
      untrack_fd(fd_);                  // before the close, after which the number may be reused
      ::close(std::exchange(fd_, -1));  // no retry: Linux frees the number even on EINTR
    }
  }

 private:
  int fd_ = -1;
};

}  // namespace atoll_core
