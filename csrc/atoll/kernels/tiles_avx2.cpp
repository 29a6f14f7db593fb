// The kernels of tiles.h for AVX2. CMakeLists.txt sets this file's compiler flags.
#if defined(__x86_64__)

#include "atoll/kernels/tile_loops.h"

namespace atoll_core::kernels {

const Tiles kAvx2Tiles = kTiles;

}  // namespace atoll_core::kernels

#endif
