// Tests that packed payloads round-trip exactly, and that corrupt ones are handled safely.

#include <gtest/gtest.h>

#include <algorithm>
#include <cmath>
#include <cstring>
#include <functional>
#include <queue>
#include <random>
#include <vector>

#include "atoll/base/limits.h"
#include "atoll/packing/code_lengths.h"
#include "atoll/packing/payload.h"
#include "atoll/packing/prefix_code.h"

namespace atoll_core {
namespace packing_test {

using Bytes = std::vector<std::byte>;

// Returns the total bits of a textbook Huffman code without a length limit.
std::uint64_t huffman_bits(const ByteCounts& counts) {
  std::priority_queue<std::uint64_t, std::vector<std::uint64_t>, std::greater<>> nodes;
  for (const std::uint32_t count : counts) {
    if (count > 0) nodes.push(count);
  }
  std::uint64_t bits = 0;
  while (nodes.size() > 1) {
    const std::uint64_t item = nodes.top();
    nodes.pop();
    const std::uint64_t sum = item + nodes.top();
    nodes.pop();
    nodes.push(sum);
    bits += sum;
  }
  return bits;
}

std::uint64_t bits_with(const ByteCounts& counts, const CodeLengths& lengths) {
  std::uint64_t bits = 0;
  for (std::size_t value = 0; value < 256; ++value)
    bits += std::uint64_t{counts[value]} * lengths[value];
  return bits;
}

Bytes gaussian_bytes(std::mt19937& random, std::size_t size, double spread) {
  std::normal_distribution<double> numbers(0, spread);
  Bytes bytes(size);
  for (std::byte& item : bytes) item = static_cast<std::byte>(std::lrint(numbers(random)));
  return bytes;
}

template <typename Number>
Bytes weights(std::mt19937& random, std::size_t count) {
  std::normal_distribution<float> numbers(0, 0.02F);
  Bytes bytes(count * sizeof(Number));
  for (std::size_t i = 0; i < count; ++i) {
    const float number = numbers(random);
    std::uint32_t bits = 0;
    std::memcpy(&bits, &number, 4);
    const auto kept = static_cast<Number>(bits >> 8 * (4 - sizeof(Number)));
    std::memcpy(bytes.data() + i * sizeof(Number), &kept, sizeof(Number));
  }
  return bytes;
}

TEST(CodeLengths, MatchHuffmanWithinTheLimit) {
  std::mt19937 random(1);
  for (int round = 0; round < 300; ++round) {
    ByteCounts counts{};
    std::uniform_int_distribution<unsigned> shift(0, round % 27);
    const auto values = std::uniform_int_distribution<std::size_t>(2, 256)(random);
    for (std::size_t value = 0; value < values; ++value) counts[value] = 1U << shift(random);
    const std::uint64_t best = huffman_bits(counts);
    const CodeLengths lengths = code_lengths(counts, 11);
    EXPECT_TRUE(canonical_codes(lengths, 11).ok());  // complete, and no length above 11
    EXPECT_GE(bits_with(counts, lengths), best);
    if (*std::max_element(lengths.begin(), lengths.end()) < 11) {
      EXPECT_EQ(bits_with(counts, lengths), best);
    }
  }
}

TEST(CodeLengths, InvalidLengthsAreRejected) {
  CodeLengths lengths{};
  EXPECT_FALSE(canonical_codes(lengths, 11).ok());
  lengths[3] = 1;
  EXPECT_FALSE(canonical_codes(lengths, 11).ok());
  lengths[7] = 1;
  EXPECT_TRUE(canonical_codes(lengths, 11).ok());
  lengths[8] = 1;
  EXPECT_FALSE(canonical_codes(lengths, 11).ok());
  lengths[8] = 12;
  EXPECT_FALSE(canonical_codes(lengths, 11).ok());
}

TEST(PrefixCode, RoundTrips) {
  std::mt19937 random(2);
  for (const std::size_t size : {0U, 1U, 2U, 3U, 4U, 5U, 19U, 20U, 21U, 100U, 4097U, 70'001U}) {
    for (const double spread : {0.0, 0.3, 2.0, 40.0, 5000.0}) {
      const Bytes source = gaussian_bytes(random, size, spread);
      const PrefixCode code(source);
      Bytes coded(code.size());
      code.write(coded);
      Bytes decoded(size, std::byte{0x55});
      ASSERT_TRUE(PrefixCode::read(coded, decoded).ok()) << size << " " << spread;
      EXPECT_EQ(decoded, source);
    }
  }
}

TEST(Payload, CompressesTypicalWeights) {
  std::mt19937 random(3);
  const Bytes fp32 = weights<std::uint32_t>(random, 65'536);
  const Bytes bf16 = weights<std::uint16_t>(random, 65'539);
  const Bytes codes = gaussian_bytes(random, 100'001, 30);
  const Bytes zeros(50'000);
  const auto packed_ratio = [](const Bytes& payload) {
    const Packed kept = pack(payload, 0);
    const auto packed = kept.bytes;
    const auto size = unpacked_size(packed);
    EXPECT_EQ(size.value(), payload.size());
    Bytes decoded(payload.size(), std::byte{0x55});
    EXPECT_TRUE(unpack(packed, decoded).ok());
    EXPECT_EQ(decoded, payload);
    return static_cast<double>(packed.size()) / static_cast<double>(payload.size());
  };
  EXPECT_LT(packed_ratio(fp32), 0.85);
  EXPECT_LT(packed_ratio(bf16), 0.69);
  EXPECT_LT(packed_ratio(codes), 0.89);
  EXPECT_LT(packed_ratio(zeros), 0.01);
}

TEST(Payload, IsNotPackedBelowTheMinimumSaving) {
  std::mt19937 random(4);
  EXPECT_TRUE(pack(gaussian_bytes(random, 65'536, 1e6), 0).bytes.empty());  // noise
  const Bytes fp32 = weights<std::uint32_t>(random, 65'536);
  EXPECT_TRUE(pack(fp32, 0.25).bytes.empty());
  EXPECT_FALSE(pack(fp32, 0.1).bytes.empty());
  EXPECT_TRUE(pack(Bytes(kMinPackedBytes - 1), 0).bytes.empty());
}

TEST(Payload, CorruptInputIsHandledSafely) {
  std::mt19937 random(5);
  const Packed kept = pack(weights<std::uint32_t>(random, 4'096), 0);
  const Bytes good(kept.bytes.begin(), kept.bytes.end());
  std::size_t refused = 0;
  for (int round = 0; round < 3'000; ++round) {
    Bytes bad = good;
    std::uniform_int_distribution<std::size_t> at(0, bad.size() - 1);
    const std::size_t part = round % 2 == 0 ? bad.size() : 200;  // odd rounds target the header
    for (int i = 0; i < 1 + round % 3; ++i) {
      bad[at(random) % part] ^= static_cast<std::byte>(random());
    }
    if (round % 5 == 0) bad.resize(at(random));
    // Copy to an allocation of the exact size, so that sanitizers detect over-reads.
    const Bytes exact(bad.begin(), bad.end());
    const auto size = unpacked_size(exact);
    if (!size) {
      ++refused;
      continue;
    }
    ASSERT_LE(size.value(), limits::kMaxPayload);
    Bytes out(size.value());
    refused += unpack(exact, out).ok() ? 0 : 1;
  }
  EXPECT_GT(refused, 500U);
}

}  // namespace packing_test
}  // namespace atoll_core
