// Compares kernels with references that round after every step and cannot be contracted or
// vectorized.

#include <gtest/gtest.h>

#include <bit>
#include <cstdint>
#include <cstring>
#include <random>
#include <vector>

#include "atoll/kernels/outer.h"

namespace atoll_core {
namespace kernels_test {

// Returns floats of all magnitudes, including subnormals. NaN is excluded, because its payload is
// unspecified.
std::vector<float> random_floats(std::size_t count, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  std::vector<float> out(count);
  for (float& number : out) {
    do {
      number = random() % 4 == 0 ? std::bit_cast<float>(static_cast<std::uint32_t>(random()))
                                 : static_cast<float>(static_cast<double>(random()) / 1e18);
    } while (number != number);
  }
  return out;
}

bool same_bits(const std::vector<float>& a, const std::vector<float>& b) {
  for (std::size_t i = 0; i < a.size(); ++i) {
    if (a[i] != a[i] && b[i] != b[i]) continue;  // inf - inf
    if (std::bit_cast<std::uint32_t>(a[i]) != std::bit_cast<std::uint32_t>(b[i])) return false;
  }
  return a.size() == b.size();
}

void nesterov_step(std::span<float> theta_out, std::span<float> momentum_out,
                   std::span<const float> theta, std::span<const float> momentum,
                   std::span<const float> sum, float inverse_weight, float eta, float mu) {
  (void)take_outer_step({theta, momentum, sum, theta_out, momentum_out, inverse_weight, eta, mu},
                        1);
}

void descend(std::span<float> theta_out, std::span<const float> theta, std::span<const float> sum,
             float inverse_weight, float alpha) {
  nesterov_step(theta_out, {}, theta, {}, sum, inverse_weight, alpha, 0);
}

const std::size_t kCounts[] = {0, 1, 3, 4, 5, 15, 16, 17, 63, 1'000, 4'099};

TEST(Kernels, NesterovRoundsAfterEveryStep) {
  for (std::size_t count : kCounts) {
    const std::vector<float> theta = random_floats(count, 5);
    const std::vector<float> momentum = random_floats(count, 6);
    const std::vector<float> sum = random_floats(count, 7);
    const float inverse_weight = 1.0F / 3.0F;
    const float eta = 0.7F;
    const float mu = 0.9F;
    std::vector<float> theta_out(count);
    std::vector<float> momentum_out(count);
    nesterov_step(theta_out, momentum_out, theta, momentum, sum, inverse_weight, eta, mu);
    std::vector<float> expected_theta(count);
    std::vector<float> expected_momentum(count);
    for (std::size_t i = 0; i < count; ++i) {
      volatile float delta = sum[i] * inverse_weight;
      volatile float kept = mu * momentum[i];
      volatile float velocity = kept + delta;
      volatile float ahead = mu * velocity;
      volatile float step = delta + ahead;
      volatile float scaled = eta * step;
      volatile float moved = theta[i] - scaled;
      expected_momentum[i] = velocity;
      expected_theta[i] = moved;
    }
    EXPECT_TRUE(same_bits(theta_out, expected_theta)) << count;
    EXPECT_TRUE(same_bits(momentum_out, expected_momentum)) << count;
  }
}

// Two steps computed by hand, from theta 1, momentum 0, delta 1, eta 0.5 and mu 0.5.
TEST(Kernels, NesterovFollowsTheFormula) {
  const std::vector<float> theta{1.0F};
  const std::vector<float> momentum{0.0F};
  const std::vector<float> sum{4.0F};
  std::vector<float> theta_out(1);
  std::vector<float> momentum_out(1);
  nesterov_step(theta_out, momentum_out, theta, momentum, sum, 0.25F, 0.5F, 0.5F);
  EXPECT_EQ(momentum_out[0], 1.0F);
  EXPECT_EQ(theta_out[0], 1.0F - 0.5F * 1.5F);
  std::vector<float> theta_after(1);
  std::vector<float> momentum_after(1);
  nesterov_step(theta_after, momentum_after, theta_out, momentum_out, sum, 0.25F, 0.5F, 0.5F);
  EXPECT_EQ(momentum_after[0], 1.5F);
  EXPECT_EQ(theta_after[0], 0.25F - 0.5F * 1.75F);
}

TEST(Kernels, DescentRoundsAfterEveryStepInPlaceToo) {
  for (std::size_t count : kCounts) {
    std::vector<float> theta = random_floats(count, 8);
    const std::vector<float> sum = random_floats(count, 9);
    std::vector<float> expected(count);
    for (std::size_t i = 0; i < count; ++i) {
      volatile float mean = sum[i] * (1.0F / 3.0F);
      volatile float scaled = 0.9F * mean;
      volatile float moved = theta[i] - scaled;
      expected[i] = moved;
    }
    std::vector<float> out(count);
    descend(out, theta, sum, 1.0F / 3.0F, 0.9F);
    EXPECT_TRUE(same_bits(out, expected)) << count;
    descend(theta, theta, sum, 1.0F / 3.0F, 0.9F);
    EXPECT_TRUE(same_bits(theta, expected)) << count;
  }
}

TEST(KernelsDeathTest, DifferentLengthsAbort) {
  std::vector<float> three(3);
  std::vector<float> four(4);
  EXPECT_DEATH(descend(three, three, four, 1, 1), "length");
}

}  // namespace kernels_test
}  // namespace atoll_core
