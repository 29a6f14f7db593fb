// Binds the core's arithmetic and codecs. The GIL is released while a kernel runs.
#include <pybind11/stl.h>

#include "atoll/codec/codec.h"
#include "atoll/codec/ternary.h"
#include "atoll/kernels/planes.h"
#include "binding/convert.h"

namespace atoll_core::binding {

namespace {

std::uint64_t py_encoded_bytes(const std::string& codec, std::uint64_t count) {
  check_length(count, sizeof(float));
  return encoded_bytes(to_codec(codec), count);
}

std::pair<std::uint64_t, std::uint64_t> py_encode(const std::string& codec, Buffer source,
                                                  std::uint64_t count, Buffer target,
                                                  const std::string& rounding, std::uint64_t seed,
                                                  bool ternary) {
  const Codec options{to_codec(codec), to_rounding(rounding), seed};
  if (ternary && options.rounding != Rounding::nearest) {
    throw invalid("ternary blocks need rounding to nearest");
  }
  const auto in = span_of<const float>(source, count);
  const auto out = span_of<std::byte>(target, py_encoded_bytes(codec, count));
  const GilRelease no_gil;
  const EncodeReport report = encode(options, in, out);
  if (ternary && options.id == CodecId::two_bit) make_ternary_where_needed(in, out);
  return {report.non_finite, report.saturated};
}

void py_decode(const std::string& codec, Buffer source, std::uint64_t count, Buffer target) {
  const CodecId id = to_codec(codec);
  const auto in = span_of<const std::byte>(source, py_encoded_bytes(codec, count));
  const auto out = span_of<float>(target, count);
  const GilRelease no_gil;
  decode(id, in, out);
}

void py_decode_add(const std::string& codec, Buffer source, std::uint64_t count, Buffer acc) {
  const CodecId id = to_codec(codec);
  const auto in = span_of<const std::byte>(source, py_encoded_bytes(codec, count));
  const auto out = span_of<float>(acc, count);
  const GilRelease no_gil;
  decode_add(id, in, out);
}

using Planes = void (*)(std::span<const std::byte>, std::size_t, std::span<std::byte>);

template <Planes convert>
void py_convert_planes(Buffer source, std::uint64_t nbytes, std::uint64_t width, Buffer target) {
  if ((width != 2 && width != 4 && width != 8) || nbytes % width != 0) {
    throw invalid("planes are of numbers of 2, 4 or 8 bytes");
  }
  const auto in = span_of<const std::byte>(source, nbytes);
  const auto out = span_of<std::byte>(target, nbytes);
  const GilRelease no_gil;
  convert(in, width, out);
}

}  // namespace

void define_kernels(py::module_& module) {
  module.def("split_planes", &py_convert_planes<&split_planes>, "numbers"_a, "nbytes"_a, "width"_a,
             "planes"_a);
  module.def("join_planes", &py_convert_planes<&join_planes>, "planes"_a, "nbytes"_a, "width"_a,
             "numbers"_a);
  module.def("encoded_bytes", &py_encoded_bytes, "codec"_a, "count"_a);
  module.def("encode", &py_encode, "codec"_a, "source"_a, "count"_a, "target"_a, py::kw_only(),
             "rounding"_a = "nearest", "seed"_a = 0, "ternary"_a = false);
  module.def("decode", &py_decode, "codec"_a, "source"_a, "count"_a, "target"_a);
  module.def("decode_add", &py_decode_add, "codec"_a, "source"_a, "count"_a, "acc"_a);
}

}  // namespace atoll_core::binding
