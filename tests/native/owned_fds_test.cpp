// Tests that a forked child closes exactly the descriptors that an Fd owns.
#include <gtest/gtest.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/wait.h>

#include <csignal>

#include "atoll/net/fd.h"

namespace atoll_core {
namespace owned_fds_test {

TEST(OwnedFds, AreClosedInAForkedChild) {
  int ends[2];
  ASSERT_EQ(::socketpair(AF_UNIX, SOCK_STREAM, 0, ends), 0);
  Fd mine(ends[0]);
  int pipe_fds[2];
  ASSERT_EQ(::pipe(pipe_fds), 0);  // not owned by an Fd, so the child keeps it
  const pid_t child = ::fork();
  if (child == 0) {
    const char here = 1;
    (void)!::write(pipe_fds[1], &here, 1);
    while (true) ::pause();
  }
  char byte = 0;
  ASSERT_EQ(::read(pipe_fds[0], &byte, 1), 1);
  mine.reset();
  pollfd other{.fd = ends[1], .events = POLLIN, .revents = 0};
  const int ended = ::poll(&other, 1, 20'000);
  ::kill(child, SIGKILL);
  ::waitpid(child, nullptr, 0);
  ASSERT_EQ(ended, 1) << "the child holds the connection";
  EXPECT_EQ(::read(ends[1], &byte, 1), 0);
  ::close(ends[1]);
  ::close(pipe_fds[0]);
  ::close(pipe_fds[1]);
}

TEST(OwnedFds, AReusedNumberStaysOpenInAForkedChild) {
  int first[2];
  ASSERT_EQ(::socketpair(AF_UNIX, SOCK_STREAM, 0, first), 0);
  {
    const Fd gone(first[0]);
  }
  int pipe_fds[2];  // reuses the released number
  ASSERT_EQ(::pipe(pipe_fds), 0);
  ASSERT_EQ(pipe_fds[0], first[0]);
  const pid_t child = ::fork();
  if (child == 0) {
    char byte = 0;
    ::_exit(::read(pipe_fds[0], &byte, 1) == 1 ? 0 : 1);
  }
  const char word = 1;
  ASSERT_EQ(::write(pipe_fds[1], &word, 1), 1);
  int status = 0;
  ASSERT_EQ(::waitpid(child, &status, 0), child);
  EXPECT_TRUE(WIFEXITED(status));
  EXPECT_EQ(WEXITSTATUS(status), 0);
  ::close(first[1]);
  ::close(pipe_fds[0]);
  ::close(pipe_fds[1]);
}

}  // namespace owned_fds_test
}  // namespace atoll_core
