// Tests that Workers runs every piece once, and that results do not depend on the thread count.
#include <gtest/gtest.h>

#include <atomic>
#include <cstring>
#include <random>
#include <vector>

#include "atoll/base/workers.h"
#include "atoll/collective/plans/operand.h"

namespace atoll_core::testing {
namespace workers_test {

TEST(Workers, RunEveryPieceExactlyOnce) {
  for (const unsigned threads : {1u, 2u, 5u}) {
    Workers workers(threads);
    EXPECT_EQ(workers.threads(), threads);
    std::vector<int> done(37, 0);
    // `done` needs no synchronization: each piece has one thread, and run() joins them.
    for (int round = 1; round <= 2'000; ++round) {
      workers.run(1 + static_cast<std::uint32_t>(round) % 37,
                  [&](std::uint32_t piece) { ++done[piece]; });
    }
    for (std::uint32_t piece = 0; piece < done.size(); ++piece) {
      int wanted = 0;
      for (int round = 1; round <= 2'000; ++round) {
        wanted += static_cast<std::uint32_t>(round) % 37 >= piece ? 1 : 0;
      }
      EXPECT_EQ(done[piece], wanted) << "piece " << piece << " of " << threads << " threads";
    }
  }
}

TEST(Workers, WakeUpForNewWork) {
  Workers workers(2);
  for (int round = 0; round < 20; ++round) {
    // The pieces wait for each other, so a single thread would hang.
    std::atomic<bool> first{false};
    std::atomic<bool> second{false};
    workers.run(2, [&](std::uint32_t piece) {
      (piece == 0 ? first : second) = true;
      while (!first || !second) std::this_thread::yield();
    });
    std::this_thread::sleep_for(std::chrono::microseconds(100 * (round % 3)));
  }
}

TEST(Workers, PartsAreAlignedAndCoverTheRange) {
  Workers workers(3);
  for (const std::size_t length :
       {std::size_t{0}, std::size_t{5}, 2 * Workers::kMinParallelBytes,
        3 * Workers::kMinParallelBytes + 77, 64 * Workers::kMinParallelBytes}) {
    std::vector<std::uint8_t> covered(length, 0);
    std::atomic<int> parts{0};
    parallel_ranges(&workers, length, 1024, [&](std::size_t begin, std::size_t end) {
      ++parts;
      EXPECT_EQ(begin % 1024, 0u);
      for (std::size_t at = begin; at < end; ++at) ++covered[at];
    });
    EXPECT_EQ(std::count(covered.begin(), covered.end(), 1), static_cast<long>(length));
    EXPECT_EQ(parts > 1, length >= 2 * Workers::kMinParallelBytes);
  }
}

// Runs a large vector through the methods of Operand, and returns all results.
std::vector<std::byte> operand_results(CodecId codec, DType dtype, double weight,
                                       Workers* workers) {
  constexpr std::size_t kBytes = 1'000'000;
  std::vector<std::byte> in(kBytes);
  std::vector<std::byte> sum(kBytes);
  std::mt19937 random(5);
  for (std::size_t i = 0; i < kBytes / 4; ++i) {
    const float value = static_cast<float>(random()) / 1e7f - 200.0f;
    const auto integer = static_cast<std::uint32_t>(random());
    std::memcpy(in.data() + 4 * i,
                dtype == DType::f32 ? static_cast<const void*>(&value) : &integer, 4);
  }
  Weights weights;
  weights.begin(1, 0, weight);
  PlanSetup setup;
  setup.in = in;
  setup.out = sum;
  setup.dtype = dtype;
  setup.reduction = Reduction::avg;
  setup.codec = {.id = codec, .rounding = Rounding::stochastic, .seed = 11};
  setup.weights = &weights;
  setup.workers = workers;
  Operand operand(setup);
  const Payload payload = operand.own_payload(0, kBytes);
  std::vector<std::byte> all(payload.bytes.begin(), payload.bytes.end());
  operand.put(sum, payload.bytes);
  operand.add(sum, payload.bytes);
  operand.add_own(sum, 0);
  all.insert(all.end(), sum.begin(), sum.end());
  operand.put_own_plus(sum, 0, payload.bytes);
  operand.finish(sum, weights);
  if (operand.coded()) (void)operand.seal(sum, 0);
  all.insert(all.end(), sum.begin(), sum.end());
  EXPECT_EQ(operand.report().non_finite, 0u);
  return all;
}

TEST(Workers, DoNotChangeSumsOrEncodings) {
  Workers two(2);
  Workers seven(7);
  for (std::size_t codec = 0; codec < kCodecs; ++codec) {
    for (const double weight : {1.0, 0.3}) {
      const auto id = static_cast<CodecId>(codec);
      const std::vector<std::byte> alone = operand_results(id, DType::f32, weight, nullptr);
      EXPECT_EQ(alone, operand_results(id, DType::f32, weight, &two)) << codec_name(id);
      EXPECT_EQ(alone, operand_results(id, DType::f32, weight, &seven)) << codec_name(id);
    }
  }
  EXPECT_EQ(operand_results(CodecId::fp32, DType::i32, 1, nullptr),
            operand_results(CodecId::fp32, DType::i32, 1, &seven));
  EXPECT_EQ(operand_results(CodecId::fp32, DType::bf16, 1, nullptr),
            operand_results(CodecId::fp32, DType::bf16, 1, &seven));
}

}  // namespace workers_test
}  // namespace atoll_core::testing
