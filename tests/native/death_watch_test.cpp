// Tests DeathWatch with real processes and threads.
#include "atoll/net/death_watch.h"

#include <gtest/gtest.h>
#include <sys/mman.h>
#include <sys/wait.h>
#include <unistd.h>

#include <condition_variable>
#include <csignal>
#include <set>

namespace atoll_core {
namespace death_watch_test {

// Futexes in memory that is shared with child processes.
struct SharedFutexes {
  SharedFutexes()
      : all(static_cast<RobustFutex*>(
            ::mmap(nullptr, 4096, PROT_READ | PROT_WRITE, MAP_SHARED | MAP_ANONYMOUS, -1, 0))) {}
  ~SharedFutexes() { ::munmap(all, 4096); }
  RobustFutex* all;
};

class DeathWatchTest : public ::testing::Test {
 protected:
  void SetUp() override {
    watch = DeathWatch::create([this](std::uint64_t ticket) {
      const std::lock_guard lock(mutex);
      dead.insert(ticket);
      changed.notify_all();
    });
    if (!watch) GTEST_SKIP() << "the kernel has no futex_waitv";
  }
  bool dies(std::uint64_t ticket) {
    std::unique_lock lock(mutex);
    return changed.wait_for(lock, std::chrono::seconds(20), [&] { return dead.contains(ticket); });
  }
  std::size_t deaths() {
    const std::lock_guard lock(mutex);
    return dead.size();
  }

  SharedFutexes shared;
  std::mutex mutex;
  std::condition_variable changed;
  std::set<std::uint64_t> dead;
  std::unique_ptr<DeathWatch> watch;
};

void await_held(const RobustFutex& word) {
  while (word.word.load() == 0) {
    ::usleep(1'000);
  }
}

// Forks a child that holds the first `count` futexes until it is killed.
pid_t fork_owner(SharedFutexes& shared, std::size_t count) {
  const pid_t child = ::fork();
  if (child == 0) {
    HeldFutexes futexes;
    for (std::size_t i = 0; i < count; ++i) futexes.hold(shared.all[i]);
    while (true) ::pause();
  }
  await_held(shared.all[count - 1]);
  return child;
}

TEST_F(DeathWatchTest, ReportsEveryFutexOfAKilledProcess) {
  const std::uint64_t early = watch->watch(shared.all[2]);  // before it is held
  const pid_t child = fork_owner(shared, 3);
  const std::uint64_t first = watch->watch(shared.all[0]);
  const std::uint64_t never = watch->watch(shared.all[7]);  // never held
  ASSERT_EQ(::kill(child, SIGKILL), 0);
  EXPECT_TRUE(dies(first));
  EXPECT_TRUE(dies(early));
  EXPECT_FALSE(dead.contains(never));
  const std::uint64_t late = watch->watch(shared.all[1]);  // after the death
  EXPECT_TRUE(dies(late));
  ::waitpid(child, nullptr, 0);
}

TEST_F(DeathWatchTest, IgnoresReleasedAndForgottenFutexes) {
  std::uint64_t released = 0;
  std::uint64_t held = 0;
  std::thread owner([&] {
    HeldFutexes futexes;
    for (std::size_t i = 0; i < 3; ++i) futexes.hold(shared.all[i]);
    released = watch->watch(shared.all[1]);
    futexes.release(shared.all[1]);
    futexes.release(shared.all[1]);  // a second release is harmless
    EXPECT_EQ(shared.all[1].word.load(), 0u);
    EXPECT_NE(shared.all[0].word.load(), 0u);
    held = watch->watch(shared.all[0]);
    EXPECT_TRUE(watch->watch(shared.all[2]) != 0);
  });
  owner.join();  // its futexes have all been released
  EXPECT_EQ(shared.all[0].word.load(), 0u);
  const pid_t child = fork_owner(shared, 1);
  watch->forget(held);
  const std::uint64_t again = watch->watch(shared.all[0]);
  ASSERT_EQ(::kill(child, SIGKILL), 0);
  EXPECT_TRUE(dies(again));
  EXPECT_EQ(deaths(), 1u);
  ::waitpid(child, nullptr, 0);
}

TEST_F(DeathWatchTest, ReportsAThreadThatExitsWithoutReleasing) {
  const std::uint64_t ticket = watch->watch(shared.all[0]);
  // The list is leaked on purpose. The kernel walks it when the thread exits, and destroying it on
  // another thread would replace that thread's robust list.
  static HeldFutexes* leaked = nullptr;
  std::thread owner([&] {
    leaked = new HeldFutexes;
    leaked->hold(shared.all[0]);
  });
  owner.join();
  EXPECT_TRUE(dies(ticket));
  EXPECT_NE(leaked, nullptr);  // keeps the leak reachable
}

TEST_F(DeathWatchTest, ReturnsNoTicketWhenFull) {
  std::size_t watched = 0;
  while (watched < 200 && watch->watch(shared.all[watched]) != 0) ++watched;
  EXPECT_EQ(watched, 127u);
  EXPECT_EQ(watch->watch(shared.all[200]), 0u);
  watch->forget(0);
}

}  // namespace death_watch_test
}  // namespace atoll_core
