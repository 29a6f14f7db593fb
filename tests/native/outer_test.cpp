// Compares the outer-round kernels with scalar formulas, for awkward lengths and several threads.

#include "atoll/kernels/outer.h"
#include "atoll/kernels/feedback.h"

#include <gtest/gtest.h>

#include <algorithm>
#include <bit>
#include <cmath>
#include <cstdint>
#include <limits>
#include <random>
#include <vector>

#include "atoll/kernels/half.h"
#include "atoll/kernels/sparse.h"
#include "atoll/kernels/tiles.h"

namespace atoll_core {
namespace outer_test {

using Vector = std::vector<float>;

Vector random_vector(std::size_t count, std::uint64_t seed) {
  std::mt19937_64 random(seed);
  std::normal_distribution<float> normal;
  Vector out(count);
  for (float& number : out) number = normal(random);
  return out;
}

std::vector<std::uint32_t> bits(const Vector& vector) {
  std::vector<std::uint32_t> out;
  for (const float x : vector) out.push_back(std::bit_cast<std::uint32_t>(x));
  return out;
}

std::span<const std::byte> bytes(const Vector& vector) {
  return std::as_bytes(std::span(vector));
}

std::vector<Digest> digests(const Vector& vector) {
  std::vector<Digest> out(digest_count(vector.size()));
  digest_chunks(bytes(vector), out, 1);
  return out;
}

// Lengths around the tile and digest chunk sizes, and one long enough for non-temporal stores.
const std::size_t kCounts[] = {1, 61, 1'023, 1'024, 5'000, 262'144, 262'205, 2'300'007};

TEST(Outer, DigestsMatchReferenceXxh3) {
  // The input is bytes 0, 1, ... 250, 0, ... The digests come from the reference library.
  const auto text = [](std::size_t length) {
    std::vector<std::byte> data(length);
    for (std::size_t i = 0; i < length; ++i) data[i] = static_cast<std::byte>(i % 251);
    std::string out;
    for (const std::byte byte : digest_of_chunk(data)) {
      for (const int shift : {4, 0}) {
        out += "0123456789abcdef"[std::to_integer<int>(byte) >> shift & 15];
      }
    }
    return out;
  };
  EXPECT_EQ(text(241), "1da1cb61bcb8a2a102e8cd95421c6d02");
  EXPECT_EQ(text(1'024), "d0ac1f7b93bf57b9e5d78bafa45b2aa5");
  EXPECT_EQ(text(1'025), "2882ebca04ec915ce95c42288f28186e");
  EXPECT_EQ(text(1'048'576), "53738d98098cabba6e0d7ac36b8c10ff");
}

TEST(Outer, SimdHashMatchesPortable) {
  const Vector data = random_vector(4'096, 1);
  std::vector<std::uint64_t> expected{1, 2, 3, 4, 5, 6, 7, 8};
  std::vector<std::uint64_t> result = expected;
  kernels::kPortableTiles.hash_blocks(expected.data(), bytes(data).data(), 16, nullptr);
  kernels::tiles().hash_blocks(result.data(), bytes(data).data(), 16, nullptr);
  EXPECT_EQ(result, expected);
}

TEST(Outer, StepMatchesNesterovAndDigestsItsResult) {
  for (const std::size_t count : kCounts) {
    const Vector theta = random_vector(count, 1), momentum = random_vector(count, 2);
    Vector sum = random_vector(count, 3), velocity(count);
    Vector expected(count), expected_velocity(count);
    kernels::kPortableTiles.nesterov(theta.data(), momentum.data(), sum.data(), expected.data(),
                                     expected_velocity.data(), count, 0.5F, 0.7F, 0.9F);
    std::vector<Digest> theta_digests(digest_count(count)), momentum_digests(digest_count(count));
    const OuterStep step{.theta = theta,
                         .momentum = momentum,
                         .sum = sum,
                         .theta_out = sum,  // in place
                         .momentum_out = velocity,
                         .inverse_weight = 0.5F,
                         .eta = 0.7F,
                         .mu = 0.9F,
                         .theta_out_digests = theta_digests,
                         .momentum_out_digests = momentum_digests};
    EXPECT_TRUE(take_outer_step(step, 3));
    EXPECT_EQ(bits(sum), bits(expected)) << count;
    EXPECT_EQ(bits(velocity), bits(expected_velocity)) << count;
    EXPECT_EQ(theta_digests, digests(expected)) << count;
    EXPECT_EQ(momentum_digests, digests(expected_velocity)) << count;
  }
}

TEST(Outer, StepWithoutMomentumDescends) {
  for (const std::size_t count : kCounts) {
    const Vector theta = random_vector(count, 1), sum = random_vector(count, 3);
    Vector result(count), expected(count);
    kernels::kPortableTiles.descend(theta.data(), sum.data(), expected.data(), count, 0.25F, 0.9F);
    const OuterStep step{
        .theta = theta, .sum = sum, .theta_out = result, .inverse_weight = 0.25F, .eta = 0.9F};
    EXPECT_TRUE(take_outer_step(step, 2));
    EXPECT_EQ(bits(result), bits(expected)) << count;
  }
}

TEST(Outer, DetectsOneNonFiniteValueAnywhere) {
  for (const float non_finite : {std::numeric_limits<float>::infinity(), std::nanf("")}) {
    for (const std::size_t at : {std::size_t{0}, std::size_t{1'030}, std::size_t{299'999}}) {
      Vector theta = random_vector(300'000, 1), delta(theta.size());
      const Vector sum = theta;
      std::vector<Parameter> parameters{
          {.values = reinterpret_cast<std::byte*>(theta.data()), .count = theta.size()}};
      EXPECT_TRUE(all_finite(theta, 2));
      EXPECT_TRUE(take_delta({.theta = sum, .parameters = parameters, .delta = delta}, 2));
      theta[at] = non_finite;
      EXPECT_FALSE(all_finite(theta, 2));
      EXPECT_FALSE(take_delta({.theta = sum, .parameters = parameters, .delta = delta}, 2));
      const OuterStep step{.theta = sum, .sum = theta, .theta_out = delta};
      EXPECT_FALSE(take_outer_step(step, 2));
    }
  }
}

TEST(Outer, DeltaAndHandOutSupportMixedDTypes) {
  const std::size_t count = 400'011;
  const Vector theta = random_vector(count, 1), fast = random_vector(count, 2),
               residual = random_vector(count, 3);
  Vector delta(count);
  Vector whole = fast;
  std::vector<std::uint16_t> halves(count);
  const std::size_t first = 1'500, second = 300'000;  // f32, then bf16, then fp16
  std::vector<Parameter> parameters{
      {reinterpret_cast<std::byte*>(whole.data()), DType::f32, 0, first, DType::f32},
      {reinterpret_cast<std::byte*>(halves.data() + first), DType::bf16, first, second - first,
       DType::bf16},
      {reinterpret_cast<std::byte*>(halves.data() + second), DType::f16, second, count - second,
       DType::f16}};
  const auto rounded = [&](std::size_t i, float x) {
    if (i < first) return x;
    return i < second ? kernels::bf16_to_float(kernels::float_to_bf16(x))
                      : kernels::fp16_to_float(kernels::float_to_fp16(x));
  };
  hand_out(fast, parameters, 2);
  std::vector<Digest> theta_digests(digest_count(count));
  const DeltaStep step{.theta = theta,
                       .parameters = parameters,
                       .delta = delta,
                       .residual = residual,
                       .decay = 0.95F,
                       .theta_digests = theta_digests};
  EXPECT_TRUE(take_delta(step, 3));
  Vector expected(count);
  for (std::size_t i = 0; i < count; ++i) {
    const float kept = 0.95F * residual[i];
    const float new_part = rounded(i, theta[i]) - rounded(i, fast[i]);
    expected[i] = kept + new_part;
  }
  EXPECT_EQ(bits(delta), bits(expected));
  EXPECT_EQ(theta_digests, digests(theta));
  const DeltaStep reversed{
      .theta = theta, .parameters = parameters, .delta = delta, .reversed = true};
  EXPECT_TRUE(take_delta(reversed, 1));
  for (std::size_t i = 0; i < count; ++i) {
    ASSERT_EQ(delta[i], rounded(i, fast[i]) - rounded(i, theta[i])) << i;
  }
}

TEST(Outer, FeedbackKeepsTheQuantizationError) {
  for (const CodecId codec : {CodecId::int8, CodecId::fp4, CodecId::two_bit}) {
    for (const std::size_t count : {std::size_t{100}, std::size_t{263'000}}) {
      const Vector delta = random_vector(count, 1), residual = random_vector(count, 2);
      Vector scaled(count), message = delta, left(count), expected(count), expected_left(count);
      for (std::size_t i = 0; i < count; ++i) scaled[i] = (residual[i] + delta[i]) * 3.0F;
      std::vector<std::byte> wire(encoded_bytes(codec, count));
      (void)encode({codec, Rounding::nearest, 0}, scaled, wire);
      decode(codec, wire, scaled);
      for (std::size_t i = 0; i < count; ++i) {
        expected[i] = scaled[i] / 3.0F;
        const float all = residual[i] + delta[i];
        expected_left[i] = all - expected[i];
      }
      feed_back({.delta = message,
                 .residual = residual,
                 .message = message,
                 .left = left,
                 .codec = codec,
                 .weight = 3},
                2);
      EXPECT_EQ(bits(message), bits(expected)) << codec_name(codec) << count;
      EXPECT_EQ(bits(left), bits(expected_left)) << codec_name(codec) << count;
    }
  }
}

TEST(Outer, PullStepMatchesTheFormulaInPlace) {
  const std::size_t count = 263'000;
  const Vector phi = random_vector(count, 1), momentum = random_vector(count, 2),
               other = random_vector(count, 3);
  Vector delta = random_vector(count, 4), theirs = random_vector(count, 5);
  Vector expected(count), expected_momentum(count);
  for (std::size_t i = 0; i < count; ++i) {
    const float dbar = (delta[i] + other[i]) / 2.0F, pbar = (phi[i] + theirs[i]) / 2.0F;
    const float own = 0.5F * momentum[i], step = own + 0.7F * dbar, away = pbar - phi[i];
    const float pulled = 0.3F * away;
    expected_momentum[i] = step + pulled;
    expected[i] = phi[i] + expected_momentum[i];
  }
  const std::span<const float> deltas[] = {delta, other}, phis[] = {phi, theirs};
  std::vector<Digest> phi_digests(digest_count(count)), momentum_digests(digest_count(count));
  take_pull_step({.phi = phi,
                  .momentum = momentum,
                  .deltas = deltas,
                  .phis = phis,
                  .phi_out = theirs,
                  .momentum_out = delta,
                  .alpha = 0.5F,
                  .beta = 0.7F,
                  .gamma = 0.3F,
                  .phi_out_digests = phi_digests,
                  .momentum_out_digests = momentum_digests},
                 2);
  EXPECT_EQ(bits(theirs), bits(expected));
  EXPECT_EQ(bits(delta), bits(expected_momentum));
  EXPECT_EQ(phi_digests, digests(expected));
  EXPECT_EQ(momentum_digests, digests(expected_momentum));
}

// Selects the top k by sorting each chunk by magnitude, with ties to the lowest index.
std::vector<std::int64_t> sorted_top_k(const Vector& matrix, const ChunkGrid& grid, std::size_t k) {
  std::vector<std::int64_t> result;
  for (std::size_t number = 0; number < grid.chunks(); ++number) {
    const ChunkGrid::Chunk chunk = grid.at(number);
    std::vector<std::pair<float, std::int64_t>> all;
    for (std::size_t row = 0; row < chunk.height; ++row) {
      for (std::size_t column = 0; column < chunk.width; ++column) {
        const std::size_t at = (chunk.row + row) * grid.columns + chunk.column + column;
        all.emplace_back(-std::fabs(matrix[at]), static_cast<std::int64_t>(at));
      }
    }
    std::sort(all.begin(), all.end());
    all.resize(chunk.kept(k));
    std::vector<std::int64_t> indices;
    for (const auto& [magnitude, index] : all) indices.push_back(index);
    std::sort(indices.begin(), indices.end());
    result.insert(result.end(), indices.begin(), indices.end());
  }
  return result;
}

// Returns the positions of a payload's entries in ascending order, also of those that are 0.
std::vector<std::int64_t> positions_in(std::vector<std::byte> payload, const ChunkGrid& grid,
                                       std::size_t k) {
  const Vector ones(kSparseTable, 1.0F);
  std::ranges::copy(std::as_bytes(std::span(ones)), payload.begin());
  Vector marks(grid.rows * grid.columns);
  add_sparse(payload, grid, k, 1, marks);
  std::vector<std::int64_t> positions;
  for (std::size_t at = 0; at < marks.size(); ++at) {
    if (marks[at] > 0) positions.push_back(static_cast<std::int64_t>(at));
  }
  return positions;
}

TEST(Sparse, SelectsTheSameEntriesAsSorting) {
  const ChunkGrid grids[] = {{130, 70, 64, 64},
                             {1, 9'000, 1, 4'096},
                             {64, 64, 64, 64},
                             {1, 5, 1, 4'096},
                             {1, 1, 1, 4'096}};
  for (const ChunkGrid& grid : grids) {
    for (const std::size_t k : {std::size_t{1}, std::size_t{64}, std::size_t{600}}) {
      Vector tensor = random_vector(grid.rows * grid.columns, k);
      for (int kind = 0; kind < 3; ++kind) {
        if (kind == 1) {
          for (float& x : tensor) x = std::round(2 * x);  // ties, and zeros of both signs
        } else if (kind == 2) {
          std::fill(tensor.begin(), tensor.end(), 0.0F);
        }
        const std::size_t entries = grid.kept(k);
        std::vector<std::byte> payload(sparse_bytes(entries));
        encode_sparse(tensor, grid, k, payload, 2);
        const auto square = check_sparse(payload, grid, k);
        ASSERT_TRUE(square.has_value());
        Vector values(tensor.size());
        add_sparse(payload, grid, k, 1, values);
        double expected = 0;
        for (const float value : values)
          expected += static_cast<double>(value) * static_cast<double>(value);
        EXPECT_NEAR(*square, expected, 1e-9 * expected);
        std::vector<std::int64_t> top = sorted_top_k(tensor, grid, k);
        std::ranges::sort(top);
        EXPECT_EQ(positions_in(payload, grid, k), top) << grid.columns << ' ' << k << kind;
      }
    }
  }
}

TEST(Sparse, CorruptBytesAreRejectedOrStayInBounds) {
  const ChunkGrid grid{70, 130, 64, 64};
  const std::size_t entries = grid.kept(64);
  std::mt19937_64 random(5);
  std::vector<std::byte> payload(sparse_bytes(entries));
  encode_sparse(random_vector(grid.rows * grid.columns, 1), grid, 64, payload, 1);
  for (int i = 0; i < 2'000; ++i) {
    std::vector<std::byte> broken = payload;
    broken[random() % broken.size()] ^= static_cast<std::byte>(1 + random() % 255);
    if (!check_sparse(broken, grid, 64)) continue;
    ASSERT_EQ(positions_in(broken, grid, 64).size(), entries);
  }
}

}  // namespace outer_test
}  // namespace atoll_core
