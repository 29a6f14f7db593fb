// Binds the ops of atoll._core.Engine. Each builds an OpRequest, which the engine validates. Sizes
// count elements of the dtype; see the table in collective/request.h.
#include <pybind11/stl.h>

#include <string>
#include <utility>
#include <vector>

#include "binding/py_engine.h"

namespace atoll_core::binding {

namespace {

using Count = std::uint64_t;

constexpr const char* kDefaultDType = "float32";

// Releases the GIL, because submitting an in-place op copies its input.
OpId submit(PyEngine& self, OpRequest request) {
  const GilRelease no_gil;
  return take_or_throw(self.engine().submit(std::move(request)));
}

// Fills in the fields that every op has.
OpRequest make_request(OpKind kind, Channel channel, std::int32_t priority, Nanos timeout,
                       bool quiet) {
  OpRequest request;
  request.kind = kind;
  request.channel = channel;
  request.priority = priority;
  request.deadline = to_deadline(timeout);
  request.quiet = quiet;
  return request;
}

// Checks both buffers against the dtype and their numbers of elements.
void set_buffers(OpRequest& request, const std::string& dtype, Buffer source, Count source_count,
                 Buffer target, Count target_count, std::uint32_t chunk_bytes) {
  request.dtype = to_dtype(dtype);
  request.in = checked_memory(source, source_count, request.dtype, false);
  request.out = checked_memory(target, target_count, request.dtype, true);
  request.chunk_bytes = chunk_bytes;
}

void set_reduction(OpRequest& request, const std::string& reduction, const std::string& codec,
                   const std::string& rounding, std::uint64_t seed, double weight) {
  request.reduction = to_reduction(reduction);
  request.codec = Codec{to_codec(codec), to_rounding(rounding), seed};
  request.weight = weight;
}

void define_reductions(PyClass& engine) {
  engine
      .def(
          "all_reduce",
          [](PyEngine& self, Channel channel, Buffer source, Buffer target, Count count,
             const std::string& dtype, const std::string& reduction, const std::string& plan,
             const std::string& codec, const std::string& rounding, std::uint64_t seed,
             double weight, Epoch epoch, std::int32_t priority, std::uint32_t chunk_bytes,
             Nanos timeout, bool quiet, std::uint64_t note, bool overwrite, const py::bytes& memo) {
            OpRequest request = make_request(OpKind::all_reduce, channel, priority, timeout, quiet);
            set_buffers(request, dtype, source, count, target, count, chunk_bytes);
            set_reduction(request, reduction, codec, rounding, seed, weight);
            request.plan = to_plan(plan);
            request.count = count;
            request.epoch = epoch;
            request.note = note;
            request.memo = to_bytes(memo);
            request.overwrite = overwrite;
            return submit(self, std::move(request));
          },
          py::arg("channel"), py::arg("source"), py::arg("target"), py::arg("count"), py::kw_only(),
          py::arg("dtype") = kDefaultDType, py::arg("reduction") = "sum", py::arg("plan") = "auto",
          py::arg("codec") = "fp32", py::arg("rounding") = "nearest", py::arg("seed") = 0,
          py::arg("weight") = 1.0, py::arg("epoch") = 0, py::arg("priority") = 0,
          py::arg("chunk_bytes") = 0, py::arg("timeout_ns") = kNever, py::arg("quiet") = false,
          py::arg("note") = 0, py::arg("overwrite") = false, py::arg("memo") = py::bytes())
      .def(
          "reduce_scatter",
          [](PyEngine& self, Channel channel, Buffer source, Buffer target, Count count,
             Count target_count, const std::string& dtype, const std::string& reduction,
             const std::string& codec, const std::string& rounding, std::uint64_t seed,
             double weight, Epoch epoch, std::int32_t priority, std::uint32_t chunk_bytes,
             Nanos timeout, bool quiet) {
            OpRequest request =
                make_request(OpKind::reduce_scatter, channel, priority, timeout, quiet);
            set_buffers(request, dtype, source, count, target, target_count, chunk_bytes);
            set_reduction(request, reduction, codec, rounding, seed, weight);
            request.count = count;
            request.epoch = epoch;
            return submit(self, std::move(request));
          },
          py::arg("channel"), py::arg("source"), py::arg("target"), py::arg("count"),
          py::arg("target_count"), py::kw_only(), py::arg("dtype") = kDefaultDType,
          py::arg("reduction") = "sum", py::arg("codec") = "fp32", py::arg("rounding") = "nearest",
          py::arg("seed") = 0, py::arg("weight") = 1.0, py::arg("epoch") = 0,
          py::arg("priority") = 0, py::arg("chunk_bytes") = 0, py::arg("timeout_ns") = kNever,
          py::arg("quiet") = false);
}

void define_moves(PyClass& engine) {
  engine
      .def(
          "all_gather",
          [](PyEngine& self, Channel channel, Buffer source, Buffer target, Count count,
             Count target_count, std::vector<Count> counts, const std::string& dtype, Epoch epoch,
             std::int32_t priority, std::uint32_t chunk_bytes, Nanos timeout, bool quiet,
             std::uint64_t note, const py::bytes& memo) {
            OpRequest request = make_request(OpKind::all_gather, channel, priority, timeout, quiet);
            set_buffers(request, dtype, source, count, target, target_count, chunk_bytes);
            request.count = count;
            request.counts = std::move(counts);
            request.epoch = epoch;
            request.note = note;
            request.memo = to_bytes(memo);
            return submit(self, std::move(request));
          },
          py::arg("channel"), py::arg("source"), py::arg("target"), py::arg("count"),
          py::arg("target_count"), py::kw_only(), py::arg("counts") = std::vector<Count>(),
          py::arg("dtype") = kDefaultDType, py::arg("epoch") = 0, py::arg("priority") = 0,
          py::arg("chunk_bytes") = 0, py::arg("timeout_ns") = kNever, py::arg("quiet") = false,
          py::arg("note") = 0, py::arg("memo") = py::bytes())
      .def(
          "all_to_all",
          [](PyEngine& self, Channel channel, Buffer source, Buffer target, Count count,
             Count total_count, const std::string& dtype, Epoch epoch, std::int32_t priority,
             std::uint32_t chunk_bytes, Nanos timeout, bool quiet) {
            OpRequest request = make_request(OpKind::all_to_all, channel, priority, timeout, quiet);
            set_buffers(request, dtype, source, total_count, target, total_count, chunk_bytes);
            request.count = count;
            request.epoch = epoch;
            return submit(self, std::move(request));
          },
          py::arg("channel"), py::arg("source"), py::arg("target"), py::arg("count"),
          py::arg("total_count"), py::kw_only(), py::arg("dtype") = kDefaultDType,
          py::arg("epoch") = 0, py::arg("priority") = 0, py::arg("chunk_bytes") = 0,
          py::arg("timeout_ns") = kNever, py::arg("quiet") = false)
      .def(
          "broadcast",
          [](PyEngine& self, Channel channel, Buffer source, Buffer target, Count count,
             const py::bytes& root, const std::string& dtype, Epoch epoch, std::int32_t priority,
             std::uint32_t chunk_bytes, Nanos timeout, bool quiet, bool overwrite) {
            OpRequest request = make_request(OpKind::broadcast, channel, priority, timeout, quiet);
            // Only the root has a source.
            const Count source_count = is_omitted(source) ? 0 : count;
            set_buffers(request, dtype, source, source_count, target, count, chunk_bytes);
            request.count = count;
            request.root = to_peer(root);
            request.epoch = epoch;
            request.overwrite = overwrite;
            return submit(self, std::move(request));
          },
          py::arg("channel"), py::arg("source"), py::arg("target"), py::arg("count"),
          py::arg("root"), py::kw_only(), py::arg("dtype") = kDefaultDType, py::arg("epoch") = 0,
          py::arg("priority") = 0, py::arg("chunk_bytes") = 0, py::arg("timeout_ns") = kNever,
          py::arg("quiet") = false, py::arg("overwrite") = false)
      .def(
          "barrier",
          [](PyEngine& self, Channel channel, Epoch epoch, Nanos timeout, bool quiet) {
            OpRequest request = make_request(OpKind::barrier, channel, 0, timeout, quiet);
            request.epoch = epoch;
            return submit(self, std::move(request));
          },
          py::arg("channel"), py::kw_only(), py::arg("epoch") = 0, py::arg("timeout_ns") = kNever,
          py::arg("quiet") = false);
}

OpId submit_pair(PyEngine& self, OpRequest request, Count count, const py::bytes& partner,
                 Sequence tag) {
  request.count = count;
  request.partner = to_peer(partner);
  request.tag = tag;
  return submit(self, std::move(request));
}

void define_pairs(PyClass& engine) {
  engine
      .def(
          "exchange",
          [](PyEngine& self, Channel channel, Buffer source, Buffer target, Count count,
             const py::bytes& partner, Sequence tag, const std::string& dtype,
             std::int32_t priority, std::uint32_t chunk_bytes, Nanos timeout, bool quiet) {
            OpRequest request = make_request(OpKind::exchange, channel, priority, timeout, quiet);
            set_buffers(request, dtype, source, count, target, count, chunk_bytes);
            return submit_pair(self, std::move(request), count, partner, tag);
          },
          py::arg("channel"), py::arg("source"), py::arg("target"), py::arg("count"),
          py::arg("partner"), py::arg("tag"), py::kw_only(), py::arg("dtype") = kDefaultDType,
          py::arg("priority") = 0, py::arg("chunk_bytes") = 0, py::arg("timeout_ns") = kNever,
          py::arg("quiet") = false)
      .def(
          "send",
          [](PyEngine& self, Channel channel, Buffer source, Count count, const py::bytes& partner,
             Sequence tag, const std::string& dtype, std::int32_t priority,
             std::uint32_t chunk_bytes, Nanos timeout, bool quiet) {
            OpRequest request = make_request(OpKind::send, channel, priority, timeout, quiet);
            set_buffers(request, dtype, source, count, {}, 0, chunk_bytes);
            return submit_pair(self, std::move(request), count, partner, tag);
          },
          py::arg("channel"), py::arg("source"), py::arg("count"), py::arg("partner"),
          py::arg("tag"), py::kw_only(), py::arg("dtype") = kDefaultDType, py::arg("priority") = 0,
          py::arg("chunk_bytes") = 0, py::arg("timeout_ns") = kNever, py::arg("quiet") = false)
      .def(
          "recv",
          [](PyEngine& self, Channel channel, Buffer target, Count count, const py::bytes& partner,
             Sequence tag, const std::string& dtype, std::int32_t priority,
             std::uint32_t chunk_bytes, Nanos timeout, bool quiet) {
            OpRequest request = make_request(OpKind::recv, channel, priority, timeout, quiet);
            set_buffers(request, dtype, {}, 0, target, count, chunk_bytes);
            return submit_pair(self, std::move(request), count, partner, tag);
          },
          py::arg("channel"), py::arg("target"), py::arg("count"), py::arg("partner"),
          py::arg("tag"), py::kw_only(), py::arg("dtype") = kDefaultDType, py::arg("priority") = 0,
          py::arg("chunk_bytes") = 0, py::arg("timeout_ns") = kNever, py::arg("quiet") = false);
}

}  // namespace

void define_ops(PyClass& engine) {
  define_reductions(engine);
  define_moves(engine);
  define_pairs(engine);
  engine.def(
            "watch", [](PyEngine& self, OpId op) { self.engine().watch(op); }, py::arg("op"))
      .def(
          "abort", [](PyEngine& self, OpId op) { self.engine().abort(op); }, py::arg("op"))
      .def(
          "listen", [](PyEngine& self, Channel channel) { self.engine().listen(channel); },
          py::arg("channel"))
      .def(
          "follow", [](PyEngine& self, Channel channel) { self.engine().follow(channel); },
          py::arg("channel"))
      .def("wait", &PyEngine::wait, py::arg("op"), py::arg("timeout_ns"))
      .def("release", [](PyEngine& self, OpId op) { self.engine().release(op); }, py::arg("op"));
}

}  // namespace atoll_core::binding
