// Carries events from the reactor to the engine's user, who polls fd() for them. Thread-safe.
#pragma once

#include <mutex>
#include <utility>
#include <vector>

#include "atoll/engine/engine.h"
#include "atoll/net/wakeup.h"

namespace atoll_core {

class EventQueue {
 public:
  explicit EventQueue(Wakeup wakeup) : wakeup_(std::move(wakeup)) {}

  void push(Event event) {
    const std::lock_guard lock(mutex_);
    events_.push_back(std::move(event));
    notify();
  }

  // Queues an event without waking the reader, unless kMaxQuietEvents events have piled up.
  void push_quietly(Event event) {
    const std::lock_guard lock(mutex_);
    events_.push_back(std::move(event));
    if (events_.size() >= kMaxQuietEvents) {
      notify();
    }
  }

  // Wakes the reader for events that were pushed quietly.
  void wake_reader() {
    const std::lock_guard lock(mutex_);
    if (!events_.empty()) {
      notify();
    }
  }
  std::vector<Event> take() {
    const std::lock_guard lock(mutex_);
    if (std::exchange(notified_, false)) {
      wakeup_.clear();
    }
    return std::exchange(events_, {});
  }
  [[nodiscard]] int fd() const { return wakeup_.fd(); }

 private:
  static constexpr std::size_t kMaxQuietEvents = 64;
  void notify() {
    if (!std::exchange(notified_, true)) {
      wakeup_.notify();
    }
  }

  Wakeup wakeup_;
  std::mutex mutex_;
  std::vector<Event> events_;
  bool notified_ = false;
};

}  // namespace atoll_core
