// Kernels for pieces of vectors that fit into the processor's nearest cache, by instruction set. All
// give the same bits. Pure functions, any thread; they rely on the default floating-point
// environment (base/exact_floats.h).
#pragma once

#include <cstddef>
#include <cstdint>

namespace atoll_core::kernels {

// Elements of a tile: what a kernel reads and writes of it lies in 32 KiB.
inline constexpr std::size_t kTile = 1024;

// The sign bit of what a kernel returns is set when a number that it looks at is not finite.
using Oddness = std::uint32_t;
inline constexpr Oddness kNotFinite = 0x8000'0000u;

struct Tiles {
  Oddness (*look)(const float* x, std::size_t count);
  // out = a - b; looks at out.
  Oddness (*subtract)(const float* a, const float* b, float* out, std::size_t count);
  // kernels.h, nesterov_step; looks at sum.
  Oddness (*nesterov)(const float* theta, const float* momentum, const float* sum, float* theta_out,
                      float* momentum_out, std::size_t count, float inverse_weight, float eta,
                      float mu);
  // kernels.h, descend; looks at sum. theta_out may be theta.
  Oddness (*descend)(const float* theta, const float* sum, float* theta_out, std::size_t count,
                     float inverse_weight, float alpha);
  // x = decay*residual + x; looks at x.
  Oddness (*accumulate)(const float* residual, float* x, std::size_t count, float decay);
  // out = a + b; out may be a.
  void (*add)(const float* a, const float* b, float* out, std::size_t count);
  // out = factor*x; out may be x.
  void (*scale)(const float* x, float* out, std::size_t count, float factor);
  // sent = sent / factor; left = left - sent
  void (*unscale)(float* sent, float* left, std::size_t count, float factor);
  // x = x / divisor
  void (*divide)(float* x, std::size_t count, float divisor);
  // delta = alpha*momentum + beta*delta + gamma*(mean - phi); mean = phi + delta
  void (*pull)(const float* phi, const float* momentum, float* mean, float* delta,
               std::size_t count, float alpha, float beta, float gamma);
  // Writes the indices of what is at least `level` to `places`, ascending, and returns how many there
  // are. `places` has room for `count`; count is at most 2^16.
  std::size_t (*at_least)(const std::uint32_t* x, std::size_t count, std::uint32_t level,
                          std::uint16_t* places);
  // How many are at least `level`; all are below 2^31.
  std::size_t (*count_from)(const std::uint32_t* x, std::size_t count, std::uint32_t level);
  // Takes whole blocks of 1 KiB into the eight sums of a digest (digest.h). It prefetches as many
  // bytes at `soon`, so that memory does not idle meanwhile; they need not exist.
  void (*mix)(std::uint64_t* sums, const std::byte* data, std::size_t blocks, const void* soon);
  // Copies to memory that nobody reads soon, past the caches. `flush` comes last.
  void (*store)(float* to, const float* from, std::size_t count);
  void (*flush)();
};

// Returns the fastest kernels that this processor supports.
[[nodiscard]] const Tiles& tiles();

extern const Tiles kPortableTiles;
#if defined(__x86_64__)
extern const Tiles kAvx2Tiles;
extern const Tiles kAvx512Tiles;
#endif

}  // namespace atoll_core::kernels
