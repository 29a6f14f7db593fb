// Pins the floating-point environment, so that all peers compute the same bits.
#pragma once

#if defined(__x86_64__)
#include <immintrin.h>
#elif defined(__aarch64__)
#include <cstdint>
#endif

namespace atoll_core {

// A scope guard that selects round-to-nearest-even and IEEE denormals on the calling thread. It
// overrides settings such as torch.set_flush_denormal, and restores them on destruction.
class ExactFloats {
 public:
  ExactFloats(const ExactFloats&) = delete;
  ExactFloats& operator=(const ExactFloats&) = delete;
#if defined(__x86_64__)
  ExactFloats() : saved_(_mm_getcsr()) { _mm_setcsr(kDefault); }
  ~ExactFloats() { _mm_setcsr(saved_); }

 private:
  static constexpr unsigned kDefault = 0x1f80;  // all exceptions masked
  unsigned saved_;
#elif defined(__aarch64__)
  ExactFloats() {
    asm volatile("mrs %0, fpcr" : "=r"(saved_));
    asm volatile("msr fpcr, %0" : : "r"(std::uint64_t{0}));
  }
  ~ExactFloats() { asm volatile("msr fpcr, %0" : : "r"(saved_)); }

 private:
  std::uint64_t saved_ = 0;
#else
  ExactFloats() {}
#endif
};

}  // namespace atoll_core
