// Tests all-reduces in which some callers compute their own sums. The bits must match the core's,
// despite lost members and slow callers.

#include <cstdlib>
#include <map>
#include <random>

#include "atoll/collective/host_sum.h"
#include "atoll/collective/piece_queue.h"
#include "op_samples.h"

namespace atoll_core::testing {
namespace caller_sums_test {

using Peers = std::vector<std::size_t>;
constexpr OpId kOp = 1;

struct Job {
  CodecId codec = CodecId::int8;
  std::size_t count = 3'000;
  std::vector<double> weights;    // by peer; all 1 if empty
  std::vector<bool> caller_sums;  // by peer
  std::uint32_t chunk_bytes = 2'048;
  std::uint64_t piece_bytes = 4'096;
};

struct Member {
  std::vector<float> numbers;
  std::vector<float> result;
  std::vector<std::byte> encoded;
  std::vector<std::byte> encoded_result;
  std::shared_ptr<PieceQueue> pieces;
};

// Returns a peer's input. It is cached, because drawing it takes longer than an all-reduce.
const std::vector<float>& input_of(std::size_t peer, std::size_t count) {
  static std::map<std::pair<std::size_t, std::size_t>, std::vector<float>> cache;
  const auto [it, added] = cache.try_emplace({peer, count}, count);
  if (added) {
    std::mt19937_64 random(peer);
    std::uniform_real_distribution<float> uniform(-10, 10);
    for (float& value : it->second) value = uniform(random);
  }
  return it->second;
}

// The peers of one op, together with their callers.
class Callers {
 public:
  Callers(const Job& job, std::size_t peers, std::uint64_t seed)
      : net(peers), job_(job), members_(peers) {
    net.shuffle(seed);
    for (std::size_t peer = 0; peer < peers; ++peer) {
      Member& member = members_[peer];
      member.numbers = input_of(peer, job.count);
      member.result.assign(job.count, -77.0F);
    }
  }
  [[nodiscard]] double weight(std::size_t peer) const {
    return job_.weights.empty() ? 1 : job_.weights[peer];
  }
  [[nodiscard]] bool caller_sums(std::size_t peer) const {
    return !job_.caller_sums.empty() && job_.caller_sums[peer];
  }

  void submit(std::size_t peer) {
    Member& member = members_[peer];
    OpRequest request;
    request.id = kOp;
    request.kind = OpKind::all_reduce;
    request.reduction = Reduction::avg;
    request.plan = Plan::direct;
    request.codec = {job_.codec, Rounding::nearest, 0};
    request.count = job_.count;
    request.chunk_bytes = job_.chunk_bytes;
    request.weight = weight(peer);
    request.in = std::as_bytes(std::span(member.numbers));
    request.out = std::as_writable_bytes(std::span(member.result));
    if (caller_sums(peer)) {
      member.encoded.resize(encoded_bytes(job_.codec, job_.count));
      member.encoded_result.assign(member.encoded.size(), std::byte{0x5a});
      std::vector<float> weighted = member.numbers;
      for (float& number : weighted) number *= static_cast<float>(weight(peer));
      (void)encode(request.codec, weighted, member.encoded);
      member.pieces = std::make_shared<PieceQueue>(job_.piece_bytes);
      request.in = member.encoded;
      request.out = member.encoded_result;
      request.pieces = member.pieces;
    }
    net.submit(peer, request);
  }

  std::shared_ptr<const Piece> take(std::size_t peer) {
    return caller_sums(peer) ? members_[peer].pieces->next(0) : nullptr;
  }
  void put(std::size_t peer, const Piece& piece) {
    Member& member = members_[peer];
    const std::size_t first = encoded_bytes(job_.codec, piece.begin);
    const std::size_t last = encoded_bytes(job_.codec, piece.end);
    const std::size_t count = piece.end - piece.begin;
    (void)sum_on_host(piece, job_.codec, std::span(member.numbers).subspan(piece.begin, count),
                      std::span(member.result).subspan(piece.begin, count),
                      std::span(member.encoded_result).subspan(first, last - first));
    member.pieces->put(piece.number);
    net.core(peer).answered(kOp, 0);
    net.collect();
  }
  // Sums and puts all available pieces. Returns whether there were any.
  bool answer(const Peers& peers) {
    bool any = false;
    for (const std::size_t peer : peers) {
      while (const auto piece = take(peer)) {
        put(peer, *piece);
        any = true;
      }
    }
    return any;
  }
  void run(const Peers& peers) {
    do net.run();
    while (answer(peers));
  }

  // Returns the peer's result as fp32.
  std::vector<float> result(std::size_t peer) {
    Member& member = members_[peer];
    if (caller_sums(peer) && net.completed(peer, kOp)->summary.members > 1) {
      decode(job_.codec, member.encoded_result, member.result);
    }
    return member.result;
  }

  Loopback net;

 private:
  Job job_;
  std::vector<Member> members_;
};

// Returns the result when the core computes all sums.
std::vector<float> reference(Job job, std::size_t peers, const Peers& members) {
  job.caller_sums.clear();
  Callers callers(job, peers, 1);
  install_view(callers.net, 1, members);
  for (const std::size_t peer : members) callers.submit(peer);
  callers.net.run();
  EXPECT_TRUE(callers.net.ended_with(members[0], kOp, Code::ok));
  return callers.result(members[0]);
}

TEST(CallerSums, MatchTheCoreBitForBit) {
  std::uint64_t seed = 1;
  for (std::size_t codec = 1; codec < kCodecs; ++codec) {
    for (std::size_t peers = 1; peers <= 5; ++peers) {
      for (const std::size_t count : {0u, 1u, 256u, 700u, 5'000u}) {
        for (const std::vector<double>& weights : std::vector<std::vector<double>>{
                 {}, {3, 0.1, 0, 7, 1}, {0, 0, 0, 0, 0}, {0, 2, 5, 0, 0}}) {
          Job job{static_cast<CodecId>(codec),      count, weights, {}, 2'048,
                  seed % 2 == 0 ? 4'096u : 1u << 20};
          const std::vector<float> expected = reference(job, peers, first_peers(peers));
          job.caller_sums.resize(peers);
          for (std::size_t peer = 0; peer < peers; ++peer)
            job.caller_sums[peer] = (seed >> peer & 1u) != 0;
          job.caller_sums[seed % peers] = true;
          Callers callers(job, peers, ++seed);
          callers.net.install_all();
          for (std::size_t peer = 0; peer < peers; ++peer) callers.submit(peer);
          callers.run(first_peers(peers));
          for (std::size_t peer = 0; peer < peers; ++peer) {
            ASSERT_TRUE(callers.net.ended_with(peer, kOp, Code::ok));
            ASSERT_TRUE(same_bits(callers.result(peer), expected))
                << codec_name(job.codec) << ", peer " << peer << " of " << peers << ", " << count;
          }
          EXPECT_TRUE(callers.net.blamed().empty());
        }
      }
    }
  }
}

// A peer is lost at a random moment, and the others continue, sometimes with a joiner. A caller may
// hold a piece across the view change and write its sum at any time before putting it.
TEST(CallerSums, SurviveALossAtAnyMoment) {
  std::size_t held_across_change = 0;
  std::size_t rerun = 0;
  std::size_t committed = 0;
  const char* seeds_text = std::getenv("ATOLL_SEEDS");
  const std::uint64_t seeds =
      seeds_text == nullptr ? 3'000 : std::strtoull(seeds_text, nullptr, 10);
  for (std::uint64_t seed = 1; seed <= seeds; ++seed) {
    std::mt19937_64 random(seed);
    const std::size_t old_members = 2 + random() % 4;
    const std::size_t peers = old_members + 1;  // the last one may join
    Job job;
    job.codec = static_cast<CodecId>(1 + random() % (kCodecs - 1));
    for (std::size_t peer = 0; peer < peers; ++peer) {
      job.caller_sums.push_back(random() % 3 != 0);
      job.weights.push_back(static_cast<double>(random() % 4));
    }
    Callers callers(job, peers, seed);
    const Peers before = first_peers(old_members);
    install_view(callers.net, 1, before);
    for (const std::size_t peer : before) callers.submit(peer);
    std::vector<std::pair<std::size_t, std::shared_ptr<const Piece>>> held;
    const std::size_t moments = random() % 120;
    for (std::size_t moment = 0; moment < moments; ++moment) {
      if (random() % 4 != 0) {
        callers.net.step(any_frame);
        continue;
      }
      const std::size_t peer = random() % old_members;
      if (const auto piece = callers.take(peer)) {
        if (random() % 3 == 0) {
          held.emplace_back(peer, piece);
        } else {
          callers.put(peer, *piece);
        }
      }
    }

    const std::size_t lost = random() % old_members;
    Peers after;
    Sequence first_op = 1;
    for (const std::size_t peer : before) {
      if (peer == lost) continue;
      after.push_back(peer);
      callers.net.core(peer).fence(1, Change::abort, 0);
      callers.net.collect();
      first_op = std::min(first_op, callers.net.fenced(peer).back().progress.at(0).done);
    }
    std::erase_if(callers.net.under_way, [&](const Frame& frame) { return frame.to == lost; });
    if (first_op == 0 && random() % 2 == 0) after.push_back(old_members);
    for (const std::size_t peer : after) {
      callers.net.core(peer).install(Loopback::view_of(2, after), {{0, first_op}}, Change::abort,
                                     0);
      callers.net.collect();
      if (peer == old_members) callers.submit(peer);
    }
    if (random() % 2 == 0) callers.run(after);
    for (const auto& [peer, piece] : held) {
      if (peer == lost) continue;
      held_across_change += first_op == 0 ? 1 : 0;
      callers.put(peer, *piece);
    }
    callers.run(after);

    (first_op == 0 ? rerun : committed) += 1;
    const std::vector<float> expected = reference(job, peers, first_op == 0 ? after : before);
    for (const std::size_t peer : after) {
      ASSERT_TRUE(callers.net.ended_with(peer, kOp, Code::ok)) << "seed " << seed;
      ASSERT_TRUE(same_bits(callers.result(peer), expected)) << "seed " << seed << " peer " << peer;
    }
    EXPECT_TRUE(callers.net.blamed().empty());
  }
  EXPECT_GT(held_across_change, 100 * seeds / 3'000);
  EXPECT_GT(rerun, 100 * seeds / 3'000);
  EXPECT_GT(committed, 20 * seeds / 3'000);
}

TEST(CallerSums, RequestNoPiecesAfterAFailure) {
  Job job;
  job.caller_sums = {true, true};
  Callers callers(job, 2, 1);
  callers.net.install_all();
  callers.submit(0);
  callers.submit(1);
  callers.net.run();
  const auto taken = callers.take(0);
  ASSERT_TRUE(taken);
  callers.net.core(0).abort(kOp, 0);
  callers.net.collect();
  callers.net.run();
  EXPECT_TRUE(callers.net.ended_with(0, kOp, Code::aborted));
  EXPECT_TRUE(callers.net.ended_with(1, kOp, Code::aborted));
  EXPECT_FALSE(callers.take(0));
  EXPECT_FALSE(callers.take(1));
  callers.put(0, *taken);  // must be ignored
}

TEST(CallerSums, RejectUnsupportedRequests) {
  Loopback net(1);
  net.install_all();
  std::vector<std::byte> in(encoded_bytes(CodecId::int8, 300));
  std::vector<std::byte> out(in.size());
  OpRequest good;
  good.id = kOp;
  good.kind = OpKind::all_reduce;
  good.reduction = Reduction::avg;
  good.plan = Plan::direct;
  good.codec.id = CodecId::int8;
  good.count = 300;
  good.in = in;
  good.out = out;
  good.pieces = std::make_shared<PieceQueue>();
  EXPECT_TRUE(check_request(good).ok());
  const auto refuses = [&](auto change) {
    OpRequest request = good;
    change(request);
    return !check_request(request).ok();
  };
  EXPECT_TRUE(refuses([](OpRequest& it) { it.codec.id = CodecId::fp32; }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.codec.id = static_cast<CodecId>(99); }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.codec.rounding = Rounding::stochastic; }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.reduction = Reduction::sum; }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.plan = Plan::none; }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.kind = OpKind::reduce_scatter; }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.dtype = DType::f64; }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.count = 301; }));
  EXPECT_TRUE(refuses([](OpRequest& it) { it.in = it.out; }));
}

}  // namespace caller_sums_test
}  // namespace atoll_core::testing
