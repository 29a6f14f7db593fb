// Compares the byte-plane kernels with byte-by-byte indexing.

#include "atoll/kernels/planes.h"

#include <gtest/gtest.h>

#include <random>
#include <vector>

namespace atoll_core {
namespace planes_test {

TEST(Planes, SplitByBytePositionAndJoinBack) {
  std::mt19937_64 random(1);
  for (const std::size_t width : {2U, 4U, 8U}) {
    for (const std::size_t count : {0U, 1U, 7U, 4095U, 4096U, 4097U, 10000U}) {
      std::vector<std::byte> numbers(count * width);
      for (std::byte& value : numbers) value = static_cast<std::byte>(random());
      std::vector<std::byte> planes(numbers.size());
      split_planes(numbers, width, planes);
      for (std::size_t i = 0; i < numbers.size(); ++i) {
        ASSERT_EQ(planes[i % width * count + i / width], numbers[i]) << width << " " << count;
      }
      std::vector<std::byte> joined(numbers.size());
      join_planes(planes, width, joined);
      EXPECT_EQ(joined, numbers);
    }
  }
}

}  // namespace planes_test
}  // namespace atoll_core
