// A histogram of how late the emulator delivered packets, in microseconds. Single-threaded.
#pragma once

#include <algorithm>
#include <cstdint>
#include <vector>

#include "network.h"

namespace wan {

class Lateness {
 public:
  // Larger values are clamped to this.
  static constexpr std::uint32_t kMaxMicros = 100'000;
  // A run whose 99th percentile exceeds this is not a valid measurement.
  static constexpr std::uint32_t kVoidMicros = 2'000;

  void add(Nanos late) {
    const Nanos micros = std::clamp<Nanos>(late / 1'000, 0, kMaxMicros);
    ++counts_[static_cast<std::size_t>(micros)];
    ++count_;
    max_ = std::max(max_, static_cast<std::uint32_t>(micros));
  }
  [[nodiscard]] std::uint64_t count() const { return count_; }
  [[nodiscard]] std::uint32_t max_micros() const { return max_; }
  // Returns the nearest-rank percentile, or 0 if there are no packets.
  [[nodiscard]] std::uint32_t percentile_micros(std::uint32_t percent) const {
    const std::uint64_t rank = (count_ * percent + 99) / 100;
    std::uint64_t seen = 0;
    for (std::uint32_t micros = 0; micros <= max_; ++micros) {
      seen += counts_[micros];
      if (seen >= rank) return micros;
    }
    return max_;
  }
  [[nodiscard]] bool is_void() const { return percentile_micros(99) > kVoidMicros; }
  void reset() { *this = Lateness{}; }

 private:
  std::vector<std::uint64_t> counts_ = std::vector<std::uint64_t>(kMaxMicros + 1, 0);
  std::uint64_t count_ = 0;
  std::uint32_t max_ = 0;
};

}  // namespace wan
