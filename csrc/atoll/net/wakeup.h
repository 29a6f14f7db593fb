// An eventfd that wakes a polling thread. notify() makes it readable until clear(). Thread-safe.
#pragma once

#include "atoll/base/result.h"
#include "atoll/net/fd.h"

namespace atoll_core {

class Wakeup {
 public:
  static Result<Wakeup> create();
  void notify() const;
  void clear() const;
  [[nodiscard]] int fd() const { return fd_.get(); }

 private:
  explicit Wakeup(Fd fd) : fd_(std::move(fd)) {}
  Fd fd_;
};

}  // namespace atoll_core
