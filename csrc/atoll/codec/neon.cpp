// The NEON kernels, which run on every AArch64 processor. Empty on other architectures.
//
// To test them on another machine, run this one command with G=/usr/src/googletest/googletest, and
// then `qemu-aarch64-static codec_tests`:
//   aarch64-linux-gnu-g++ -std=c++20 -O2 -ffp-contract=off -static -o codec_tests
//       -I csrc -I tests/native -I $G/include -I $G $G/src/gtest-all.cc $G/src/gtest_main.cc
//       csrc/atoll/base/result.cpp csrc/atoll/codec/*.cpp tests/native/codec_*_test.cpp
#if defined(__aarch64__) && !defined(__AARCH64EB__)

#include "atoll/codec/vector_neon.h"
#include "atoll/codec/vector_table.h"

namespace atoll_core::codec {

const CodecKernels& neon_kernels(CodecId id) {
  return kTable<Neon>[static_cast<std::size_t>(id)];
}

}  // namespace atoll_core::codec

#endif
