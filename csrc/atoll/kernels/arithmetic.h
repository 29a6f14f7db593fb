// The elementwise arithmetic of reductions, for every dtype, on raw bytes. Pure; any thread.
//
// Results are identical on every machine: the operand order is fixed, FMA contraction is off,
// integers wrap around, and 16-bit floats are computed in fp32 and rounded to nearest even after
// every operation.
//
// No alignment is needed. `out` may be the same memory as `a` or `b`, but must not overlap them
// otherwise. Wrong sizes abort.
#pragma once

#include <cstddef>
#include <span>

#include "atoll/wire/description.h"

namespace atoll_core {

// out[i] = reduction(a[i], b[i]), where avg adds. min and max return NaN if either operand is NaN.
void combine(DType dtype, Reduction reduction, std::span<std::byte> out,
             std::span<const std::byte> a, std::span<const std::byte> b);

// out[i] = weight * x[i], in double for f64 and in fp32 otherwise. Floating dtypes only.
void scale(DType dtype, double weight, std::span<std::byte> out, std::span<const std::byte> x);

// values[i] = values[i] / total: in double, rounded once; integers truncate towards zero.
void divide(DType dtype, double total, std::span<std::byte> values);

// Fills in the reduction's identity, for a member that contributes nothing: 0, 1 (product), the
// largest value (min) or the smallest (max).
void fill_identity(DType dtype, Reduction reduction, std::span<std::byte> values);

}  // namespace atoll_core
