#include "atoll/engine/op_table.h"

#include <chrono>
#include <utility>

namespace atoll_core {

namespace {

// Longer waits are split, so that the deadline cannot overflow the clock.
constexpr Nanos kMaxWait = 3'600 * kSecond;

}  // namespace

OpId OpTable::open(Nanos now, bool watched) {
  const std::lock_guard lock(mutex_);
  const OpId op = ++last_id_;
  Entry& entry = entries_[op];
  entry.submitted = now;
  entry.watched = watched;
  return op;
}

bool OpTable::finish(OpId op, Outcome outcome) {
  bool notify = false;
  bool watched = false;
  {
    const std::lock_guard lock(mutex_);
    const auto it = entries_.find(op);
    check(it != entries_.end() && !it->second.outcome, "OpTable::finish: the op is not open");
    watched = it->second.watched;
    outcome.elapsed = monotonic_now() - it->second.submitted;
    if (it->second.released) {
      entries_.erase(it);
    } else {
      it->second.outcome = std::move(outcome);
    }
    notify = waiters_ > 0;
  }
  if (notify) {
    finished_.notify_all();
  }
  return watched;
}

bool OpTable::watch(OpId op) {
  const std::lock_guard lock(mutex_);
  const auto it = entries_.find(op);
  if (it == entries_.end()) {
    return true;
  }
  it->second.watched = true;
  return it->second.outcome.has_value();
}

std::optional<Outcome> OpTable::wait(OpId op, Nanos timeout) {
  const Nanos started_at = monotonic_now();
  const Nanos deadline = deadline_after(started_at, timeout);
  std::unique_lock lock(mutex_);
  while (true) {
    const auto it = entries_.find(op);
    if (it == entries_.end() || it->second.released) {
      return Outcome{.code = Code::invalid,
                     .message = "op " + std::to_string(op) + " is not known or was released"};
    }
    if (it->second.outcome) {
      return it->second.outcome;
    }
    const Nanos now = timeout <= 0 ? deadline : monotonic_now();
    if (now >= deadline) {
      return std::nullopt;
    }
    ++waiters_;
    const Nanos left = deadline == kNever ? kMaxWait : std::min(deadline - now, kMaxWait);
    finished_.wait_for(lock, std::chrono::nanoseconds(left));
    --waiters_;
  }
}

void OpTable::release(OpId op) {
  const std::lock_guard lock(mutex_);
  const auto it = entries_.find(op);
  if (it == entries_.end()) {
    return;
  }
  if (it->second.outcome) {
    entries_.erase(it);
  } else {
    it->second.released = true;
  }
}

void OpTable::withdraw(OpId op) {
  const std::lock_guard lock(mutex_);
  entries_.erase(op);
}

}  // namespace atoll_core
