#include "atoll/kernels/feedback.h"

#include "atoll/base/result.h"
#include "atoll/codec/ternary.h"
#include "atoll/kernels/pass.h"

namespace atoll_core {

using kernels::for_each_chunk;
using kernels::kTile;
using kernels::Tile;
using kernels::TileWriter;

namespace {

static_assert(kTile % kCodecBlock == 0);

// Calls tile(first element, element count, encoded offset) for each tile of a vector.
template <class Each>
void for_each_tile(std::size_t elements, CodecId codec, unsigned threads, const Each& tile) {
  const std::size_t tile_bytes = encoded_bytes(codec, kTile);
  for_each_chunk(elements, threads, [&](std::size_t, std::size_t begin, std::size_t count) {
    for (std::size_t first = begin; first < begin + count; first += kTile) {
      tile(first, std::min(kTile, begin + count - first), first / kTile * tile_bytes);
    }
    kernels::tiles().flush();
  });
}

void check_layer(const FeedbackLayer& layer, std::size_t wire_bytes) {
  const std::size_t elements = layer.delta.size();
  check((layer.e.empty() || layer.e.size() == elements) &&
            (layer.h.empty() || layer.h.size() == elements) &&
            wire_bytes == encoded_bytes(layer.codec, elements),
        "error feedback: the spans differ in length");
}

}  // namespace

void feed_back(const FeedbackStep& step, unsigned threads) {
  const std::size_t elements = step.delta.size();
  check(step.residual.size() == elements && step.message.size() == elements &&
            step.left.size() == elements,
        "feed_back: the spans differ in length");
  const kernels::Tiles& tiles = kernels::tiles();
  const CodecKernels& codec = kernels_for(step.codec, best_isa());
  const TileWriter writer(elements, step.left.data(), step.residual.data());
  for_each_tile(
      elements, step.codec, threads, [&](std::size_t first, std::size_t length, std::size_t) {
        alignas(64) Tile x;
        alignas(64) std::array<std::byte, sizeof(Tile) + kTile> wire;  // fits any codec
        float* const sent = step.message.data() + first;
        tiles.add(step.residual.data() + first, step.delta.data() + first, x.data(), length);
        tiles.scale(x.data(), sent, length, step.weight);
        (void)codec.encode(sent, length, wire.data(), Codec{step.codec}, first);
        if (step.ternary && step.codec == CodecId::two_bit) {
          make_ternary_where_needed({sent, length},
                                    {wire.data(), encoded_bytes(step.codec, length)});
        }
        codec.decode(wire.data(), length, sent);
        tiles.unscale(sent, x.data(), length, step.weight);
        writer.write(step.left.data() + first, x.data(), length);
      });
}

void encode_fed(const FeedbackLayer& layer, float eta, std::span<std::byte> wire,
                unsigned threads) {
  check_layer(layer, wire.size());
  const kernels::Tiles& tiles = kernels::tiles();
  const CodecKernels& codec = kernels_for(layer.codec, best_isa());
  const auto tile = [&](std::size_t first, std::size_t length, std::size_t offset) {
    alignas(64) Tile sum;
    alignas(64) Tile difference;
    const float* x = layer.delta.data() + first;
    if (!layer.e.empty()) {
      tiles.scale(layer.e.data() + first, sum.data(), length, eta);
      tiles.add(sum.data(), x, sum.data(), length);
      x = sum.data();
    }
    if (!layer.h.empty()) {
      tiles.subtract(x, layer.h.data() + first, difference.data(), length);
      x = difference.data();
    }
    (void)codec.encode(x, length, wire.data() + offset, Codec{layer.codec}, first);
  };
  for_each_tile(layer.delta.size(), layer.codec, threads, tile);
}

void settle_fed(const FeedbackLayer& layer, std::span<const std::byte> wire, unsigned threads) {
  check_layer(layer, wire.size());
  const kernels::Tiles& tiles = kernels::tiles();
  const CodecKernels& codec = kernels_for(layer.codec, best_isa());
  const auto tile = [&](std::size_t first, std::size_t length, std::size_t offset) {
    if (!layer.e.empty()) {
      alignas(64) Tile decoded;
      float* const e = layer.e.data() + first;
      codec.decode(wire.data() + offset, length, decoded.data());
      tiles.add(e, layer.delta.data() + first, e, length);
      if (!layer.h.empty()) tiles.accumulate(layer.h.data() + first, e, length, -1);
      tiles.accumulate(decoded.data(), e, length, -1);
    }
    if (!layer.h.empty()) codec.decode_add(wire.data() + offset, length, layer.h.data() + first);
  };
  for_each_tile(layer.delta.size(), layer.codec, threads, tile);
}

void decode_mean(CodecId id, std::span<const WeightedWire> wires, float total,
                 std::span<const float> before, std::span<float> out, unsigned threads) {
  check(before.empty() || before.size() == out.size(), "decode_mean: the spans differ in length");
  for (const WeightedWire& wire : wires) {
    check(wire.bytes.size() == encoded_bytes(id, out.size()), "decode_mean: bytes of another size");
  }
  const kernels::Tiles& tiles = kernels::tiles();
  const CodecKernels& codec = kernels_for(id, best_isa());
  for_each_tile(out.size(), id, threads,
                [&](std::size_t first, std::size_t length, std::size_t offset) {
                  alignas(64) Tile sum{};
                  alignas(64) Tile decoded;
                  for (const WeightedWire& wire : wires) {
                    codec.decode(wire.bytes.data() + offset, length, decoded.data());
                    tiles.accumulate(decoded.data(), sum.data(), length, wire.weight);
                  }
                  tiles.divide(sum.data(), length, total);
                  if (!before.empty())
                    tiles.add(sum.data(), before.data() + first, sum.data(), length);
                  tiles.store(out.data() + first, sum.data(), length);
                });
}

}  // namespace atoll_core
