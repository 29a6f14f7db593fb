// The loops of tiles.h, compiled once for each instruction set. Compilers turn them into vector
// code, which rounds each lane as the scalar code does.
//
// Everything here has internal linkage on purpose, as in codec/format.h.
#pragma once

#include "atoll/kernels/tiles.h"
#include "atoll/kernels/xxh3_constants.h"

#if defined(__x86_64__)
#include <immintrin.h>
#endif

namespace atoll_core::kernels {
namespace {

// The addition carries into the sign bit only for infinities and NaNs.
inline FiniteFlags finite_flags(float x) {
  return (__builtin_bit_cast(std::uint32_t, x) & 0x7fff'ffffu) + 0x0080'0000u;
}

FiniteFlags check_finite(const float* x, std::size_t count) {
  FiniteFlags flags = 0;
  for (std::size_t i = 0; i < count; ++i) flags |= finite_flags(x[i]);
  return flags;
}

FiniteFlags subtract(const float* __restrict a, const float* __restrict b, float* __restrict out,
                     std::size_t count) {
  FiniteFlags flags = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const float difference = a[i] - b[i];
    flags |= finite_flags(difference);
    out[i] = difference;
  }
  return flags;
}

FiniteFlags nesterov(const float* __restrict theta, const float* __restrict momentum,
                     const float* __restrict sum, float* __restrict theta_out,
                     float* __restrict momentum_out, std::size_t count, float inverse_weight,
                     float eta, float mu) {
  FiniteFlags flags = 0;
  for (std::size_t i = 0; i < count; ++i) {
    flags |= finite_flags(sum[i]);
    const float delta = sum[i] * inverse_weight;
    const float velocity = mu * momentum[i] + delta;
    momentum_out[i] = velocity;
    theta_out[i] = theta[i] - eta * (delta + mu * velocity);
  }
  return flags;
}

FiniteFlags descend(const float* theta, const float* sum, float* theta_out, std::size_t count,
                    float inverse_weight, float alpha) {
  FiniteFlags flags = 0;
#pragma GCC ivdep
  for (std::size_t i = 0; i < count; ++i) {
    flags |= finite_flags(sum[i]);
    const float mean = sum[i] * inverse_weight;
    theta_out[i] = theta[i] - alpha * mean;
  }
  return flags;
}

FiniteFlags accumulate(const float* __restrict residual, float* __restrict x, std::size_t count,
                       float decay) {
  FiniteFlags flags = 0;
  for (std::size_t i = 0; i < count; ++i) {
    const float kept = decay * residual[i];
    const float total = kept + x[i];
    flags |= finite_flags(total);
    x[i] = total;
  }
  return flags;
}

void add(const float* a, const float* __restrict b, float* out, std::size_t count) {
#pragma GCC ivdep
  for (std::size_t i = 0; i < count; ++i) out[i] = a[i] + b[i];
}

void scale(const float* x, float* out, std::size_t count, float factor) {
#pragma GCC ivdep
  for (std::size_t i = 0; i < count; ++i) out[i] = x[i] * factor;
}

void unscale(float* __restrict sent, float* __restrict left, std::size_t count, float factor) {
  for (std::size_t i = 0; i < count; ++i) {
    const float message = sent[i] / factor;
    sent[i] = message;
    left[i] = left[i] - message;
  }
}

void divide(float* x, std::size_t count, float divisor) {
  for (std::size_t i = 0; i < count; ++i) x[i] = x[i] / divisor;
}

void pull(const float* __restrict phi, const float* __restrict momentum, float* __restrict mean,
          float* __restrict delta, std::size_t count, float alpha, float beta, float gamma) {
  for (std::size_t i = 0; i < count; ++i) {
    const float distance = mean[i] - phi[i];
    const float own = alpha * momentum[i];
    const float step = own + beta * delta[i];
    const float velocity = step + gamma * distance;
    delta[i] = velocity;
    mean[i] = phi[i] + velocity;
  }
}

std::size_t count_at_least(const std::uint32_t* x, std::size_t count, std::uint32_t threshold) {
  std::uint32_t matches = 0;
  for (std::size_t i = 0; i < count; ++i) {
    matches += static_cast<std::int32_t>(x[i]) >= static_cast<std::int32_t>(threshold) ? 1u : 0u;
  }
  return matches;
}

std::size_t find_at_least(const std::uint32_t* x, std::size_t count, std::uint32_t threshold,
                          std::uint16_t* indices) {
  std::size_t matches = 0;
  std::size_t i = 0;
#if defined(__AVX2__)
  const __m256i below = _mm256_set1_epi32(static_cast<int>(threshold) - 1);
  for (; i + 8 <= count; i += 8) {
    const __m256i eight = _mm256_loadu_si256(reinterpret_cast<const __m256i*>(x + i));
    const __m256i larger = _mm256_cmpgt_epi32(eight, below);
    auto mask = static_cast<unsigned>(_mm256_movemask_ps(_mm256_castsi256_ps(larger)));
    for (; mask != 0; mask &= mask - 1) {
      indices[matches++] =
          static_cast<std::uint16_t>(i + static_cast<unsigned>(__builtin_ctz(mask)));
    }
  }
#endif
  for (; i < count; ++i) {
    indices[matches] = static_cast<std::uint16_t>(i);
    matches += x[i] >= threshold ? 1u : 0u;
  }
  return matches;
}

// ---- XXH3 accumulation ----
//
// A stripe is eight 64-bit words. Lane i adds the product of the two halves of (word i ^ secret
// word), and its neighbour adds word i itself. The lanes are scrambled after each block of 1 KiB.

#if defined(__AVX512F__)

struct Lanes {
  __m512i all;
  static Lanes load(const void* from) { return {_mm512_loadu_si512(from)}; }
  void save(std::uint64_t* to) const { _mm512_storeu_si512(to, all); }
  void add(const std::byte* data, const std::byte* secret) {
    const __m512i words = _mm512_loadu_si512(data);
    const __m512i keyed = _mm512_xor_si512(words, _mm512_loadu_si512(secret));
    const __m512i product = _mm512_mul_epu32(keyed, _mm512_srli_epi64(keyed, 32));
    const __m512i crossed = _mm512_shuffle_epi32(words, _MM_PERM_BADC);
    all = _mm512_add_epi64(all, _mm512_add_epi64(product, crossed));
  }
  void scramble(const std::byte* secret) {
    const __m512i mixed = _mm512_xor_si512(_mm512_xor_si512(all, _mm512_srli_epi64(all, 47)),
                                           _mm512_loadu_si512(secret));
    const __m512i prime = _mm512_set1_epi32(static_cast<int>(kPrime32));
    const __m512i low = _mm512_mul_epu32(mixed, prime);
    const __m512i high = _mm512_mul_epu32(_mm512_srli_epi64(mixed, 32), prime);
    all = _mm512_add_epi64(low, _mm512_slli_epi64(high, 32));
  }
};

#elif defined(__AVX2__)

struct Lanes {
  __m256i half[2];
  static __m256i load_half(const void* from) {
    return _mm256_loadu_si256(static_cast<const __m256i*>(from));
  }
  static Lanes load(const std::uint64_t* from) { return {{load_half(from), load_half(from + 4)}}; }
  void save(std::uint64_t* to) const {
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(to), half[0]);
    _mm256_storeu_si256(reinterpret_cast<__m256i*>(to + 4), half[1]);
  }
  void add(const std::byte* data, const std::byte* secret) {
    for (int i = 0; i < 2; ++i) {
      const __m256i words = load_half(data + 32 * i);
      const __m256i keyed = _mm256_xor_si256(words, load_half(secret + 32 * i));
      const __m256i product = _mm256_mul_epu32(keyed, _mm256_srli_epi64(keyed, 32));
      const __m256i crossed = _mm256_shuffle_epi32(words, _MM_SHUFFLE(1, 0, 3, 2));
      half[i] = _mm256_add_epi64(half[i], _mm256_add_epi64(product, crossed));
    }
  }
  void scramble(const std::byte* secret) {
    const __m256i prime = _mm256_set1_epi32(static_cast<int>(kPrime32));
    for (int i = 0; i < 2; ++i) {
      const __m256i shifted = _mm256_xor_si256(half[i], _mm256_srli_epi64(half[i], 47));
      const __m256i mixed = _mm256_xor_si256(shifted, load_half(secret + 32 * i));
      const __m256i low = _mm256_mul_epu32(mixed, prime);
      const __m256i high = _mm256_mul_epu32(_mm256_srli_epi64(mixed, 32), prime);
      half[i] = _mm256_add_epi64(low, _mm256_slli_epi64(high, 32));
    }
  }
};

#else

struct Lanes {
  std::uint64_t lane[8];
  static Lanes load(const std::uint64_t* from) {
    Lanes lanes;
    for (int i = 0; i < 8; ++i) lanes.lane[i] = from[i];
    return lanes;
  }
  void save(std::uint64_t* to) const {
    for (int i = 0; i < 8; ++i) to[i] = lane[i];
  }
  void add(const std::byte* data, const std::byte* secret) {
    std::uint64_t words[8], keyed[8];
    for (int i = 0; i < 8; ++i) {
      words[i] = load_word(data + 8 * i);
      keyed[i] = words[i] ^ load_word(secret + 8 * i);
    }
    for (int i = 0; i < 8; ++i) {
      lane[i] += (keyed[i] & 0xffff'ffffu) * (keyed[i] >> 32) + words[i ^ 1];
    }
  }
  void scramble(const std::byte* secret) {
    for (int i = 0; i < 8; ++i) {
      lane[i] = (lane[i] ^ lane[i] >> 47 ^ load_word(secret + 8 * i)) * kPrime32;
    }
  }
};

#endif

void hash_blocks(std::uint64_t* sums, const std::byte* data, std::size_t blocks,
                 const void* prefetch) {
  auto ahead = reinterpret_cast<std::uintptr_t>(prefetch);
  Lanes lanes = Lanes::load(sums);
  for (std::size_t block = 0; block < blocks; ++block, data += kBlockBytes) {
    for (std::size_t stripe = 0; stripe < kStripes; ++stripe, ahead += kStripeBytes) {
      __builtin_prefetch(reinterpret_cast<const void*>(ahead), 0, 2);
      lanes.add(data + stripe * kStripeBytes, kSecret + stripe * sizeof(std::uint64_t));
    }
    lanes.scramble(kSecret + kScrambleSecret);
  }
  lanes.save(sums);
}

// ---- non-temporal stores ----

void store(float* to, const float* from, std::size_t count) {
#if defined(__x86_64__)
  constexpr std::size_t kFloats = 4;
  while (count != 0 && reinterpret_cast<std::uintptr_t>(to) % sizeof(__m128) != 0) {
    *to++ = *from++;
    --count;
  }
  for (; count >= kFloats; count -= kFloats, to += kFloats, from += kFloats) {
    _mm_stream_ps(to, _mm_loadu_ps(from));
  }
#endif
  for (std::size_t i = 0; i < count; ++i) to[i] = from[i];
}

void flush() {
#if defined(__x86_64__)
  _mm_sfence();
#endif
}

constexpr Tiles kTiles{check_finite,  subtract,       nesterov,    descend, accumulate,
                       add,           scale,          unscale,     divide,  pull,
                       find_at_least, count_at_least, hash_blocks, store,   flush};

}  // namespace
}  // namespace atoll_core::kernels
