// Detects immediately that another process on this host has died.
//
// A dying process frees its memory before it closes its sockets. That takes 0.1 s or more per
// gigabyte, during which it merely looks slow. But the kernel wakes the waiters of a dying thread's
// robust futexes before it frees any memory. So each side of a shared-memory link holds one such
// futex on its reactor thread, and waits on the other side's.
//
// This is only an optimization. If the kernel lacks support (before Linux 5.16, some sandboxes) or
// another process dies at the same moment, the closing socket still reveals the loss.
#pragma once

#include <linux/futex.h>

#include <atomic>
#include <cstddef>
#include <cstdint>
#include <functional>
#include <memory>
#include <mutex>
#include <thread>
#include <vector>

namespace atoll_core {

// A futex in shared memory. `node` links the kernel's robust list, and is valid only in the owner's
// address space.
struct RobustFutex {
  robust_list node;
  std::atomic<std::uint32_t> word;  // 0 if not held, otherwise as described in futex(2)
  std::uint32_t reserved;
};
static_assert(sizeof(RobustFutex) == 16 && offsetof(RobustFutex, word) == 8,
              "the layout is shared");

// The robust futexes that one thread holds until it releases them or exits. Only that thread may
// use this object, and it must not use the C library's robust mutexes meanwhile.
class HeldFutexes {
 public:
  HeldFutexes() = default;
  ~HeldFutexes();
  HeldFutexes(const HeldFutexes&) = delete;
  HeldFutexes& operator=(const HeldFutexes&) = delete;

  void hold(RobustFutex& futex);

  // Call this before the futex is unmapped. Does nothing if it is not held.
  void release(RobustFutex& futex);

 private:
  void rebuild_list();

  std::vector<RobustFutex*> held_;  // authoritative, since other processes can write the nodes
  robust_list_head head_{};
  robust_list_head* saved_head_ = nullptr;  // the C library's list, restored on destruction
};

// A thread that waits on other processes' futexes. Thread-safe, except for construction and
// destruction.
class DeathWatch {
 public:
  // Called on the watch's own thread, at most once for each ticket; it must be quick.
  using Died = std::function<void(std::uint64_t ticket)>;

  // Returns null if the kernel lacks futex_waitv or the thread cannot be started.
  static std::unique_ptr<DeathWatch> create(Died died);
  ~DeathWatch();
  DeathWatch(const DeathWatch&) = delete;
  DeathWatch& operator=(const DeathWatch&) = delete;

  // Starts watching and returns a ticket, or 0 if too many futexes are watched already.
  std::uint64_t watch(const RobustFutex& futex);

  // Call this before the futex is unmapped. Ignores 0 and unknown tickets.
  void forget(std::uint64_t ticket);

 private:
  struct Watched {
    std::uint64_t ticket = 0;
    const RobustFutex* futex = nullptr;
  };

  explicit DeathWatch(Died died);
  void run();
  void notify_changed();

  Died died_;
  std::mutex mutex_;
  std::vector<Watched> watched_;
  std::uint64_t last_ticket_ = 0;
  bool stopping_ = false;
  std::atomic<std::uint32_t> changes_{0};
  std::thread thread_;
};

}  // namespace atoll_core
