// Runs an engine in a child process, so that a test can kill or stop it.
//
// The child is this test program. It runs Child.DISABLED_Run (engine_faults_test.cpp), which plays
// the role given in its environment.
#pragma once

#include <signal.h>
#include <spawn.h>
#include <sys/types.h>
#include <sys/wait.h>
#include <unistd.h>

#include <string>
#include <vector>

#include "island.h"

namespace atoll_core::testing {

class Child {
 public:
  // The child dials `peers`, and installs view 1 with them and itself as members.
  Child(const std::string& role, unsigned number, const std::vector<Island*>& peers) {
    std::string dial;
    for (Island* peer : peers) {
      peer->engine->expect(id_of(number));
      dial += std::to_string(peer->id.bytes[0]) + ":" + std::to_string(peer->engine->port()) + " ";
    }
    std::vector<std::string> environment = {
        "CHILD_ROLE=" + role, "CHILD_NUMBER=" + std::to_string(number), "CHILD_DIALS=" + dial,
        std::string("CHILD_SHARED_MEMORY=") + (shared_memory_chosen() ? "1" : "0")};
    for (char** entry = environ; *entry != nullptr; ++entry) {
      if (std::string(*entry).rfind("GTEST_", 0) != 0) {
        environment.emplace_back(*entry);
      }
    }
    std::vector<char*> env;
    for (std::string& entry : environment) {
      env.push_back(entry.data());
    }
    env.push_back(nullptr);
    std::string program = "/proc/self/exe";
    std::string filter = "--gtest_filter=Child.DISABLED_Run";
    std::string disabled = "--gtest_also_run_disabled_tests";
    std::string quiet = "--gtest_brief=1";
    char* arguments[] = {program.data(), filter.data(), disabled.data(), quiet.data(), nullptr};
    EXPECT_EQ(posix_spawn(&pid_, program.c_str(), nullptr, nullptr, arguments, env.data()), 0);
  }
  ~Child() { kill(); }
  Child(const Child&) = delete;
  Child& operator=(const Child&) = delete;

  void stop() const { ::kill(pid_, SIGSTOP); }
  void kill() {
    if (pid_ > 0) {
      ::kill(pid_, SIGKILL);
      ::waitpid(pid_, nullptr, 0);
      pid_ = -1;
    }
  }

 private:
  pid_t pid_ = -1;
};

}  // namespace atoll_core::testing
