// A parallel for loop on short-lived threads. Pieces are assigned to threads in no fixed order, so
// results must not depend on the assignment.
#pragma once

#include <cstddef>
#include <functional>

namespace atoll_core {

// Calls work(piece) once for each piece in [0, pieces), on this thread and up to `threads` - 1
// others that are joined before it returns. Starting a few threads costs less than 0.1 ms. Uses
// fewer threads if the system runs out. `work` must not throw.
void parallel_for(std::size_t pieces, unsigned threads,
                  const std::function<void(std::size_t)>& work);

}  // namespace atoll_core
