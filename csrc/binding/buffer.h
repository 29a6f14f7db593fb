// Converts Python buffers to spans. A buffer is a torch tensor or an object with the buffer
// protocol, such as a NumPy array. Every span in the binding is made here, after checking device,
// dtype, length, contiguity and alignment. A buffer may be longer than needed, and any dtype is
// accepted as bytes.
//
// An int is taken as a raw, unchecked address. The runtime never passes one.
//
// Thread: the caller holds the GIL.
// Ownership: Python keeps the memory alive.
// Failure: throws CoreFailure with Code::invalid.
#pragma once

#include <pybind11/pybind11.h>

#include <cstdint>
#include <span>
#include <type_traits>

#include "atoll/wire/description.h"

namespace atoll_core::binding {

using Buffer = pybind11::handle;

// Returns whether an optional buffer was omitted, by passing None or 0.
[[nodiscard]] bool is_omitted(Buffer buffer);

// Returns the memory of the first `count` elements.
[[nodiscard]] std::span<std::byte> checked_memory(Buffer buffer, std::uint64_t count, DType dtype,
                                                  bool writable);

// Returns the first `count` elements as T. The buffer must be writable unless T is const.
template <typename T>
[[nodiscard]] std::span<T> span_of(Buffer buffer, std::uint64_t count) {
  constexpr bool kFloats = std::is_same_v<const T, const float>;
  static_assert(kFloats || std::is_same_v<const T, const std::byte>);
  const DType dtype = kFloats ? DType::f32 : DType::u8;
  const std::span<std::byte> bytes = checked_memory(buffer, count, dtype, !std::is_const_v<T>);
  return {reinterpret_cast<T*>(bytes.data()), count};
}

template <typename T>
[[nodiscard]] std::span<T> span_if_given(Buffer buffer, std::uint64_t count) {
  return span_of<T>(buffer, is_omitted(buffer) ? 0 : count);
}

}  // namespace atoll_core::binding
