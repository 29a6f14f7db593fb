#include "atoll/kernels/kernels.h"

#include "atoll/base/exact_floats.h"
#include "atoll/base/result.h"
#include "atoll/kernels/tiles.h"

namespace atoll_core {

void nesterov_step(std::span<float> theta_out, std::span<float> momentum_out,
                   std::span<const float> theta, std::span<const float> momentum,
                   std::span<const float> sum, float inverse_weight, float eta, float mu) {
  const std::size_t count = theta_out.size();
  check(momentum_out.size() == count && theta.size() == count && momentum.size() == count &&
            sum.size() == count,
        "nesterov_step: the spans differ in length");
  const ExactFloats scope;
  kernels::tiles().nesterov(theta.data(), momentum.data(), sum.data(), theta_out.data(),
                            momentum_out.data(), count, inverse_weight, eta, mu);
}

void descend(std::span<float> theta_out, std::span<const float> theta, std::span<const float> sum,
             float inverse_weight, float alpha) {
  const std::size_t count = theta_out.size();
  check(theta.size() == count && sum.size() == count, "descend: the spans differ in length");
  const ExactFloats scope;
  kernels::tiles().descend(theta.data(), sum.data(), theta_out.data(), count, inverse_weight,
                           alpha);
}

bool scatter_add(std::span<float> acc, std::span<const std::int64_t> positions,
                 std::span<const float> values, float factor) {
  check(positions.size() == values.size(), "scatter_add: the spans differ in length");
  for (const std::int64_t position : positions) {
    if (position < 0 || static_cast<std::uint64_t>(position) >= acc.size()) return false;
  }
  for (std::size_t j = 0; j < positions.size(); ++j) {
    float& target = acc[static_cast<std::size_t>(positions[j])];
    const float added = factor * values[j];
    target = target + added;
  }
  return true;
}

}  // namespace atoll_core
