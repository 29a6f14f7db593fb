// The extension module atoll._core. runtime/atoll/_core.pyi documents its contents.
//
// Every call that may block releases the GIL, and the core's threads never acquire it. The binding
// is the only C++ code that reports errors as exceptions.
#include <pybind11/pybind11.h>
#include <pybind11/stl.h>

#include "atoll/base/limits.h"
#include "atoll/collective/plans/plan.h"
#include "binding/convert.h"

namespace atoll_core::binding {

namespace {

// Returns the bounds of a reduce-scatter's parts.
std::vector<std::uint64_t> part_bounds(std::uint64_t count, Rank members,
                                       const std::string& codec) {
  if (members < 1 || members > limits::kMaxMembers) {
    throw invalid("a view has 1 to " + std::to_string(limits::kMaxMembers) + " members");
  }
  if (count > limits::kMaxVectorBytes) {
    throw invalid("a vector of " + std::to_string(count) + " elements is too long");
  }
  return equal_parts(count, members, granule_of(to_codec(codec)));
}

}  // namespace

}  // namespace atoll_core::binding

PYBIND11_MODULE(_core, module) {
  namespace py = pybind11;
  module.doc() = "The native core: links, collectives, state transfer.";
  atoll_core::binding::define_exception(module);
  atoll_core::binding::define_values(module);
  atoll_core::binding::define_topology(module);
  atoll_core::binding::define_pieces(module);
  atoll_core::binding::define_engine(module);
  atoll_core::binding::define_kernels(module);
  atoll_core::binding::define_outer(module);
  module.def("part_bounds", &atoll_core::binding::part_bounds, py::arg("count"), py::arg("members"),
             py::arg("codec"));
}
