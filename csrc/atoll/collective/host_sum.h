// Sums one piece (piece_queue.h) on the CPU, with the same kernels as the direct plan. It serves as
// the substitute and the reference for accelerator implementations. Pure; any thread.
#pragma once

#include <cstddef>
#include <span>

#include "atoll/codec/codec.h"
#include "atoll/collective/piece_queue.h"

namespace atoll_core {

// `own` holds the caller's unweighted values for the piece, and is not read if the caller's weight
// is 0. `sum` receives the result that all members will hold: the decoded sum or, in a view of one
// member, the unrounded sum. `encoded_sum` receives its encoding. Aborts if a size is wrong.
EncodeReport sum_on_host(const Piece& piece, CodecId codec, std::span<const float> own,
                         std::span<float> sum, std::span<std::byte> encoded_sum);

}  // namespace atoll_core
