// Error feedback fused with a codec. Each function makes one pass over memory on up to `threads`
// threads. Results are identical for any number of threads and on every machine.
#pragma once

#include <cstddef>
#include <span>

#include "atoll/codec/codec.h"

namespace atoll_core {

// One step of error feedback for an island of the given weight:
//   x = residual + delta
//   message = decode(encode(weight * x)) / weight
//   left = x - message
// `message` may alias `delta`, and `left` may alias `residual`.
struct FeedbackStep {
  std::span<const float> delta = {}, residual = {};
  std::span<float> message = {}, left = {};
  CodecId codec = CodecId::fp32;
  float weight = 1;
  bool ternary = false;  // lets 2-bit use the blocks of codec/ternary.h
};
void feed_back(const FeedbackStep& step, unsigned threads);

// One layer's EControl state (arXiv 2311.05645). An empty `e` gives EF21. An empty `h` with eta = 1
// gives plain error feedback.
struct FeedbackLayer {
  std::span<const float> delta = {};
  std::span<float> e = {}, h = {};
  CodecId codec = CodecId::fp32;
};

// wire = encode(eta*e + delta - h)
void encode_fed(const FeedbackLayer& layer, float eta, std::span<std::byte> wire, unsigned threads);

// Updates the state with c = decode(wire): e = e + delta - h - c, then h = h + c.
void settle_fed(const FeedbackLayer& layer, std::span<const std::byte> wire, unsigned threads);

struct WeightedWire {
  std::span<const std::byte> bytes;
  float weight = 1;
};

// out = (0 + sum of weight * decode(wire), in order) / total + before. `before` may be empty.
void decode_mean(CodecId codec, std::span<const WeightedWire> wires, float total,
                 std::span<const float> before, std::span<float> out, unsigned threads);

}  // namespace atoll_core
