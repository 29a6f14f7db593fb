#include "atoll/collective/host_sum.h"

#include <algorithm>
#include <vector>

#include "atoll/base/exact_floats.h"
#include "atoll/base/result.h"
#include "atoll/collective/plans/fold.h"
#include "atoll/collective/plans/operand.h"

namespace atoll_core {

EncodeReport sum_on_host(const Piece& piece, CodecId codec, std::span<const float> own,
                         std::span<float> sum, std::span<std::byte> encoded_sum) {
  const std::size_t count = piece.end - piece.begin;
  check(own.size() == count && sum.size() == count &&
            encoded_sum.size() == encoded_bytes(codec, count),
        "sum_on_host: a buffer has not the piece's size");
  const ExactFloats scope;
  const auto members = static_cast<Rank>(piece.weights.size());
  Weights weights;
  weights.begin(members, piece.self, piece.weights[piece.self]);
  for (Rank rank = 0; rank < members; ++rank) {
    if (rank != piece.self) weights.set(rank, piece.weights[rank]);
  }
  PlanSetup setup;
  setup.self = piece.self;
  setup.members = members;
  setup.in = std::as_bytes(own);
  setup.reduction = Reduction::avg;
  setup.codec = {codec, Rounding::nearest, 0};
  setup.weights = &weights;
  Operand operand(setup);

  std::vector<Rank> order;
  for (const Contribution& contribution : piece.contributions) order.push_back(contribution.from);
  Fold fold(operand, &weights, order, piece.self, 1);
  const Fold::Cell cell{std::as_writable_bytes(sum), 0};
  fold.begin(0, cell);
  for (const Contribution& contribution : piece.contributions) {
    if (contribution.from != piece.self)
      fold.deliver(0, cell, contribution.from, contribution.bytes);
  }
  operand.finish(cell.sum, weights);
  const Payload encoded =
      members == 1 ? operand.sum_payload(cell.sum, 0, 1) : operand.seal(cell.sum, 0);
  std::copy(encoded.bytes.begin(), encoded.bytes.end(), encoded_sum.begin());
  return operand.report();
}

}  // namespace atoll_core
