// Stores the outcomes of ops and fetches, and lets callers wait for them. Thread-safe.
//
// An op is opened once, finished once and released once; its entry lasts until it is both finished
// and released.
#pragma once

#include <condition_variable>
#include <mutex>
#include <optional>
#include <unordered_map>

#include "atoll/base/ids.h"
#include "atoll/base/time.h"
#include "atoll/engine/engine.h"

namespace atoll_core {

class OpTable {
 public:
  OpId open(Nanos now, bool watched = true);

  // Stores the outcome of an open op and sets its `elapsed`. Returns whether the op is watched.
  bool finish(OpId op, Outcome outcome);

  // Records that a caller waits for the op's event. Returns whether the op has already finished.
  bool watch(OpId op);

  // Returns the outcome, or nullopt on timeout. An unknown op has the outcome `invalid`.
  std::optional<Outcome> wait(OpId op, Nanos timeout);
  void release(OpId op);

  // Undoes open() for an op that never reached the reactor.
  void withdraw(OpId op);

 private:
  struct Entry {
    Nanos submitted = 0;
    std::optional<Outcome> outcome;
    bool released = false;
    bool watched = true;
  };
  std::mutex mutex_;
  std::condition_variable finished_;
  std::unordered_map<OpId, Entry> entries_;
  OpId last_id_ = 0;
  unsigned waiters_ = 0;
};

}  // namespace atoll_core
