// Binds the kernels of an outer round: outer.h, feedback.h and sparse.h in atoll/kernels. The GIL
// is released while a kernel runs.
#include <pybind11/stl.h>

#include <algorithm>
#include <tuple>
#include <vector>

#include "atoll/base/limits.h"
#include "atoll/kernels/feedback.h"
#include "atoll/kernels/outer.h"
#include "atoll/kernels/sparse.h"
#include "binding/convert.h"

namespace atoll_core::binding {

namespace {

py::bytes from_digests(const std::vector<Digest>& digests) {
  return from_bytes(std::as_bytes(std::span(digests)));
}

DType to_precision(const std::string& name) {
  const DType dtype = to_dtype(name);
  if (dtype != DType::f32 && dtype != DType::bf16 && dtype != DType::f16) {
    throw invalid("a parameter is float32, bfloat16 or float16, not " + name);
  }
  return dtype;
}

// (values, offset in the vector, element count, dtype of `values`, dtype in the model)
using PyParameter = std::tuple<Buffer, std::uint64_t, std::uint64_t, std::string, std::string>;

// With `whole`, the parameters are read and must cover the vector. Otherwise they are written and
// may have gaps.
std::vector<Parameter> to_parameters(const std::vector<PyParameter>& given, std::uint64_t count,
                                     bool whole) {
  std::vector<Parameter> parameters;
  parameters.reserve(given.size());
  std::uint64_t end = 0;
  for (const auto& [values, begin, elements, dtype, precision] : given) {
    if ((whole ? begin != end : begin < end) || elements > count || begin > count - elements) {
      throw invalid("parameters do not lie one behind the other in their vector");
    }
    end = begin + elements;
    const DType buffer_dtype = to_precision(dtype);
    parameters.push_back({.values = checked_memory(values, elements, buffer_dtype, !whole).data(),
                          .dtype = buffer_dtype,
                          .begin = begin,
                          .count = elements,
                          .precision = to_precision(precision)});
  }
  if (whole && end != count) throw invalid("the parameters are not all of their vector");
  return parameters;
}

std::pair<bool, py::bytes> py_take_delta(Buffer theta, const std::vector<PyParameter>& parameters,
                                         Buffer delta, std::uint64_t count, Buffer residual,
                                         float decay, bool reversed, unsigned threads) {
  const std::vector<Parameter> from = to_parameters(parameters, count, true);
  if (reversed && !is_omitted(residual)) throw invalid("a residual goes with theta - parameters");
  std::vector<Digest> theta_digests(digest_count(count));
  const DeltaStep step{.theta = span_of<const float>(theta, count),
                       .parameters = from,
                       .delta = span_of<float>(delta, count),
                       .residual = span_if_given<const float>(residual, count),
                       .decay = decay,
                       .reversed = reversed,
                       .theta_digests = theta_digests};
  const bool finite = without_gil([&] { return take_delta(step, threads); });
  return {finite, from_digests(theta_digests)};
}

void py_hand_out(Buffer theta, const std::vector<PyParameter>& parameters, std::uint64_t count,
                 unsigned threads) {
  const std::vector<Parameter> to = to_parameters(parameters, count, false);
  const auto from = span_of<const float>(theta, count);
  const GilRelease no_gil;
  hand_out(from, to, threads);
}

std::tuple<bool, py::bytes, py::bytes, py::bytes> py_take_outer_step(
    Buffer theta, Buffer momentum, Buffer total, Buffer theta_out, Buffer momentum_out,
    std::uint64_t count, float inverse_weight, float eta, float mu, bool holds_at_zero,
    unsigned threads) {
  if (is_omitted(momentum) != is_omitted(momentum_out)) {
    throw invalid("a step has a momentum before and after, or none");
  }
  const std::size_t chunks = digest_count(count);
  const bool has_momentum = !is_omitted(momentum);
  std::vector<Digest> new_theta(chunks), new_momentum(has_momentum ? chunks : 0);
  std::vector<Digest> old_momentum(has_momentum ? chunks : 0);
  const OuterStep step{.theta = span_of<const float>(theta, count),
                       .momentum = span_if_given<const float>(momentum, count),
                       .sum = span_of<const float>(total, count),
                       .theta_out = span_of<float>(theta_out, count),
                       .momentum_out = span_if_given<float>(momentum_out, count),
                       .inverse_weight = inverse_weight,
                       .eta = eta,
                       .mu = mu,
                       .holds_at_zero = holds_at_zero,
                       .theta_out_digests = new_theta,
                       .momentum_out_digests = new_momentum,
                       .momentum_digests = old_momentum};
  const bool finite = without_gil([&] { return take_outer_step(step, threads); });
  return {finite, from_digests(new_theta), from_digests(new_momentum), from_digests(old_momentum)};
}

void py_feed_back(Buffer delta, Buffer residual, Buffer message, Buffer left, std::uint64_t count,
                  const std::string& codec, float weight, bool ternary, unsigned threads) {
  const FeedbackStep step{.delta = span_of<const float>(delta, count),
                          .residual = span_of<const float>(residual, count),
                          .message = span_of<float>(message, count),
                          .left = span_of<float>(left, count),
                          .codec = to_codec(codec),
                          .weight = weight,
                          .ternary = ternary};
  const GilRelease no_gil;
  feed_back(step, threads);
}

FeedbackLayer to_layer(const std::string& codec, Buffer delta, Buffer e, Buffer h,
                       std::uint64_t count) {
  return {span_of<const float>(delta, count), span_if_given<float>(e, count),
          span_if_given<float>(h, count), to_codec(codec)};
}

void py_encode_fed(const std::string& codec, Buffer delta, Buffer e, Buffer h, std::uint64_t count,
                   Buffer wire, float eta, unsigned threads) {
  const FeedbackLayer layer = to_layer(codec, delta, e, h, count);
  const auto to = span_of<std::byte>(wire, encoded_bytes(layer.codec, count));
  const GilRelease no_gil;
  encode_fed(layer, eta, to, threads);
}

void py_settle_fed(const std::string& codec, Buffer delta, Buffer e, Buffer h, std::uint64_t count,
                   Buffer wire, unsigned threads) {
  const FeedbackLayer layer = to_layer(codec, delta, e, h, count);
  const auto from = span_of<const std::byte>(wire, encoded_bytes(layer.codec, count));
  const GilRelease no_gil;
  settle_fed(layer, from, threads);
}

void py_decode_mean(const std::string& codec, const std::vector<std::pair<Buffer, float>>& wires,
                    float total, Buffer before, Buffer out, std::uint64_t count, unsigned threads) {
  const CodecId id = to_codec(codec);
  const auto to = span_of<float>(out, count);
  const auto base = span_if_given<const float>(before, count);
  std::vector<WeightedWire> from;
  for (const auto& [wire, weight] : wires) {
    from.push_back({span_of<const std::byte>(wire, encoded_bytes(id, count)), weight});
  }
  const GilRelease no_gil;
  decode_mean(id, from, total, base, to, threads);
}

std::pair<py::bytes, py::bytes> py_take_pull_step(Buffer phi, Buffer momentum,
                                                  const std::vector<Buffer>& deltas,
                                                  const std::vector<Buffer>& phis, Buffer phi_out,
                                                  Buffer momentum_out, std::uint64_t count,
                                                  float alpha, float beta, float gamma,
                                                  unsigned threads) {
  if (deltas.empty() || phis.empty()) throw invalid("a pull step needs at least one member");
  std::vector<std::span<const float>> delta_spans, phi_spans;
  for (const Buffer& buffer : deltas) delta_spans.emplace_back(span_of<const float>(buffer, count));
  for (const Buffer& buffer : phis) phi_spans.emplace_back(span_of<const float>(buffer, count));
  std::vector<Digest> new_phi(digest_count(count)), new_momentum(digest_count(count));
  const PullStep step{.phi = span_of<const float>(phi, count),
                      .momentum = span_of<const float>(momentum, count),
                      .deltas = delta_spans,
                      .phis = phi_spans,
                      .phi_out = span_of<float>(phi_out, count),
                      .momentum_out = span_of<float>(momentum_out, count),
                      .alpha = alpha,
                      .beta = beta,
                      .gamma = gamma,
                      .phi_out_digests = new_phi,
                      .momentum_out_digests = new_momentum};
  without_gil([&] { take_pull_step(step, threads); });
  return {from_digests(new_phi), from_digests(new_momentum)};
}

bool py_is_finite(Buffer buffer, std::uint64_t count, unsigned threads) {
  const auto vector = span_of<const float>(buffer, count);
  const GilRelease no_gil;
  return all_finite(vector, threads);
}

// (rows, columns, height and width of a chunk)
using PyGrid = std::tuple<std::uint64_t, std::uint64_t, std::uint64_t, std::uint64_t>;

ChunkGrid to_grid(const PyGrid& given, std::uint64_t k, std::uint64_t entries) {
  const auto& [rows, columns, height, width] = given;
  if (height == 0 || width == 0 || height > kTopChunk || width > kTopChunk ||
      height * width > kTopChunk || k == 0 || k > kTopChunk) {
    throw invalid("a chunk has 1 to " + std::to_string(kTopChunk) + " elements");
  }
  if (columns != 0 && rows > limits::kMaxVectorBytes / columns) {
    throw invalid("a tensor of " + std::to_string(rows) + " rows is too long");
  }
  const ChunkGrid grid{rows, columns, height, width};
  if (grid.kept(k) != entries) {
    throw invalid("the chunks keep " + std::to_string(grid.kept(k)) + " elements, not " +
                  std::to_string(entries));
  }
  return grid;
}

void py_encode_sparse(Buffer tensor, const PyGrid& shape, std::uint64_t k, std::uint64_t entries,
                      Buffer target, unsigned threads) {
  const ChunkGrid grid = to_grid(shape, k, entries);
  const auto from = span_of<const float>(tensor, grid.rows * grid.columns);
  const auto to = span_of<std::byte>(target, sparse_bytes(entries));
  const GilRelease no_gil;
  encode_sparse(from, grid, k, to, threads);
}

void py_pack_sparse(Buffer indices, Buffer values, std::uint64_t entries, Buffer target) {
  const auto numbers = span_of<const float>(values, entries);
  const auto bytes = span_of<const std::byte>(indices, entries * sizeof(std::uint16_t));
  const auto to = span_of<std::byte>(target, sparse_bytes(entries));
  const GilRelease no_gil;
  std::vector<std::uint16_t> aligned(entries);
  std::ranges::copy(bytes, std::as_writable_bytes(std::span(aligned)).begin());
  pack_sparse(aligned, numbers, to);
}

std::optional<double> py_check_sparse(Buffer source, const PyGrid& shape, std::uint64_t k,
                                      std::uint64_t entries) {
  const ChunkGrid grid = to_grid(shape, k, entries);
  const auto from = span_of<const std::byte>(source, sparse_bytes(entries));
  const GilRelease no_gil;
  return check_sparse(from, grid, k);
}

void py_add_sparse(Buffer source, const PyGrid& shape, std::uint64_t k, std::uint64_t entries,
                   float factor, Buffer tensor) {
  const ChunkGrid grid = to_grid(shape, k, entries);
  const auto from = span_of<const std::byte>(source, sparse_bytes(entries));
  const auto to = span_of<float>(tensor, grid.rows * grid.columns);
  const GilRelease no_gil;
  add_sparse(from, grid, k, factor, to);
}

py::bytes py_digests(Buffer buffer, std::uint64_t nbytes, unsigned threads) {
  const auto bytes = span_of<const std::byte>(buffer, nbytes);
  std::vector<Digest> result((nbytes + kDigestChunk - 1) / kDigestChunk);
  without_gil([&] { digest_chunks(bytes, result, threads); });
  return from_digests(result);
}

}  // namespace

void define_outer(py::module_& module) {
  module.def("take_delta", &py_take_delta, "theta"_a, "parameters"_a, "delta"_a, "count"_a,
             py::kw_only(), "residual"_a = py::none(), "decay"_a = 1.0F, "reversed"_a = false,
             "threads"_a = 1);
  module.def("hand_out", &py_hand_out, "theta"_a, "parameters"_a, "count"_a, py::kw_only(),
             "threads"_a = 1);
  module.def("take_outer_step", &py_take_outer_step, "theta"_a, "momentum"_a, "total"_a,
             "theta_out"_a, "momentum_out"_a, "count"_a, py::kw_only(), "inverse_weight"_a = 1.0F,
             "eta"_a, "mu"_a = 0.0F, "holds_at_zero"_a = false, "threads"_a = 1);
  module.def("feed_back", &py_feed_back, "delta"_a, "residual"_a, "message"_a, "left"_a, "count"_a,
             py::kw_only(), "codec"_a, "weight"_a = 1.0F, "ternary"_a = false, "threads"_a = 1);
  module.def("encode_fed", &py_encode_fed, "codec"_a, "delta"_a, "e"_a, "h"_a, "count"_a, "wire"_a,
             py::kw_only(), "eta"_a = 1.0F, "threads"_a = 1);
  module.def("settle_fed", &py_settle_fed, "codec"_a, "delta"_a, "e"_a, "h"_a, "count"_a, "wire"_a,
             py::kw_only(), "threads"_a = 1);
  module.def("decode_mean", &py_decode_mean, "codec"_a, "wires"_a, "total"_a, "before"_a, "out"_a,
             "count"_a, py::kw_only(), "threads"_a = 1);
  module.def("take_pull_step", &py_take_pull_step, "phi"_a, "momentum"_a, "deltas"_a, "phis"_a,
             "phi_out"_a, "momentum_out"_a, "count"_a, py::kw_only(), "alpha"_a, "beta"_a,
             "gamma"_a, "threads"_a = 1);
  module.def("is_finite", &py_is_finite, "buffer"_a, "count"_a, py::kw_only(), "threads"_a = 1);
  module.def("encode_sparse", &py_encode_sparse, "tensor"_a, "grid"_a, "k"_a, "entries"_a,
             "target"_a, py::kw_only(), "threads"_a = 1);
  module.def("pack_sparse", &py_pack_sparse, "places"_a, "values"_a, "entries"_a, "target"_a);
  module.def("check_sparse", &py_check_sparse, "source"_a, "grid"_a, "k"_a, "entries"_a);
  module.def("add_sparse", &py_add_sparse, "source"_a, "grid"_a, "k"_a, "entries"_a, "factor"_a,
             "tensor"_a);
  module.def("digests", &py_digests, "buffer"_a, "nbytes"_a, py::kw_only(), "threads"_a = 1);
}

}  // namespace atoll_core::binding
