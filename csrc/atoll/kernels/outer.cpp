#include "atoll/kernels/outer.h"

#include <algorithm>
#include <atomic>
#include <cstring>
#include <optional>

#include "atoll/base/parallel.h"
#include "atoll/base/result.h"
#include "atoll/kernels/half.h"
#include "atoll/kernels/pass.h"

namespace atoll_core {

using kernels::by_chunks;
using kernels::ChunkDigest;
using kernels::kTile;
using kernels::Oddness;
using kernels::Tile;
using kernels::Writer;

namespace {

const std::byte* bytes(const float* data) {
  return reinterpret_cast<const std::byte*>(data);
}

// The digest of one chunk of one vector, if it is wanted.
class Wanted {
 public:
  Wanted(Digests digests, std::size_t chunk, std::size_t count) {
    if (digests.empty()) return;
    to_ = &digests[chunk];
    digest_.emplace(count * sizeof(float));
  }
  // `input` is a tile that the pass has just read; the one behind it is prefetched.
  void pass(const float* tile, std::size_t count, const float* input) {
    if (to_ != nullptr) digest_->pass(bytes(tile), count * sizeof(float), input + count);
  }
  void finish(const float* chunk) {
    if (to_ != nullptr) *to_ = digest_->finish(bytes(chunk));
  }

 private:
  Digest* to_ = nullptr;
  std::optional<ChunkDigest> digest_;
};

void check_digests(Digests digests, std::size_t elements) {
  check(digests.empty() || digests.size() == digests_of(elements),
        "outer kernels: digests of another vector");
}

// A parameter's part of a tile: `count` numbers from the tile's `at` on.
struct Piece {
  const Parameter* parameter;
  std::size_t first;  // index within the parameter
  std::size_t at, count;
};

// Calls piece(Piece) for what the parameters have in [begin, begin + count); `from` is the first of
// them that may, and moves on.
template <class Each>
void pieces_in(std::span<const Parameter> parameters, std::size_t& from, std::size_t begin,
               std::size_t count, const Each& each) {
  const std::size_t end = begin + count;
  while (from < parameters.size() && parameters[from].begin + parameters[from].count <= begin) {
    ++from;
  }
  for (std::size_t i = from; i < parameters.size() && parameters[i].begin < end; ++i) {
    const Parameter& one = parameters[i];
    const std::size_t first = std::max(begin, one.begin);
    const std::size_t last = std::min(end, one.begin + one.count);
    if (first < last) each(Piece{&one, first - one.begin, first - begin, last - first});
  }
}

std::size_t first_at(std::span<const Parameter> parameters, std::size_t begin) {
  const auto ends_before = [](const Parameter& one, std::size_t at) {
    return one.begin + one.count <= at;
  };
  const auto found = std::lower_bound(parameters.begin(), parameters.end(), begin, ends_before);
  return static_cast<std::size_t>(found - parameters.begin());
}

// With `whole`, the parameters must cover the vector without gaps.
void check_parameters(std::span<const Parameter> parameters, std::size_t elements, bool whole) {
  std::size_t end = 0;
  for (const Parameter& one : parameters) {
    check(whole ? one.begin == end : one.begin >= end,
          "outer kernels: parameters are not one behind the other");
    end = one.begin + one.count;
  }
  check(whole ? end == elements : end <= elements, "outer kernels: parameters of another vector");
}

using Halves = const std::uint16_t*;

// The parameter's numbers as fp32: where they lie, or in `room`.
const float* widened(const Piece& piece, float* room) {
  const std::byte* const values = piece.parameter->values;
  if (piece.parameter->dtype == DType::f32) {
    return reinterpret_cast<const float*>(values) + piece.first;
  }
  const Halves halves = reinterpret_cast<Halves>(values) + piece.first;
  if (piece.parameter->dtype == DType::bf16) {
    for (std::size_t i = 0; i < piece.count; ++i) room[i] = kernels::bf16_to_float(halves[i]);
  } else {
    for (std::size_t i = 0; i < piece.count; ++i) room[i] = kernels::fp16_to_float(halves[i]);
  }
  return room;
}

// `theta` as a parameter of that precision can hold it: where it lies, or in `room`.
const float* rounded(DType precision, const float* theta, std::size_t count, float* room) {
  if (precision == DType::f32) return theta;
  if (precision == DType::bf16) {
    for (std::size_t i = 0; i < count; ++i) {
      room[i] = kernels::bf16_to_float(kernels::float_to_bf16(theta[i]));
    }
  } else {
    for (std::size_t i = 0; i < count; ++i) {
      room[i] = kernels::fp16_to_float(kernels::float_to_fp16(theta[i]));
    }
  }
  return room;
}

void narrow(const float* theta, const Piece& piece, const Writer& writer) {
  std::byte* const values = piece.parameter->values;
  if (piece.parameter->dtype == DType::f32) {
    writer.write(reinterpret_cast<float*>(values) + piece.first, theta, piece.count);
    return;
  }
  auto* const halves = reinterpret_cast<std::uint16_t*>(values) + piece.first;
  if (piece.parameter->dtype == DType::bf16) {
    for (std::size_t i = 0; i < piece.count; ++i) halves[i] = kernels::float_to_bf16(theta[i]);
  } else {
    for (std::size_t i = 0; i < piece.count; ++i) halves[i] = kernels::float_to_fp16(theta[i]);
  }
}

}  // namespace

bool take_delta(const DeltaStep& step, unsigned threads) {
  const std::size_t elements = step.theta.size();
  const bool feeds = !step.residual.empty();
  check(step.delta.size() == elements && (!feeds || step.residual.size() == elements),
        "take_delta: the spans differ in length");
  check_parameters(step.parameters, elements, true);
  check_digests(step.of_theta, elements);
  float* const delta = step.delta.data();
  const bool in_place = !step.parameters.empty() &&
                        step.parameters[0].values == reinterpret_cast<std::byte*>(delta);
  const Writer writer(elements, delta, in_place ? delta : step.residual.data());
  std::atomic<Oddness> odd{0};
  by_chunks(elements, threads, [&](std::size_t number, std::size_t begin, std::size_t count) {
    Wanted digest(step.of_theta, number, count);
    std::size_t from = first_at(step.parameters, begin);
    Oddness found = 0;
    alignas(64) Tile out;
    alignas(64) Tile start;
    alignas(64) Tile wide;
    for (std::size_t at = begin; at < begin + count; at += kTile) {
      const std::size_t length = std::min(kTile, begin + count - at);
      const float* const old = step.theta.data() + at;
      pieces_in(step.parameters, from, at, length, [&](const Piece& piece) {
        const DType precision = piece.parameter->precision;
        found |= kernels::tiles().subtract(
            rounded(precision, old + piece.at, piece.count, start.data()),
            widened(piece, wide.data()), out.data() + piece.at, piece.count);
      });
      if (step.reversed) kernels::tiles().scale(out.data(), out.data(), length, -1);
      if (feeds) {
        found |= kernels::tiles().accumulate(step.residual.data() + at, out.data(), length,
                                             step.decay);
      }
      digest.pass(old, length, old);
      writer.write(delta + at, out.data(), length);
    }
    digest.finish(step.theta.data() + begin);
    writer.flush();
    odd |= found;
  });
  return (odd & kernels::kNotFinite) == 0;
}

void hand_out(std::span<const float> theta, std::span<const Parameter> parameters,
              unsigned threads) {
  check_parameters(parameters, theta.size(), false);
  const Writer writer(theta.size(), nullptr, theta.data());
  by_chunks(theta.size(), threads, [&](std::size_t, std::size_t begin, std::size_t count) {
    std::size_t from = first_at(parameters, begin);
    pieces_in(parameters, from, begin, count,
              [&](const Piece& piece) { narrow(theta.data() + begin + piece.at, piece, writer); });
    writer.flush();
  });
}

bool take_outer_step(const OuterStep& step, unsigned threads) {
  const std::size_t elements = step.theta.size();
  const bool moves = !step.momentum.empty() || !step.momentum_out.empty();
  check(step.theta_out.size() == elements && step.sum.size() == elements &&
            (!moves || (step.momentum.size() == elements && step.momentum_out.size() == elements)),
        "take_outer_step: the spans differ in length");
  check_digests(step.of_theta_out, elements);
  check_digests(step.of_momentum_out, elements);
  check_digests(step.of_momentum, elements);
  const Writer theta_writer(elements, step.theta_out.data(), step.sum.data());
  const Writer momentum_writer(elements, step.momentum_out.data(), step.sum.data());
  std::atomic<Oddness> odd{0};
  by_chunks(elements, threads, [&](std::size_t number, std::size_t begin, std::size_t count) {
    Wanted theta(step.of_theta_out, number, count);
    Wanted momentum(step.of_momentum_out, number, count);
    Wanted old_momentum(step.of_momentum, number, count);
    Oddness found = 0;
    alignas(64) Tile to;
    alignas(64) Tile velocity;
    for (std::size_t at = begin; at < begin + count; at += kTile) {
      const std::size_t length = std::min(kTile, begin + count - at);
      const float* const old = step.theta.data() + at;
      const float* const sum = step.sum.data() + at;
      if (moves) {
        const float* const before = step.momentum.data() + at;
        found |= kernels::tiles().nesterov(old, before, sum, to.data(), velocity.data(), length,
                                           step.inverse_weight, step.eta, step.mu);
        old_momentum.pass(before, length, before);
        momentum.pass(velocity.data(), length, sum);
        momentum_writer.write(step.momentum_out.data() + at, velocity.data(), length);
      } else {
        found |= kernels::tiles().descend(old, sum, to.data(), length, step.inverse_weight,
                                          step.eta);
      }
      theta.pass(to.data(), length, old);
      theta_writer.write(step.theta_out.data() + at, to.data(), length);
    }
    theta.finish(step.theta_out.data() + begin);
    if (moves) {
      momentum.finish(step.momentum_out.data() + begin);
      old_momentum.finish(step.momentum.data() + begin);
    }
    theta_writer.flush();
    momentum_writer.flush();
    odd |= found;
  });
  return (odd & kernels::kNotFinite) == 0;
}

void take_pull_step(const PullStep& step, unsigned threads) {
  const std::size_t elements = step.phi.size();
  check(step.momentum.size() == elements && step.phi_out.size() == elements &&
            step.momentum_out.size() == elements && !step.deltas.empty() && !step.phis.empty(),
        "take_pull_step: the spans differ in length");
  for (const auto group : {step.deltas, step.phis}) {
    for (const auto one : group) {
      check(one.size() == elements, "take_pull_step: the spans differ in length");
    }
  }
  check_digests(step.of_phi_out, elements);
  check_digests(step.of_momentum_out, elements);
  by_chunks(elements, threads, [&](std::size_t number, std::size_t begin, std::size_t count) {
    Wanted new_phi(step.of_phi_out, number, count);
    Wanted new_momentum(step.of_momentum_out, number, count);
    alignas(64) Tile delta;
    alignas(64) Tile phi;
    const auto mean = [](std::span<const std::span<const float>> of, std::size_t at,
                         std::size_t length, float* out) {
      std::memcpy(out, of[0].data() + at, length * sizeof(float));
      for (const auto one : of.subspan(1)) {
        kernels::tiles().add(out, one.data() + at, out, length);
      }
      kernels::tiles().divide(out, length, static_cast<float>(of.size()));
    };
    for (std::size_t at = begin; at < begin + count; at += kTile) {
      const std::size_t length = std::min(kTile, begin + count - at);
      mean(step.deltas, at, length, delta.data());
      mean(step.phis, at, length, phi.data());
      kernels::tiles().pull(step.phi.data() + at, step.momentum.data() + at, phi.data(),
                            delta.data(), length, step.alpha, step.beta, step.gamma);
      std::memcpy(step.phi_out.data() + at, phi.data(), length * sizeof(float));
      std::memcpy(step.momentum_out.data() + at, delta.data(), length * sizeof(float));
      new_phi.pass(phi.data(), length, step.deltas[0].data() + at);
      new_momentum.pass(delta.data(), length, step.phi.data() + at);
    }
    new_phi.finish(step.phi_out.data() + begin);
    new_momentum.finish(step.momentum_out.data() + begin);
  });
}

bool all_finite(std::span<const float> vector, unsigned threads) {
  std::atomic<Oddness> odd{0};
  by_chunks(vector.size(), threads, [&](std::size_t, std::size_t begin, std::size_t count) {
    odd |= kernels::tiles().look(vector.data() + begin, count);
  });
  return (odd & kernels::kNotFinite) == 0;
}

void digest_chunks(std::span<const std::byte> memory, Digests out, unsigned threads) {
  check(out.size() == (memory.size() + kDigestChunk - 1) / kDigestChunk,
        "digest_chunks: digests of another size");
  in_pieces(out.size(), threads, [&](std::size_t number) {
    const std::size_t begin = number * kDigestChunk;
    out[number] = digest_of_chunk(
        memory.subspan(begin, std::min(kDigestChunk, memory.size() - begin)));
  });
}

}  // namespace atoll_core
