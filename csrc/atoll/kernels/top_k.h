// Selects the largest values in each chunk of a matrix (SparseLoCo, arXiv 2508.15706). Any thread.
#pragma once

#include <array>
#include <cstddef>
#include <cstdint>
#include <span>

namespace atoll_core {

inline constexpr std::size_t kTopChunk = 4096;

// Divides by a multiplication, which is exact for dividends and divisors up to kTopChunk.
class SmallDivisor {
 public:
  explicit SmallDivisor(std::size_t divisor)
      : divisor_(divisor), inverse_((std::size_t{1} << 32) / divisor + 1) {}
  [[nodiscard]] std::size_t quotient(std::size_t x) const { return x * inverse_ >> 32; }
  [[nodiscard]] std::size_t remainder(std::size_t x) const { return x - quotient(x) * divisor_; }

 private:
  std::size_t divisor_, inverse_;
};

// Divides a rows x columns matrix into height x width chunks of at most kTopChunk elements. Chunks
// at the edges may be smaller.
struct ChunkGrid {
  std::size_t rows = 0, columns = 0;
  std::size_t height = 0, width = 0;

  struct Chunk {
    std::size_t row = 0, column = 0;  // top left corner
    std::size_t height = 0, width = 0;
    // Returns the number of entries kept: k per kTopChunk elements, rounded up.
    [[nodiscard]] std::size_t kept(std::size_t k) const {
      return (k * height * width + kTopChunk - 1) / kTopChunk;
    }
  };
  [[nodiscard]] std::size_t chunks_per_row() const { return (columns + width - 1) / width; }
  [[nodiscard]] std::size_t chunks() const {
    return (rows + height - 1) / height * chunks_per_row();
  }
  [[nodiscard]] Chunk at(std::size_t number) const;
  [[nodiscard]] std::size_t kept(std::size_t k) const;  // total over all chunks
};

// Picks the largest magnitudes, chunk by chunk; ties go to the lowest index. It reuses its memory
// and the last chunk's threshold.
class TopPicker {
 public:
  // Writes chunk.kept(k) ascending indices, each row * grid.width + column within the chunk.
  void pick(const float* matrix, const ChunkGrid& grid, const ChunkGrid::Chunk& chunk,
            std::size_t k, std::uint16_t* indices);

 private:
  // Returns a threshold that at least `kept` magnitudes reach, but not many more.
  [[nodiscard]] std::uint32_t find_threshold(std::size_t count, std::size_t kept) const;

  std::array<std::uint32_t, kTopChunk> magnitudes_;
  std::array<std::uint32_t, kTopChunk> candidate_magnitudes_;
  std::array<std::uint16_t, kTopChunk + 1> candidates_;
  std::uint32_t last_threshold_ = 0;
};

}  // namespace atoll_core
