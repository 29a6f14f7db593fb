// Runs the fuzz targets on valid inputs with a few bytes changed, cut out or repeated.
// ATOLL_FUZZ_ROUNDS=1000000 runs longer.
#include <gtest/gtest.h>

#include <cstdlib>

#include "../fuzz/targets.h"

namespace atoll_core::fuzz {
namespace fuzz_test {

void mutate(Bytes& bytes, Random& random) {
  for (std::size_t changes = random() % 4; changes > 0 && !bytes.empty(); --changes) {
    const std::size_t at = random() % bytes.size();
    const std::size_t count = std::min<std::size_t>(1 + random() % 64, bytes.size() - at);
    const auto first = bytes.begin() + static_cast<std::ptrdiff_t>(at);
    const auto last = first + static_cast<std::ptrdiff_t>(count);
    switch (random() % 5) {
      case 0:
        *first = static_cast<std::byte>(random());
        break;
      case 1:
        *first ^= static_cast<std::byte>(1u << (random() % 8));
        break;
      case 2:
        std::fill(first, last, std::byte{0xff});
        break;
      case 3:
        bytes.erase(first, last);
        break;
      default: {
        const Bytes copy(first, last);
        const std::size_t to = random() % bytes.size();
        bytes.insert(bytes.begin() + static_cast<std::ptrdiff_t>(to), copy.begin(), copy.end());
      }
    }
  }
}

TEST(Fuzz, ParsersAcceptValidInputAndSurviveTheRest) {
  const char* wanted = std::getenv("ATOLL_FUZZ_ROUNDS");
  const int rounds = wanted == nullptr ? 10'000 : std::atoi(wanted);
  for (const Target& target : kTargets) {
    Random random(1);
    Bytes valid;
    int refused = 0;
    for (int round = 0; round < rounds; ++round) {
      if (round % 20 == 0) {
        valid = target.sample(random);
        ASSERT_TRUE(target.run(valid)) << target.name << ", round " << round;
      }
      Bytes bytes = valid;
      mutate(bytes, random);
      refused += target.run(bytes) ? 0 : 1;
    }
    EXPECT_GT(refused, 0) << target.name;
  }
}

}  // namespace fuzz_test
}  // namespace atoll_core::fuzz
