// The emulator's network model: rates, queues, delays, jitter, loss and cuts. It does no I/O, takes
// time as an argument, and uses seeded randomness. Single-threaded.
//
// A packet passes through the sender's uplink, the path between the hosts, and the receiver's
// downlink. Each is a bounded, rate-limited FIFO queue with tail drop. The path also adds random
// loss, delay and jitter, but never reorders packets.
//
// Packets come in bursts, because the kernel passes many segments of a stream together. Rates,
// losses and queues apply to each segment. The survivors continue as pieces of consecutive
// segments, and a piece is delivered when its last segment has arrived.
#pragma once

#include <cstdint>
#include <queue>
#include <random>
#include <string>
#include <vector>

namespace wan {

using Nanos = std::int64_t;
using Host = std::uint32_t;
inline constexpr Nanos kMillisecond = 1'000'000;
inline constexpr Nanos kSecond = 1'000'000'000;
inline constexpr Nanos kNever = INT64_MAX;
inline constexpr Host kMaxHosts = 64;

// A host's uplink and downlink. Changed settings do not affect packets that are already queued.
struct Line {
  double up_bits_per_s = 1e9;
  double down_bits_per_s = 1e9;
  Nanos queue = 100 * kMillisecond;  // maximum queueing delay in each direction
  bool isolated = false;             // drops all traffic
};
// The one-way path from one host to another.
struct Path {
  double bits_per_s = 0;  // 0 means that only the lines limit the rate
  Nanos delay = 0;
  Nanos jitter = 0;
  double loss = 0;
  bool cut = false;
};

// Segments of one stream that are sent together. All but the last have `segment_bytes` on the wire.
struct Burst {
  Host from = 0;
  Host to = 0;
  std::uint32_t segments = 1;
  std::uint32_t segment_bytes = 0;
  std::uint32_t last_bytes = 0;

  [[nodiscard]] std::uint32_t bytes_of(std::uint32_t segment) const {
    return segment + 1 == segments ? last_bytes : segment_bytes;
  }
};
// Consecutive surviving segments, with the times at which the first and last reach the downlink.
struct Piece {
  std::uint32_t first = 0;
  std::uint32_t count = 0;
  Nanos first_at = 0;
  Nanos last_at = 0;
};
// Delivers the first `count` segments of the piece with this ticket. `count` is 0 if all were
// dropped.
struct Delivery {
  std::uint64_t ticket = 0;
  Host to = 0;
  std::uint32_t count = 0;
  Nanos due = 0;
};

struct HostCounters {
  std::uint64_t sent_bytes = 0;       // by this host, into its uplink
  std::uint64_t delivered_bytes = 0;  // to this host
  std::uint64_t dropped_full = 0;     // drops count segments, at their sender
  std::uint64_t dropped_lost = 0;
  std::uint64_t dropped_cut = 0;
};

class Network {
 public:
  Network(Host hosts, std::uint64_t seed);

  [[nodiscard]] Host hosts() const { return static_cast<Host>(lines_.size()); }
  [[nodiscard]] Line& line(Host host) { return lines_[host]; }
  [[nodiscard]] Path& path(Host from, Host to) { return paths_[index(from, to)]; }
  [[nodiscard]] const HostCounters& counters(Host host) const { return counters_[host]; }
  void reset_counters() { counters_.assign(counters_.size(), HostCounters{}); }

  // Sends a burst between two different hosts. Overwrites `pieces` with the parts that reach the
  // downlink.
  void send(const Burst& burst, Nanos now, std::vector<Piece>& pieces);
  // Schedules a piece for delivery. The caller keeps its bytes until take() returns the ticket.
  void schedule(const Burst& burst, const Piece& piece, std::uint64_t ticket);
  // Returns when take() should be called next.
  [[nodiscard]] Nanos next_due() const;
  bool take(Nanos now, Delivery& delivery);

 private:
  struct Event {
    Nanos at = 0;
    std::uint64_t number = 0;  // breaks ties in insertion order
    bool at_downlink = false;
    Burst segments;  // the piece's segments
    Nanos last_at = 0;
    std::uint64_t ticket = 0;
    std::uint32_t count = 0;
  };
  struct Later {
    bool operator()(const Event& a, const Event& b) const {
      return a.at != b.at ? a.at > b.at : a.number > b.number;
    }
  };

  [[nodiscard]] std::size_t index(Host from, Host to) const {
    return static_cast<std::size_t>(from) * lines_.size() + to;
  }
  bool pass_uplink(const Burst& burst, std::uint32_t segment, Nanos now, Nanos& at);
  void pass_downlink(Event& event);

  std::vector<Line> lines_;
  std::vector<Path> paths_;
  std::vector<HostCounters> counters_;
  std::vector<Nanos> up_free_;
  std::vector<Nanos> down_free_;
  std::vector<Nanos> path_free_;
  std::vector<Nanos> path_last_;  // the latest arrival so far
  std::priority_queue<Event, std::vector<Event>, Later> events_;
  std::uint64_t number_ = 0;
  std::mt19937_64 random_;
};

}  // namespace wan
