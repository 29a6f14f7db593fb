// Runs libFuzzer on the target of targets.h that FUZZ_TARGET names. `make fuzz` runs them all.
#include <cstdlib>
#include <cstring>

#include "targets.h"

using namespace atoll_core;

namespace {

const fuzz::Target& chosen_target() {
  const char* name = std::getenv("FUZZ_TARGET");
  const auto* it = std::find_if(fuzz::kTargets.begin(), fuzz::kTargets.end(), [&](auto& target) {
    return name == nullptr || std::strcmp(name, target.name) == 0;
  });
  check(it != fuzz::kTargets.end(), "FUZZ_TARGET names no target of targets.h");
  return *it;
}

const fuzz::Target& kTarget = chosen_target();

}  // namespace

extern "C" std::size_t LLVMFuzzerMutate(std::uint8_t* data, std::size_t size, std::size_t max_size);

// One input in a hundred is a new valid one, so that no corpus has to be kept.
extern "C" std::size_t LLVMFuzzerCustomMutator(std::uint8_t* data, std::size_t size,
                                               std::size_t max_size, unsigned seed) {
  if (seed % 100 != 0) return LLVMFuzzerMutate(data, size, max_size);
  fuzz::Random random(seed);
  const fuzz::Bytes sample = kTarget.sample(random);
  size = std::min(sample.size(), max_size);
  std::copy_n(sample.begin(), size, reinterpret_cast<std::byte*>(data));
  return size;
}

extern "C" int LLVMFuzzerTestOneInput(const std::uint8_t* data, std::size_t size) {
  kTarget.run(std::as_bytes(std::span(data, size)));
  return 0;
}
