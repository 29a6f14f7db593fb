// Encodes again, with three levels, the blocks of a 2-bit encoding that four levels carry badly.
// README.md, "Ternary blocks", specifies them. The 2-bit kernels decode both kinds of block.
//
// Thread: any. The function is pure and does not allocate.
// Failure: wrong sizes abort.
#pragma once

#include <cstddef>
#include <span>

namespace atoll_core {

// `encoded` holds `in` as 2-bit, rounded to nearest. Afterwards a number decodes to 0 if it is 0,
// and none that is far below its block's largest decodes to a value of their size.
void make_ternary_where_needed(std::span<const float> in, std::span<std::byte> encoded);

}  // namespace atoll_core
