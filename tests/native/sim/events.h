// Simulated time and randomness. One seed determines the order of all events. Single-threaded.
#pragma once

#include <cstdint>
#include <functional>
#include <map>
#include <random>
#include <string>
#include <utility>

#include "atoll/base/time.h"

namespace atoll_core::sim {

class Random {
 public:
  explicit Random(std::uint64_t seed) : engine_(seed) {}
  // Returns a number in [0, bound).
  std::uint64_t below(std::uint64_t bound) { return engine_() % bound; }
  std::uint64_t between(std::uint64_t low, std::uint64_t high) {
    return low + below(high - low + 1);
  }
  bool percent(std::uint64_t chance) { return below(100) < chance; }

 private:
  std::mt19937_64 engine_;
};

class Events {
 public:
  Nanos now = 0;
  void after(std::uint64_t delay, std::function<void()> action) {
    queue_.emplace(now + static_cast<Nanos>(delay), std::move(action));
  }
  bool step() {
    if (queue_.empty()) return false;
    // Pop the event before running it, because its action may add events.
    const auto event = queue_.extract(queue_.begin());
    now = event.key();
    event.mapped()();
    return true;
  }

 private:
  // Events with equal times run in insertion order.
  std::multimap<Nanos, std::function<void()>> queue_;
};

// Records the first violated invariant and ignores later ones.
class Failure {
 public:
  void report(std::string what) {
    if (what_.empty()) what_ = std::move(what);
  }
  [[nodiscard]] bool happened() const { return !what_.empty(); }
  [[nodiscard]] const std::string& what() const { return what_; }

 private:
  std::string what_;
};

}  // namespace atoll_core::sim
