// Reads commands from a Unix socket and answers each with one line. Single-threaded.
#pragma once

#include <functional>
#include <map>
#include <string>

namespace wan {

class ControlSocket {
 public:
  using Handler = std::function<std::string(const std::string&)>;
  // Listens at `path`, replacing any existing file. Throws std::runtime_error on failure.
  ControlSocket(const std::string& path, int epoll, Handler handler);
  ~ControlSocket();
  ControlSocket(const ControlSocket&) = delete;
  ControlSocket& operator=(const ControlSocket&) = delete;

  [[nodiscard]] bool owns(int fd) const { return fd == listener_ || clients_.contains(fd); }
  void on_ready(int fd);

 private:
  // A client that sends a longer line is disconnected.
  static constexpr std::size_t kMaxLineBytes = 4'096;

  void accept_client();
  bool serve_client(int fd);

  std::string path_;
  int epoll_;
  int listener_ = -1;
  Handler handler_;
  std::map<int, std::string> clients_;  // each client's incomplete line, by descriptor
};

}  // namespace wan
