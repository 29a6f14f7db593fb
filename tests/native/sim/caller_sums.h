// The encoded buffers of a simulated user that computes an all-reduce's sums itself. Like its other
// buffers, they are poisoned when the op completes.
#pragma once

#include <algorithm>
#include <memory>
#include <span>
#include <vector>

#include "atoll/codec/codec.h"
#include "atoll/collective/host_sum.h"
#include "atoll/collective/piece_queue.h"
#include "atoll/collective/request.h"

namespace atoll_core::sim {

class CallerSums {
 public:
  // Converts an ordinary all-reduce request into one whose caller computes the sums.
  void attach(OpRequest& request, std::span<const float> in, std::uint64_t piece_bytes) {
    codec_ = request.codec;
    in_.resize(encoded_bytes(codec_.id, in.size()));
    out_.resize(in_.size());
    (void)encode(codec_, in, in_);
    expected_ = in_;
    inbox_.resize(in_.size() * 2 / 3);  // With four members some contributions do not fit.
    pieces_ = std::make_shared<PieceQueue>(piece_bytes, inbox_);
    request.in = in_;
    request.out = out_;
    request.pieces = pieces_;
  }
  [[nodiscard]] bool active() const { return pieces_ != nullptr; }
  std::shared_ptr<const Piece> next() { return pieces_->next(0); }
  void sum(const Piece& piece, std::span<const float> in, std::span<float> out) {
    const std::size_t count = piece.end - piece.begin;
    const std::size_t first = encoded_bytes(codec_.id, piece.begin);
    const std::size_t last = encoded_bytes(codec_.id, piece.end);
    (void)sum_on_host(piece, codec_.id, in.subspan(piece.begin, count),
                      out.subspan(piece.begin, count),
                      std::span(out_).subspan(first, last - first));
  }
  void put(const Piece& piece) { pieces_->put(piece.number); }

  [[nodiscard]] bool input_is_intact() const { return in_ == expected_; }
  void read_result(std::span<float> out) const { decode(codec_.id, out_, out); }
  void poison() {
    std::fill(in_.begin(), in_.end(), kPoison);
    std::fill(out_.begin(), out_.end(), kPoison);
    std::fill(inbox_.begin(), inbox_.end(), kPoison);
  }
  [[nodiscard]] bool is_poisoned() const {
    const auto poisoned = [](std::byte byte) { return byte == kPoison; };
    return std::all_of(in_.begin(), in_.end(), poisoned) &&
           std::all_of(inbox_.begin(), inbox_.end(), poisoned) &&
           std::all_of(out_.begin(), out_.end(), poisoned);
  }

 private:
  static constexpr std::byte kPoison{0xa5};
  Codec codec_;
  std::vector<std::byte> in_;
  std::vector<std::byte> expected_;
  std::vector<std::byte> out_;
  std::vector<std::byte> inbox_;
  std::shared_ptr<PieceQueue> pieces_;
};

}  // namespace atoll_core::sim
