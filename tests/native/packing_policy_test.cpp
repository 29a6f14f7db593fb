// Tests when PackingPolicy decides that packing pays.

#include "atoll/net/packing_policy.h"

#include <gtest/gtest.h>

namespace atoll_core {
namespace packing_policy_test {

constexpr std::size_t kFrame = 256u << 10;

// Sends at this rate for a second, without a pause.
void send(PackingPolicy& policy, double bytes_per_s, Nanos& now) {
  policy.begin_sending(now);
  policy.min_saving(now);
  now += kSecond;
  policy.sent(static_cast<std::size_t>(bytes_per_s));
  policy.min_saving(now);
  policy.end_sending(now);
}

TEST(PackingPolicy, NothingIsPackedBeforeTheLineIsKnown) {
  PackingPolicy policy;
  EXPECT_EQ(policy.min_saving(0), 1);
  policy.begin_sending(0);
  policy.sent(1'000'000);
  EXPECT_EQ(policy.min_saving(kMillisecond), 1);
}

TEST(PackingPolicy, PacksOnlyOnSlowLines) {
  PackingPolicy policy;
  Nanos now = 0;
  policy.record_cost(kFrame, 250 * kMicrosecond);  // about 1 GB/s
  send(policy, 12.5e6, now);                       // 100 Mbit/s
  EXPECT_LT(policy.min_saving(now), 0.03);
  send(policy, 125e6, now);
  EXPECT_NEAR(policy.min_saving(now), 0.25, 0.03);  // bf16 saves more, fp32 does not
  send(policy, 2e9, now);
  EXPECT_EQ(policy.min_saving(now), 1);
}

TEST(PackingPolicy, IgnoresIdleTime) {
  PackingPolicy policy;
  Nanos now = 0;
  for (int i = 0; i < 5; ++i) {
    send(policy, 1e9, now);
    now += 100 * kSecond;
  }
  EXPECT_NEAR(policy.bytes_per_s(), 1e9, 1e7);
}

TEST(PackingPolicy, LinksShareTheLine) {
  PackingPolicy policy;
  policy.begin_sending(0);
  policy.begin_sending(0);
  policy.sent(100'000'000);
  policy.sent(100'000'000);
  policy.min_saving(kSecond);
  EXPECT_NEAR(policy.bytes_per_s(), 2e8, 1);
}

TEST(PackingPolicy, RecoversFromBadCostSamples) {
  PackingPolicy policy;
  Nanos now = 0;
  send(policy, 125e6, now);
  for (int i = 0; i < 30; ++i) policy.record_cost(kFrame, kSecond);
  EXPECT_EQ(policy.min_saving(now), 1);
  int tries = 0;
  while (policy.min_saving(now) == 1 && tries < 10'000) ++tries;
  EXPECT_LT(tries, 10'000);
}

}  // namespace packing_policy_test
}  // namespace atoll_core
