// Scalar reference of the uniform quantizers: int8, int4, their min-max variants, and 2-bit.
// scalar_float.h describes the contract of encode() and decode().
//
// int8 and int4 encode non-finite values as NaN with their one spare code, and compute the scale
// from the finite values. 2-bit has no spare code, so it sets the header, and thus the whole block,
// to NaN.
#pragma once

#include "atoll/codec/scalar.h"

namespace atoll_core::codec {
namespace {

// Header: the scale and, with kMinMax, the middle. Codes: q in -kLargest..kLargest, in two's
// complement. A code decodes to q * scale, or to middle + q * scale.
template <CodecId kCodec, std::size_t kWidth, std::int32_t kLargest, bool kMinMax>
struct Integer {
  static constexpr CodecId kId = kCodec;
  static constexpr std::size_t kHeader = kMinMax ? 8 : 4;
  static constexpr std::int32_t kNanCode = -kLargest - 1;

  template <bool kStochastic>
  static EncodeReport encode(const float* x, std::size_t n, std::byte* out,
                             const BlockNoise& noise) {
    const Extent extent = extent_of(x, n);
    const auto largest = static_cast<float>(kLargest);
    const Grid grid = kMinMax ? minmax_grid(extent.low, extent.high, largest)
                              : symmetric_grid(extent.amax, largest);
    put_float(out, grid.scale);
    if (kMinMax) put_float(out + 4, grid.middle);
    Codes codes;
    for (std::size_t i = 0; i < n; ++i) {
      const float value = finite(x[i]) ? x[i] : 0.f;
      const float y = (kMinMax ? value - grid.middle : value) * grid.inverse;
      std::int32_t code = kStochastic ? stochastic_floor(y, noise.at(i)) : nearest_even(y);
      code = clamp(code, -kLargest, kLargest);
      codes[i] = static_cast<std::uint8_t>(finite(x[i]) ? code : kNanCode);
    }
    put_codes<kWidth>(codes, n, out + kHeader);
    return {extent.non_finite, 0};
  }
  template <bool kAdd>
  static void decode(const std::byte* in, std::size_t n, float* out) {
    const float scale = finite_or_nan(get_float(in));
    const float middle = kMinMax ? finite_or_nan(get_float(in + 4)) : 0.f;
    Codes codes;
    get_codes<kWidth>(in + kHeader, n, codes);
    for (std::size_t i = 0; i < n; ++i) {
      constexpr unsigned kShift = 32 - kWidth;
      const auto code = static_cast<std::int32_t>(std::uint32_t{codes[i]} << kShift) >> kShift;
      const float q = code == kNanCode ? bits_float(kNanBits) : static_cast<float>(code);
      emit<kAdd>(out[i], kMinMax ? middle + q * scale : q * scale);
    }
  }
};
using Int8 = Integer<CodecId::int8, 8, 127, false>;
using Int8MinMax = Integer<CodecId::int8_minmax, 8, 127, true>;
using Int4 = Integer<CodecId::int4, 4, 7, false>;
using Int4MinMax = Integer<CodecId::int4_minmax, 4, 7, true>;

// Header: the outer level s. Codes 0..3 decode to -s, -s/3, s/3, s. For rounding to nearest, s is
// proportional to the mean of |x|, at most amax. Stochastic rounding uses amax, so that it is
// unbiased.
struct TwoBit {
  static constexpr CodecId kId = CodecId::two_bit;
  static constexpr std::size_t kLanes = 16;

  template <bool kStochastic>
  static EncodeReport encode(const float* x, std::size_t n, std::byte* out,
                             const BlockNoise& noise) {
    const Extent extent = extent_of(x, n);
    Codes codes = {};
    if (extent.non_finite != 0) {
      put_float(out, bits_float(kNanBits));
      put_codes<2>(codes, n, out + 4);
      return {extent.non_finite, 0};
    }
    float outer = extent.amax > 0.f ? clamp_magnitude(extent.amax) : 0.f;
    if (!kStochastic) outer = two_bit_outer(scaled_abs_sum(x, n), extent.amax, n);
    const float inverse = outer > 0.f ? 1.5f / outer : 0.f;
    put_float(out, outer);
    for (std::size_t i = 0; i < n; ++i) {
      const float y = x[i] * inverse + 1.5f;
      const std::int32_t code = kStochastic ? stochastic_floor(y, noise.at(i)) : nearest_even(y);
      codes[i] = static_cast<std::uint8_t>(clamp(code, 0, 3));
    }
    put_codes<2>(codes, n, out + 4);
    return {};
  }
  template <bool kAdd>
  static void decode(const std::byte* in, std::size_t n, float* out) {
    const TwoBitLevels levels = two_bit_levels(get_float(in));
    Codes codes;
    get_codes<2>(in + 4, n, codes);
    for (std::size_t i = 0; i < n; ++i) emit<kAdd>(out[i], levels.of[codes[i]]);
  }
  // The order of the additions is part of the format: lane j of 16 adds elements j, j + 16, ...;
  // then lanes j and j + 8 are added, j and j + 4, j and j + 2, j and j + 1.
  static float scaled_abs_sum(const float* x, std::size_t n) {
    float lanes[kLanes] = {};
    for (std::size_t i = 0; i < n; ++i) {
      lanes[i % kLanes] += bits_float(float_bits(x[i]) & kAbsMask) * kTwoBitShrink;
    }
    return sum_lanes(lanes);
  }
  static float sum_lanes(float* lanes) {
    for (std::size_t half = kLanes / 2; half > 0; half /= 2) {
      for (std::size_t j = 0; j < half; ++j) lanes[j] += lanes[j + half];
    }
    return lanes[0];
  }
};

}  // namespace
}  // namespace atoll_core::codec
