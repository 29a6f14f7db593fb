// Error feedback fused with a codec: one pass over memory each, on as many threads as the caller has
// free. The same bits for every number of threads and on every machine.
#pragma once

#include <cstddef>
#include <span>

#include "atoll/codec/codec.h"

namespace atoll_core {

// Error feedback around a codec, as an island of this weight sends it: x = residual + delta;
// message = what the codec makes of weight*x, by weight; left = x - message. message may be delta,
// left may be residual.
struct FeedbackStep {
  std::span<const float> delta = {}, residual = {};
  std::span<float> message = {}, left = {};
  CodecId codec = CodecId::fp32;
  float weight = 1;
};
void feed_back(const FeedbackStep& step, unsigned threads);

// One layer under EControl (arXiv 2311.05645). An empty e gives EF21, an empty h with eta 1 plain EF.
struct FedLayer {
  std::span<const float> delta = {};
  std::span<float> e = {}, h = {};
  CodecId codec = CodecId::fp32;
};
// wire = the encoding of eta*e + delta - h
void encode_fed(const FedLayer& layer, float eta, std::span<std::byte> wire, unsigned threads);
// With c the decoded wire: e = e + delta - h - c; h = h + c
void settle_fed(const FedLayer& layer, std::span<const std::byte> wire, unsigned threads);

struct WeightedWire {
  std::span<const std::byte> bytes;
  float weight = 1;
};
// out = (0 + weight * decoded, of each wire in turn) / total + before, where `before` may be empty.
void decode_mean(CodecId codec, std::span<const WeightedWire> wires, float total,
                 std::span<const float> before, std::span<float> out, unsigned threads);

}  // namespace atoll_core
