// An all-reduce whose sums are made by its caller: the pieces of this member's part on their way from
// the plan to the caller, and the caller's answers on their way back.
//
// Threads: any. The plan, on the core's thread, asks; the caller takes a piece with next(), writes its
//   encoded sum into the op's output, and says so with put().
// Ownership: a piece holds the memory of its contributions. Its place in the output is the caller's
//   from next() until put(), also when the op has meanwhile begun anew or failed.
// Failure: next() ends when the op does. Answers to questions of an earlier run are ignored.
#pragma once

#include <condition_variable>
#include <cstddef>
#include <cstdint>
#include <deque>
#include <functional>
#include <memory>
#include <mutex>
#include <set>
#include <span>
#include <vector>

#include "atoll/base/ids.h"
#include "atoll/base/time.h"

namespace atoll_core {

struct Contribution {
  Rank from = 0;
  std::span<const std::byte> bytes;  // encoded; none: the caller's own, which it has unrounded
  std::shared_ptr<const void> keep;  // holds them, unless they lie in the inbox
};

struct Piece {
  std::uint64_t number = 0;  // among all pieces of the op; given by ask()
  std::uint64_t begin = 0;   // elements of the op's vector
  std::uint64_t end = 0;
  Rank self = 0;
  std::vector<double> weights;  // by rank
  double total_weight = 0;
  // Listed in the order of addition. Members of weight 0 are left out.
  std::vector<Contribution> contributions;
};

class PieceQueue {
 public:
  // 64 MiB: see docs/collectives.md, "Sums made by the caller".
  static constexpr std::uint64_t kPieceBytes = 64u << 20;
  static constexpr std::size_t kMostPieces = 16;

  // `piece_bytes` of the vector are asked for at a time, more where a part has more than kMostPieces.
  // Contributions are received into `inbox` as far as they fit, and otherwise into new memory. It must
  // outlive the op and its pieces.
  explicit PieceQueue(std::uint64_t piece_bytes = kPieceBytes, std::span<std::byte> inbox = {})
      : piece_bytes_(piece_bytes), inbox_(inbox) {}
  [[nodiscard]] std::uint64_t piece_bytes() const { return piece_bytes_; }
  [[nodiscard]] std::span<std::byte> inbox() const { return inbox_; }

  // --- for the plan
  // Returns the piece's number.
  std::uint64_t ask(Piece piece);
  // The pieces of this run that were put since the last call, by number.
  [[nodiscard]] std::vector<std::uint64_t> answers();
  // Withdraws the pieces that nobody has taken, and ignores later answers of this run.
  void end_run();
  // The caller still has a piece of an earlier run, and may write into the output.
  [[nodiscard]] bool lent() const;
  // The op is over.
  void close();

  // --- for the caller
  // Null: none within the timeout, or the op is over.
  [[nodiscard]] std::shared_ptr<const Piece> next(Nanos timeout);
  // The caller is done with a piece that it has taken, once.
  void put(std::uint64_t number);
  // Called after each put(), by the thread that puts. Set before the op is submitted.
  void on_put(std::function<void()> call) { on_put_ = std::move(call); }

 private:
  const std::uint64_t piece_bytes_;
  const std::span<std::byte> inbox_;
  std::function<void()> on_put_;
  mutable std::mutex mutex_;
  std::condition_variable changed_;
  std::deque<std::shared_ptr<const Piece>> asked_;
  std::set<std::uint64_t> taken_;
  std::vector<std::uint64_t> answers_;
  std::uint64_t next_number_ = 0;
  std::uint64_t first_of_run_ = 0;
  bool closed_ = false;
};

}  // namespace atoll_core
