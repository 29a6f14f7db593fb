// atoll._core.Engine holds the engine, and the Python objects that it borrows.
//
// Threads: Python's; methods are called with the interpreter lock held, and release it where they
// may wait.
#pragma once

#include <unistd.h>

#include <memory>
#include <mutex>
#include <optional>
#include <utility>
#include <vector>

#include "binding/convert.h"

namespace atoll_core::binding {

// Python objects that the reactor has let go of. The reactor must not take the interpreter lock, so
// it only puts them here; a thread that holds the lock drops them.
class Attic {
 public:
  void put(PyObject* object) {
    const std::lock_guard lock(mutex_);
    objects_.push_back(object);
  }
  void clear() {  // with the interpreter lock held
    std::vector<PyObject*> objects;
    {
      const std::lock_guard lock(mutex_);
      objects.swap(objects_);
    }
    for (PyObject* object : objects) {
      Py_DECREF(object);
    }
  }

 private:
  std::mutex mutex_;
  std::vector<PyObject*> objects_;
};

class PyEngine {
 public:
  explicit PyEngine(const EngineOptions& options) {
    const Unlocked unlocked;
    engine_ = take_or_throw(Engine::create(options));
  }
  ~PyEngine() {
    if (forked()) {
      (void)engine_.release();
      return;
    }
    {
      const Unlocked unlocked;
      engine_.reset();
    }
    attic_->clear();
  }
  PyEngine(const PyEngine&) = delete;
  PyEngine& operator=(const PyEngine&) = delete;

  Engine& engine() {
    if (forked()) throw invalid("a forked process cannot use its parent's session or group");
    return *engine_;
  }
  void drop_unread() { attic_->clear(); }

  std::optional<Outcome> wait(OpId op, Nanos timeout);
  void publish(std::uint64_t op_number, const std::vector<std::pair<Buffer, std::uint64_t>>&
                                           buffers, py::object keep_alive, bool keeps_former);
  std::vector<Event> take_events() {
    std::vector<Event> events = engine().take_events();
    attic_->clear();
    return events;
  }
  void close() {
    if (forked()) return;
    {
      const Unlocked unlocked;
      engine_->close();
    }
    attic_->clear();
  }

 private:
  // A forked child has the engine's memory without its threads, and would wait for them for ever.
  [[nodiscard]] bool forked() const { return ::getpid() != process_; }

  pid_t process_ = ::getpid();
  std::unique_ptr<Engine> engine_;
  std::shared_ptr<Attic> attic_ = std::make_shared<Attic>();
};

using PyClass = py::class_<PyEngine>;

void define_ops(PyClass& engine);
void define_encoded(PyClass& engine);  // pieces.cpp

}  // namespace atoll_core::binding
