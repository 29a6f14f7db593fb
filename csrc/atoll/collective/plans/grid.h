// Divides a vector into segments with given bounds, and each segment into chunks. A value; any
// thread.
#pragma once

#include <algorithm>
#include <cstddef>
#include <cstdint>
#include <optional>
#include <span>
#include <vector>

#include "atoll/base/ids.h"
#include "atoll/collective/plans/plan.h"

namespace atoll_core {

class Grid {
 public:
  // `bounds` holds segments + 1 element offsets. With a codec, all but the last must be multiples
  // of the block size.
  Grid(std::vector<std::uint64_t> bounds, std::size_t element_bytes, std::uint32_t chunk_bytes,
       CodecId codec = CodecId::fp32);

  [[nodiscard]] Rank segments() const { return static_cast<Rank>(bounds_.size() - 1); }

  // The segment's bounds, as byte offsets in the vector.
  [[nodiscard]] std::uint64_t begin(Rank segment) const { return bounds_[segment]; }
  [[nodiscard]] std::uint64_t end(Rank segment) const { return bounds_[segment + 1]; }
  [[nodiscard]] std::size_t chunks(Rank segment) const {
    const std::uint64_t length = end(segment) - begin(segment);
    return static_cast<std::size_t>((length + chunk_bytes_ - 1) / chunk_bytes_);
  }

  // Returns the number of chunks in the longest segment.
  [[nodiscard]] std::size_t stride() const { return stride_; }

  // Returns the size of a table addressed by index(). Some of its entries are unused.
  [[nodiscard]] std::size_t indices() const { return stride_ * segments(); }

  struct Range {
    std::uint64_t offset = 0;
    std::uint64_t length = 0;
  };
  [[nodiscard]] Range range(Rank segment, std::size_t chunk) const {
    const std::uint64_t offset = begin(segment) + chunk * std::uint64_t{chunk_bytes_};
    return {offset, std::min<std::uint64_t>(chunk_bytes_, end(segment) - offset)};
  }

  // Returns the encoded size of `length` bytes of the vector.
  [[nodiscard]] std::uint32_t wire_bytes(std::uint64_t length) const {
    return static_cast<std::uint32_t>(
        codec_ == CodecId::fp32 ? length : encoded_bytes(codec_, length / sizeof(float)));
  }

  // Returns the number of the chunk in `segment` that has exactly this offset and length, if any.
  [[nodiscard]] std::optional<std::size_t> find(Rank segment, const ChunkId& id) const;

  // Returns the number of the chunk in `segment` that starts at `offset`, which must be valid.
  [[nodiscard]] std::size_t number_at(Rank segment, std::uint64_t offset) const {
    return static_cast<std::size_t>((offset - begin(segment)) / chunk_bytes_);
  }
  [[nodiscard]] std::size_t index(Rank segment, std::size_t chunk) const {
    return segment * stride_ + chunk;
  }

 private:
  std::vector<std::uint64_t> bounds_;  // bytes
  std::uint32_t chunk_bytes_;
  CodecId codec_;
  std::size_t stride_ = 0;
};

// Rounds a chunk size down to whole codec blocks, but to at least one. fp32 has no blocks.
[[nodiscard]] std::uint32_t round_to_blocks(std::uint32_t chunk_bytes, CodecId codec);

// Copies a payload to `target`, unless it was received there.
void copy_unless_in_place(std::span<std::byte> target, std::span<const std::byte> payload);

}  // namespace atoll_core
