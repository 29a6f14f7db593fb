#include "atoll/net/death_watch.h"

#include <pthread.h>
#include <sys/syscall.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <climits>
#include <system_error>
#include <utility>

#include "atoll/base/result.h"

namespace atoll_core {

namespace {

// futex_waitv(2) came with Linux 5.16, and some C libraries do not declare it.
#ifndef SYS_futex_waitv
#define SYS_futex_waitv 449
#endif
struct Waiter {
  std::uint64_t value = 0;
  std::uint64_t address = 0;
  std::uint32_t flags = 0;
  std::uint32_t reserved = 0;
};
constexpr std::uint32_t kWord32 = 2;
constexpr std::uint32_t kPrivate = 128;
constexpr std::size_t kMaxWaiters = 128;

Waiter waiter_for(const std::atomic<std::uint32_t>& word, std::uint32_t value,
                  std::uint32_t scope) {
  return {value, reinterpret_cast<std::uintptr_t>(&word), kWord32 | scope, 0};
}

long wait_for(const Waiter* waiters, std::size_t count) {
  return ::syscall(SYS_futex_waitv, waiters, count, 0, nullptr, 0);
}

void wake(const std::atomic<std::uint32_t>& word, int operation) {
  ::syscall(SYS_futex, reinterpret_cast<const std::uint32_t*>(&word), operation, INT_MAX, nullptr,
            nullptr, 0);
}

bool has_futex_waitv() {
  // The expected value does not match, so a supported call fails immediately with EAGAIN.
  const std::atomic<std::uint32_t> word{1};
  const Waiter waiter = waiter_for(word, 0, kPrivate);
  return wait_for(&waiter, 1) < 0 && errno == EAGAIN;
}

}  // namespace

// ---- HeldFutexes --------------------------------------------------------------------------------

HeldFutexes::~HeldFutexes() {
  while (!held_.empty()) {
    release(*held_.back());
  }
  if (saved_head_ != nullptr) {
    ::syscall(SYS_set_robust_list, saved_head_, sizeof *saved_head_);
  }
}

void HeldFutexes::hold(RobustFutex& futex) {
  if (saved_head_ == nullptr) {
    std::size_t length = 0;
    head_.futex_offset = offsetof(RobustFutex, word);
    head_.list.next = &head_.list;
    if (::syscall(SYS_get_robust_list, 0, &saved_head_, &length) != 0 ||
        ::syscall(SYS_set_robust_list, &head_, sizeof head_) != 0) {
      saved_head_ = nullptr;
      return;
    }
  }

  // The waiters bit is set from the start, so that the kernel always wakes the watcher.
  futex.word.store(static_cast<std::uint32_t>(::gettid()) | FUTEX_WAITERS);
  held_.push_back(&futex);
  rebuild_list();
  wake(futex.word, FUTEX_WAKE);
}

void HeldFutexes::release(RobustFutex& futex) {
  const auto it = std::find(held_.begin(), held_.end(), &futex);
  if (it == held_.end()) {
    return;
  }
  held_.erase(it);
  rebuild_list();
  futex.word.store(0);
  wake(futex.word, FUTEX_WAKE);
}

void HeldFutexes::rebuild_list() {
  robust_list* next = &head_.list;
  for (RobustFutex* entry : held_) {
    entry->node.next = next;
    next = &entry->node;
  }

  // Complete the list before the kernel can see it.
  std::atomic_signal_fence(std::memory_order_seq_cst);
  head_.list.next = next;
}

// ---- DeathWatch ---------------------------------------------------------------------------------

std::unique_ptr<DeathWatch> DeathWatch::create(Died died) {
  if (!has_futex_waitv()) {
    return nullptr;
  }
  try {
    return std::unique_ptr<DeathWatch>(new DeathWatch(std::move(died)));
  } catch (const std::system_error&) {  // out of threads: sockets still detect deaths
    return nullptr;
  }
}

DeathWatch::DeathWatch(Died died) : died_(std::move(died)) {
  thread_ = std::thread([this] { run(); });
}

DeathWatch::~DeathWatch() {
  {
    const std::lock_guard lock(mutex_);
    stopping_ = true;
  }
  notify_changed();
  thread_.join();
}

std::uint64_t DeathWatch::watch(const RobustFutex& futex) {
  std::uint64_t ticket = 0;
  {
    const std::lock_guard lock(mutex_);
    if (watched_.size() + 1 >= kMaxWaiters) {
      return 0;
    }
    ticket = ++last_ticket_;
    watched_.push_back({ticket, &futex});
  }
  notify_changed();
  return ticket;
}

void DeathWatch::forget(std::uint64_t ticket) {
  {
    const std::lock_guard lock(mutex_);
    std::erase_if(watched_, [ticket](const Watched& entry) { return entry.ticket == ticket; });
  }
  notify_changed();
}

void DeathWatch::notify_changed() {
  changes_.fetch_add(1);
  wake(changes_, FUTEX_WAKE_PRIVATE);
}

void DeathWatch::run() {
  ::pthread_setname_np(::pthread_self(), "atoll-deaths");
  std::array<Waiter, kMaxWaiters> waiters;
  std::vector<std::uint64_t> dead;
  while (true) {
    std::size_t count = 1;
    waiters[0] = waiter_for(changes_, changes_.load(), kPrivate);
    {
      const std::lock_guard lock(mutex_);
      if (stopping_) {
        return;
      }
      std::erase_if(watched_, [&](const Watched& entry) {
        const std::uint32_t value = entry.futex->word.load();
        if ((value & FUTEX_OWNER_DIED) != 0) {
          dead.push_back(entry.ticket);
          return true;
        }
        waiters[count++] = waiter_for(entry.futex->word, value, 0);
        return false;
      });
    }
    for (const std::uint64_t ticket : dead) {
      died_(ticket);
    }
    dead.clear();
    // A futex that was forgotten in the meantime may be unmapped. The call then fails with EFAULT
    // or sees another value, and the next iteration leaves the futex out.
    if (wait_for(waiters.data(), count) < 0 && errno != EAGAIN && errno != EINTR &&
        errno != EFAULT) {
      return;  // sockets still detect deaths
    }
  }
}

}  // namespace atoll_core
