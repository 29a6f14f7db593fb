#include "atoll/net/poller.h"

#include <sys/epoll.h>

#include <algorithm>
#include <array>
#include <cerrno>
#include <climits>
#include <cstring>

namespace atoll_core {

namespace {

constexpr int kBatch = 64;

std::uint64_t tag(std::uint32_t entry, std::uint32_t generation) {
  return (static_cast<std::uint64_t>(generation) << 32) | entry;
}

int to_milliseconds(Nanos timeout) {
  if (timeout == kNever) {
    return -1;
  }
  if (timeout <= 0) {
    return 0;
  }

  // Rounded up, or the loop would spin through the last millisecond before a deadline.
  return static_cast<int>(std::min<Nanos>((timeout - 1) / kMillisecond + 1, INT_MAX));
}

}  // namespace

struct Poller::Batch {
  std::array<epoll_event, kBatch> events;
};

void Poller::BatchDeleter::operator()(Batch* batch) const {
  delete batch;
}

Registration& Registration::operator=(Registration&& other) noexcept {
  if (this != &other) {
    reset();
    poller_ = std::exchange(other.poller_, nullptr);
    entry_ = other.entry_;
  }
  return *this;
}

void Registration::watch(std::uint32_t events) {
  check(poller_ != nullptr, "Registration::watch: it has ended");
  Poller::Entry& entry = poller_->entries_[entry_];
  if (entry.events == events) {
    return;
  }
  entry.events = events;
  epoll_event event{};
  event.events = events;
  event.data.u64 = tag(entry_, entry.generation);
  const int failed = ::epoll_ctl(poller_->epoll_.get(), EPOLL_CTL_MOD, entry.fd, &event);
  check(failed == 0, "Registration::watch: epoll_ctl failed on a registered descriptor");
}

void Registration::reset() {
  if (poller_ == nullptr) {
    return;
  }
  Poller::Entry& entry = poller_->entries_[entry_];
  ::epoll_ctl(poller_->epoll_.get(), EPOLL_CTL_DEL, entry.fd, nullptr);
  entry.handler = nullptr;
  entry.fd = -1;
  ++entry.generation;
  poller_->free_.push_back(entry_);
  poller_ = nullptr;
}

Poller::Poller(Fd epoll) : epoll_(std::move(epoll)), batch_(new Batch) {}

Result<std::unique_ptr<Poller>> Poller::create() {
  Fd epoll(::epoll_create1(EPOLL_CLOEXEC));
  if (!epoll.valid()) {
    const int reason = errno;
    return Error{Code::io, reason, std::string("cannot create an epoll: ") + strerror(reason)};
  }
  return std::unique_ptr<Poller>(new Poller(std::move(epoll)));
}

Result<Registration> Poller::add(int fd, std::uint32_t events, PollHandler& handler) {
  std::uint32_t index = 0;
  if (free_.empty()) {
    index = static_cast<std::uint32_t>(entries_.size());
    entries_.emplace_back();
  } else {
    index = free_.back();
    free_.pop_back();
  }
  Entry& entry = entries_[index];
  epoll_event event{};
  event.events = events;
  event.data.u64 = tag(index, entry.generation);
  if (::epoll_ctl(epoll_.get(), EPOLL_CTL_ADD, fd, &event) != 0) {
    const int reason = errno;
    free_.push_back(index);
    return Error{Code::io, reason, std::string("cannot watch a socket: ") + strerror(reason)};
  }
  entry.fd = fd;
  entry.events = events;
  entry.handler = &handler;
  return Registration(this, index);
}

int Poller::collect(Nanos timeout) {
  const int count =
      ::epoll_wait(epoll_.get(), batch_->events.data(), kBatch, to_milliseconds(timeout));
  check(count >= 0 || errno == EINTR, "Poller::collect: epoll_wait failed");
  return std::max(count, 0);
}

// Returns the handler of a collected event, or null if its registration has ended.
PollHandler* Poller::handler_of(int index, std::uint32_t& events) const {
  const epoll_event& event = batch_->events[static_cast<std::size_t>(index)];
  const auto entry_index = static_cast<std::uint32_t>(event.data.u64);
  const auto generation = static_cast<std::uint32_t>(event.data.u64 >> 32);
  const Entry& entry = entries_[entry_index];
  events = event.events;
  return entry.generation == generation ? entry.handler : nullptr;
}

void Poller::run_parallel_work(int count) {
  std::uint32_t events = 0;
  for (int i = 0; i < count; ++i) {
    PollHandler* handler = handler_of(i, events);
    if (handler != nullptr && handler->prepare(events)) {
      working_.push_back(handler);
    }
  }
  workers_->run(static_cast<std::uint32_t>(working_.size()),
                [this](std::uint32_t piece) { working_[piece]->work(); });
  for (PollHandler* handler : working_) {
    handler->conclude();
  }
  working_.clear();
}

bool Poller::dispatch(int index) {
  std::uint32_t events = 0;
  PollHandler* handler = handler_of(index, events);
  if (handler == nullptr) {
    return false;
  }
  handler->on_ready(events);
  return true;
}

}  // namespace atoll_core
