// Measures a lower bound for any all-reduce over loopback TCP. It moves an all-reduce's bytes
// between N processes, without framing, sums or control messages.
//
//   floor --members 4 --bytes 16777216 [--connections 2] [--iterations 9] [--warm-up 3]
//         [--slice 1048576] [--spin-us 0] [--send-buffer 0] [--timeout-s 120]
//
// The traffic follows the direct plan. Each process sends every part of the vector to its owner
// (phase 1), then its own part to all others (phase 2), 2 (N-1)/N of the vector in total. A byte is
// sent in phase 2 only after it has arrived from all peers in phase 1. The result is one line of
// JSON. Errors go to stderr with exit code 1, or 2 for wrong usage.
//
// Each process runs one thread with edge-triggered epoll. The parent only starts the children and
// collects their results. A child dies with its parent or at its timeout.
#include <arpa/inet.h>
#include <netinet/tcp.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/prctl.h>
#include <sys/resource.h>
#include <sys/socket.h>
#include <sys/wait.h>
#include <unistd.h>

#include <algorithm>
#include <cerrno>
#include <chrono>
#include <csignal>
#include <cstdint>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <string>
#include <vector>

#include "floor_settings.h"

using namespace atoll_core::floor;

namespace {

double seconds_now() {
  const auto now = std::chrono::steady_clock::now().time_since_epoch();
  return std::chrono::duration<double>(now).count();
}

// Allocates and touches memory, so that page faults are not measured. Uses huge pages if available.
char* allocate_touched(std::uint64_t bytes, int flags = MAP_PRIVATE) {
  const std::uint64_t size = std::max<std::uint64_t>(bytes, 1);
  void* memory = mmap(nullptr, size, PROT_READ | PROT_WRITE, flags | MAP_ANONYMOUS, -1, 0);
  if (memory == MAP_FAILED) die_with_errno("no memory for " + std::to_string(bytes) + " bytes");
  if (flags == MAP_PRIVATE) madvise(memory, size, MADV_HUGEPAGE);
  std::memset(memory, 1, size);
  return static_cast<char*>(memory);
}

// One process's measurements, in memory shared with the parent.
struct Report {
  double cpu_s;
  std::int64_t sent_bytes;
  std::int64_t calls;   // send, recv and epoll_wait, in the measured iterations
  std::int64_t sleeps;  // voluntary context switches, in the measured iterations
  double times_s[];     // one per iteration
};

// ---- sockets ------------------------------------------------------------------------------------

struct Listener {
  int fd = -1;
  sockaddr_in address{};
};

Listener listen_on_loopback(std::uint64_t backlog) {
  Listener listener;
  listener.fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
  listener.address.sin_family = AF_INET;
  listener.address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
  auto* address = reinterpret_cast<sockaddr*>(&listener.address);
  socklen_t length = sizeof listener.address;
  if (listener.fd < 0 || bind(listener.fd, address, length) != 0 ||
      listen(listener.fd, static_cast<int>(backlog)) != 0 ||
      getsockname(listener.fd, address, &length) != 0) {
    die_with_errno("cannot listen on 127.0.0.1");
  }
  return listener;
}

struct Hello {
  std::uint32_t rank;
  std::uint32_t lane;
};

// One connection to a peer. It carries one lane, which is an equal slice of each part.
struct Stream {
  int fd = -1;
  std::uint64_t peer = 0;
  std::uint64_t lane = 0;
  bool readable = true;
  bool writable = true;
  // The lane's send and receive buffers in phase 1 and phase 2.
  char* out_first = nullptr;
  char* out_second = nullptr;
  char* in_first = nullptr;
  char* in_second = nullptr;
  std::uint64_t own_bytes = 0;   // the lane's size in this process's part
  std::uint64_t peer_bytes = 0;  // the lane's size in the peer's part
  std::uint64_t sent = 0;
  std::uint64_t received = 0;
};

class Process {
 public:
  Process(const Settings& settings, std::uint64_t rank, const std::vector<Listener>& listeners)
      : settings_(settings), rank_(rank), lanes_(settings.connections) {
    const std::uint64_t part = settings.bytes / settings.members;
    lanes_ = std::clamp<std::uint64_t>(part / kLaneBytes, 1, settings.connections);
    connect_all(listeners);
    assign_buffers();
  }

  void run(Report& report) {
    for (std::uint64_t i = 0; i < settings_.warm_up; ++i) exchange();
    calls_ = 0;
    rusage before{};
    rusage after{};
    getrusage(RUSAGE_SELF, &before);
    for (std::uint64_t i = 0; i < settings_.iterations; ++i) {
      const double start = seconds_now();
      exchange();
      report.times_s[i] = seconds_now() - start;
    }
    getrusage(RUSAGE_SELF, &after);
    const auto cpu = [](const rusage& usage) {
      return static_cast<double>(usage.ru_utime.tv_sec + usage.ru_stime.tv_sec) +
             static_cast<double>(usage.ru_utime.tv_usec + usage.ru_stime.tv_usec) * 1e-6;
    };
    report.cpu_s = cpu(after) - cpu(before);
    report.sleeps = after.ru_nvcsw - before.ru_nvcsw;
    report.calls = calls_;
    for (const Stream& stream : streams_) {
      report.sent_bytes += static_cast<std::int64_t>(stream.own_bytes + stream.peer_bytes);
    }
  }

 private:
  [[nodiscard]] std::uint64_t begin(std::uint64_t part) const {
    return settings_.bytes * part / settings_.members;
  }
  [[nodiscard]] std::uint64_t lane_begin(std::uint64_t part, std::uint64_t lane) const {
    return begin(part) + (begin(part + 1) - begin(part)) * lane / lanes_;
  }

  void connect_all(const std::vector<Listener>& listeners) {
    epoll_ = epoll_create1(EPOLL_CLOEXEC);
    if (epoll_ < 0) die_with_errno("epoll_create1");
    for (std::uint64_t peer = 0; peer < rank_; ++peer) {
      for (std::uint64_t lane = 0; lane < settings_.connections; ++lane) {
        const int fd = socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0);
        const auto* to = reinterpret_cast<const sockaddr*>(&listeners[peer].address);
        const Hello hello{static_cast<std::uint32_t>(rank_), static_cast<std::uint32_t>(lane)};
        if (fd < 0 || ::connect(fd, to, sizeof(sockaddr_in)) != 0 ||
            send(fd, &hello, sizeof hello, MSG_NOSIGNAL) != sizeof hello) {
          die_with_errno("cannot connect on loopback");
        }
        adopt(fd, peer, lane);
      }
    }
    const std::uint64_t higher_ranks = settings_.members - 1 - rank_;
    for (std::uint64_t i = 0; i < higher_ranks * settings_.connections; ++i) {
      const int fd = accept4(listeners[rank_].fd, nullptr, nullptr, SOCK_CLOEXEC);
      Hello hello{};
      if (fd < 0 || recv(fd, &hello, sizeof hello, MSG_WAITALL) != sizeof hello) {
        die_with_errno("cannot accept on loopback");
      }
      adopt(fd, hello.rank, hello.lane);
    }
    for (std::size_t i = 0; i < streams_.size(); ++i) {
      epoll_event event{};
      event.events = EPOLLIN | EPOLLOUT | EPOLLET;
      event.data.u64 = i;
      if (epoll_ctl(epoll_, EPOLL_CTL_ADD, streams_[i].fd, &event) != 0)
        die_with_errno("epoll_ctl");
    }
  }

  // Connections beyond the lanes in use stay open and idle, as they would in a real job.
  void adopt(int fd, std::uint64_t peer, std::uint64_t lane) {
    if (lane >= lanes_) return;
    const int on = 1;
    setsockopt(fd, IPPROTO_TCP, TCP_NODELAY, &on, sizeof on);
    if (const int bytes = static_cast<int>(settings_.send_buffer); bytes > 0) {
      setsockopt(fd, SOL_SOCKET, SO_SNDBUF, &bytes, sizeof bytes);
    }
    Stream stream;
    stream.fd = fd;
    stream.peer = peer;
    stream.lane = lane;
    streams_.push_back(stream);
  }

  void assign_buffers() {
    char* source = allocate_touched(settings_.bytes);
    char* result = allocate_touched(settings_.bytes);
    const std::uint64_t own = begin(rank_ + 1) - begin(rank_);
    char* contributions = allocate_touched(own * (settings_.members - 1));
    std::sort(streams_.begin(), streams_.end(),
              [this](const Stream& a, const Stream& b) { return order(a) < order(b); });
    epoll_event event{};
    for (std::size_t i = 0; i < streams_.size(); ++i) {
      Stream& stream = streams_[i];
      const std::uint64_t peer_index = stream.peer < rank_ ? stream.peer : stream.peer - 1;
      const std::uint64_t own_at = lane_begin(rank_, stream.lane);
      const std::uint64_t peer_at = lane_begin(stream.peer, stream.lane);
      stream.own_bytes = lane_begin(rank_, stream.lane + 1) - own_at;
      stream.peer_bytes = lane_begin(stream.peer, stream.lane + 1) - peer_at;
      stream.out_first = source + peer_at;
      stream.out_second = result + own_at;
      stream.in_first = contributions + peer_index * own + (own_at - begin(rank_));
      stream.in_second = result + peer_at;
      event.events = EPOLLIN | EPOLLOUT | EPOLLET;
      event.data.u64 = i;
      if (epoll_ctl(epoll_, EPOLL_CTL_MOD, stream.fd, &event) != 0) die_with_errno("epoll_ctl");
    }
  }

  // Each process starts with a different peer, so that all of them receive concurrently.
  [[nodiscard]] std::uint64_t order(const Stream& stream) const {
    const std::uint64_t step = (stream.peer + settings_.members - rank_) % settings_.members;
    return step * settings_.connections + stream.lane;
  }

  void exchange() {
    for (Stream& stream : streams_) stream.sent = stream.received = 0;
    double idle_since = 0;
    for (;;) {
      bool moved = false;
      bool done = true;
      for (Stream& stream : streams_) {
        moved = receive(stream) || moved;
        moved = transmit(stream) || moved;
        const std::uint64_t total = stream.own_bytes + stream.peer_bytes;
        done = done && stream.sent == total && stream.received == total;
      }
      if (done) return;
      if (moved) {
        idle_since = 0;
        continue;
      }
      const double now = settings_.spin_us > 0 ? seconds_now() : 0;
      if (idle_since == 0) idle_since = now;
      const bool spins = now - idle_since < static_cast<double>(settings_.spin_us) * 1e-6;
      poll(spins ? 0 : -1);
    }
  }

  bool receive(Stream& stream) {
    const bool first = stream.received < stream.own_bytes;
    const std::uint64_t end = first ? stream.own_bytes : stream.own_bytes + stream.peer_bytes;
    if (!stream.readable || stream.received == end) return false;
    char* cursor = first ? stream.in_first + stream.received
                         : stream.in_second + (stream.received - stream.own_bytes);
    const std::uint64_t chunk = std::min(settings_.slice, end - stream.received);
    ++calls_;
    const ssize_t got = recv(stream.fd, cursor, chunk, MSG_DONTWAIT);
    if (got == 0) die("another process has ended");
    if (got < 0 && errno != EAGAIN) die_with_errno("receiving failed");
    stream.readable = got == static_cast<ssize_t>(chunk);
    if (got > 0) stream.received += static_cast<std::uint64_t>(got);
    return got > 0;
  }

  // Returns how many bytes of a lane have arrived from all peers, and so may be sent in phase 2.
  [[nodiscard]] std::uint64_t ready_bytes(std::uint64_t lane) const {
    std::uint64_t bytes_ready = UINT64_MAX;
    for (const Stream& stream : streams_) {
      if (stream.lane == lane)
        bytes_ready = std::min({bytes_ready, stream.received, stream.own_bytes});
    }
    return bytes_ready;
  }

  bool transmit(Stream& stream) {
    const bool first = stream.sent < stream.peer_bytes;
    const std::uint64_t end =
        first ? stream.peer_bytes : stream.peer_bytes + ready_bytes(stream.lane);
    if (!stream.writable || stream.sent >= end) return false;
    const char* cursor = first ? stream.out_first + stream.sent
                               : stream.out_second + (stream.sent - stream.peer_bytes);
    const std::uint64_t chunk = std::min(settings_.slice, end - stream.sent);
    ++calls_;
    const ssize_t written = send(stream.fd, cursor, chunk, MSG_DONTWAIT | MSG_NOSIGNAL);
    if (written < 0 && errno != EAGAIN) die_with_errno("sending failed");
    stream.writable = written == static_cast<ssize_t>(chunk);
    if (written > 0) stream.sent += static_cast<std::uint64_t>(written);
    return written > 0;
  }

  void poll(int timeout_ms) {
    epoll_event events[64];
    ++calls_;
    const int count = epoll_wait(epoll_, events, 64, timeout_ms);
    if (count < 0 && errno != EINTR) die_with_errno("epoll_wait");
    for (int i = 0; i < count; ++i) {
      Stream& stream = streams_[events[i].data.u64];
      const std::uint32_t ready = events[i].events;
      if ((ready & (EPOLLIN | EPOLLHUP | EPOLLERR)) != 0) stream.readable = true;
      if ((ready & (EPOLLOUT | EPOLLERR)) != 0) stream.writable = true;
    }
  }

  Settings settings_;
  std::uint64_t rank_;
  std::uint64_t lanes_;
  int epoll_ = -1;
  std::vector<Stream> streams_;
  std::int64_t calls_ = 0;
};

// ---- the parent ---------------------------------------------------------------------------------

void print(const Settings& settings, const std::vector<Report*>& reports) {
  std::vector<double> all;
  double cpu_s = 0;
  std::int64_t calls = 0;
  std::int64_t sleeps = 0;
  for (const Report* report : reports) {
    all.insert(all.end(), report->times_s, report->times_s + settings.iterations);
    cpu_s += report->cpu_s;
    calls += report->calls;
    sleeps += report->sleeps;
  }
  const std::vector<double> raw = all;
  std::sort(all.begin(), all.end());
  const std::size_t half = all.size() / 2;
  const double median = all.size() % 2 != 0 ? all[half] : (all[half - 1] + all[half]) / 2;
  const double ops = static_cast<double>(settings.iterations);
  std::printf(
      "{\"members\": %llu, \"bytes\": %llu, \"connections\": %llu, \"iterations\": %llu, "
      "\"median_s\": %.9f, \"min_s\": %.9f, \"max_s\": %.9f, \"cpu_s_per_op\": %.9f, "
      "\"sent_bytes_per_member\": %lld, \"system_calls_per_op\": %.2f, \"sleeps_per_op\": %.2f, "
      "\"times_s\": [",
      static_cast<unsigned long long>(settings.members),
      static_cast<unsigned long long>(settings.bytes),
      static_cast<unsigned long long>(settings.connections),
      static_cast<unsigned long long>(settings.iterations), median, all.front(), all.back(),
      cpu_s / ops, static_cast<long long>(reports[0]->sent_bytes), static_cast<double>(calls) / ops,
      static_cast<double>(sleeps) / ops);
  for (std::size_t i = 0; i < raw.size(); ++i) std::printf("%s%.9f", i == 0 ? "" : ", ", raw[i]);
  std::printf("]}\n");
}

// Waits for all children. If one fails, kills the others and exits.
void wait_for_all(std::vector<pid_t> children, const Settings& settings) {
  while (!children.empty()) {
    int status = 0;
    const pid_t ended = waitpid(-1, &status, 0);
    if (ended < 0 && errno == EINTR) continue;
    if (ended < 0) die_with_errno("waitpid");
    std::erase(children, ended);
    if (WIFEXITED(status) && WEXITSTATUS(status) == 0) continue;
    for (const pid_t child : children) kill(child, SIGKILL);
    if (WIFSIGNALED(status) && WTERMSIG(status) == SIGALRM) {
      die("not over after " + std::to_string(settings.timeout_s) + " s; raise --timeout-s");
    }
    die("a process has failed");
  }
}

}  // namespace

int main(int argc, char** argv) {
  const Settings settings = parse(argc, argv);
  std::vector<Listener> listeners;
  std::vector<Report*> reports;
  for (std::uint64_t rank = 0; rank < settings.members; ++rank) {
    listeners.push_back(listen_on_loopback(settings.members * settings.connections));
    const std::uint64_t size = sizeof(Report) + settings.iterations * sizeof(double);
    char* memory = allocate_touched(size, MAP_SHARED);
    std::memset(memory, 0, size);
    reports.push_back(reinterpret_cast<Report*>(memory));
  }
  const pid_t parent = getpid();
  std::vector<pid_t> children;
  for (std::uint64_t rank = 0; rank < settings.members; ++rank) {
    const pid_t child = fork();
    if (child < 0) {
      const int reason = errno;
      for (const pid_t started : children) kill(started, SIGKILL);
      die(std::string("fork: ") + strerror(reason));
    }
    if (child == 0) {
      prctl(PR_SET_PDEATHSIG, SIGKILL);
      if (getppid() != parent) std::_Exit(1);
      alarm(static_cast<unsigned>(settings.timeout_s));
      Process(settings, rank, listeners).run(*reports[rank]);
      std::_Exit(0);
    }
    children.push_back(child);
  }
  wait_for_all(children, settings);
  print(settings, reports);
  return 0;
}
