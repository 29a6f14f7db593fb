// The kernels of an outer round: one pass over memory each, on as many threads as the caller has
// free. The same bits for every number of threads and on every machine.
#pragma once

#include <cstddef>
#include <span>

#include "atoll/kernels/digest.h"
#include "atoll/wire/description.h"

namespace atoll_core {

// One parameter of a model: `count` numbers of `dtype`, which are elements `begin` ... of the flat
// vector.
struct Parameter {
  std::byte* values = nullptr;
  DType dtype = DType::f32;  // f32, bf16 or f16
  std::size_t begin = 0;
  std::size_t count = 0;
  DType precision = DType::f32;  // the model's dtype; `values` may be a wider copy
};

// Receives a digest for each chunk of a vector as it is in memory. Empty: none are computed.
using Digests = std::span<Digest>;
[[nodiscard]] constexpr std::size_t digests_of(std::size_t elements) {
  return (elements * sizeof(float) + kDigestChunk - 1) / kDigestChunk;
}

// delta = theta - parameters, where theta counts as rounded to the parameter's precision; with a
// residual decay*residual + (theta - parameters). Parameters in the order of the vector, all of it.
// `values` may lie in delta itself. Returns whether all of delta is finite.
struct DeltaStep {
  std::span<const float> theta = {};
  std::span<const Parameter> parameters = {};
  std::span<float> delta = {};
  std::span<const float> residual = {};  // empty: none
  float decay = 1;
  bool reversed = false;  // parameters - theta; without a residual
  Digests of_theta = {};
};
[[nodiscard]] bool take_delta(const DeltaStep& step, unsigned threads);

// parameters = theta, rounded to their dtype.
void hand_out(std::span<const float> theta, std::span<const Parameter> parameters,
              unsigned threads);

// kernels.h, nesterov_step; without momentum (all of its spans empty) `descend`, where alpha is eta.
// theta_out and momentum_out may be `sum`. Returns whether all of `sum` is finite.
struct OuterStep {
  std::span<const float> theta = {}, momentum = {}, sum = {};
  std::span<float> theta_out = {}, momentum_out = {};
  float inverse_weight = 1, eta = 1, mu = 0;
  Digests of_theta_out = {}, of_momentum_out = {};
  Digests of_momentum = {};  // as it was
};
[[nodiscard]] bool take_outer_step(const OuterStep& step, unsigned threads);

// NoLoCo's outer step (arXiv 2506.10911) of an island that met `deltas` and `phis` (the own ones
// among them, in the order in which they are added):
//   momentum_out = alpha*momentum + beta*mean(deltas) + gamma*(mean(phis) - phi);
//   phi_out = phi + momentum_out
// The results may be among the deltas and phis.
struct PullStep {
  std::span<const float> phi = {}, momentum = {};
  std::span<const std::span<const float>> deltas = {}, phis = {};
  std::span<float> phi_out = {}, momentum_out = {};
  float alpha = 0, beta = 0, gamma = 0;
  Digests of_phi_out = {}, of_momentum_out = {};
};
void take_pull_step(const PullStep& step, unsigned threads);

[[nodiscard]] bool all_finite(std::span<const float> vector, unsigned threads);

// The digests of memory as it is.
void digest_chunks(std::span<const std::byte> memory, Digests out, unsigned threads);

}  // namespace atoll_core
