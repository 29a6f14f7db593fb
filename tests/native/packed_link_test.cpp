// Tests that packed payloads arrive unchanged and take fewer bytes.

#include <gtest/gtest.h>

#include <algorithm>
#include <array>
#include <memory>
#include <random>
#include <vector>

#include "atoll/base/endian.h"
#include "island.h"
#include "raw_peer.h"

namespace atoll_core::testing {
namespace packed_link_test {

std::vector<float> weights(unsigned seed, std::size_t count) {
  std::mt19937 random(seed);
  std::normal_distribution<float> numbers(0, 0.02F);
  std::vector<float> result(count);
  for (float& one : result) one = numbers(random);
  return result;
}

void always(EngineOptions& options) {
  options.packing = Packing::always;
}
void never(EngineOptions& options) {
  options.packing = Packing::never;
}

std::uint64_t saved(const Island& island) {
  std::uint64_t bytes = 0;
  for (const LinkStats& link : island.engine->stats().links) bytes += link.saved_bytes;
  return bytes;
}

std::vector<std::vector<float>> sums(Atoll& atoll, CodecId codec) {
  constexpr std::size_t kCount = 300'001;
  std::vector<std::vector<float>> in;
  std::vector<std::vector<float>> out;
  std::vector<OpId> ops;
  for (unsigned i = 0; i < atoll.size(); ++i) {
    in.push_back(weights(i, kCount));
    out.emplace_back(kCount);
  }
  for (std::size_t i = 0; i < atoll.size(); ++i) {
    OpRequest request;
    request.kind = OpKind::all_reduce;
    request.codec = Codec{codec, Rounding::nearest, 0};
    request.count = kCount;
    request.in = std::as_bytes(std::span(in[i]));
    request.out = std::as_writable_bytes(std::span(out[i]));
    ops.push_back(atoll[i].submit(request));
  }
  for (std::size_t i = 0; i < ops.size(); ++i) {
    EXPECT_EQ(atoll[i].code(ops[i]), Code::ok);
  }
  return out;
}

TEST(PackedLink, SumsAreBitIdentical) {
  Atoll packing(3, always);
  Atoll plain(3, never);
  for (const CodecId codec : {CodecId::fp32, CodecId::int8, CodecId::fp4}) {
    const auto expected = sums(plain, codec);
    const std::uint64_t before = saved(packing[0]);
    // The first frames may be sent before the peers have announced that they unpack.
    for (int round = 0; round < 1'000 && saved(packing[0]) == before; ++round) {
      ASSERT_EQ(sums(packing, codec), expected);
    }
    EXPECT_GT(saved(packing[0]), before);
  }
  EXPECT_EQ(saved(plain[0]), 0U);
}

TEST(PackedLink, StateTransferIsPacked) {
  Atoll atoll(2, always);
  const auto state = std::make_shared<std::vector<float>>(weights(7, 2'000'003));
  const auto bytes = std::as_bytes(std::span(*state));
  atoll[0].engine->publish({3, {bytes, bytes}, state});
  std::vector<std::byte> out(bytes.size());
  for (int round = 0; round < 1'000 && saved(atoll[0]) < bytes.size() / 8; ++round) {
    const auto op = atoll[1].engine->fetch(atoll[0].id, 3, 1, 0, out, kTimeout);
    ASSERT_EQ(atoll[1].code(op.value()), Code::ok);
    ASSERT_TRUE(std::equal(out.begin(), out.end(), bytes.begin()));
  }
  EXPECT_GE(saved(atoll[0]), bytes.size() / 8);
}

// A peer of an older release does not set kUnpacks in its heartbeats.
TEST(PackedLink, AnOlderPeerGetsUnpackedPayloads) {
  EngineOptions options = options_of(1);
  always(options);
  Island holder(options);
  const auto state = std::make_shared<std::vector<float>>(weights(7, 100'000));
  const auto bytes = std::as_bytes(std::span(*state));
  holder.engine->publish({3, {bytes, bytes}, state});
  const RawPeer peer = linked_raw_peer(holder, 2);
  peer.send(FrameHeader{});  // its heartbeat
  std::array<std::byte, 8> wanted{};
  store_le(wanted.data(), std::uint64_t{bytes.size()});
  peer.send(FrameHeader{.type = FrameType::state_request, .channel = 1, .length = 8, .epoch = 3},
            wanted);
  std::vector<std::byte> result;
  while (result.size() < bytes.size()) {
    const auto header = parse_header(peer.receive(kHeaderBytes));
    ASSERT_TRUE(header.ok());
    const auto payload = peer.receive(header.value().length);
    if (header.value().type != FrameType::state_data) continue;
    ASSERT_FALSE(is_packed(header.value()));
    result.insert(result.end(), payload.begin(), payload.end());
  }
  EXPECT_TRUE(std::equal(result.begin(), result.end(), bytes.begin(), bytes.end()));
}

}  // namespace packed_link_test
}  // namespace atoll_core::testing
