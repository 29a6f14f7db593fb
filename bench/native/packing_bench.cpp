// Measures the compression ratio and speed of payload packing on one core.
//
//   packing_bench FILE... [--frame-kib 256] [--repeats 9]
//
// Each file is split into frames as a link would send them. Rates are payload bytes per second of
// thread CPU time, and the median of the repeats.
#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <ctime>
#include <fstream>
#include <iterator>
#include <string>
#include <vector>

#include "atoll/packing/payload.h"

namespace {

double cpu_seconds() {
  timespec now{};
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &now);
  return static_cast<double>(now.tv_sec) + 1e-9 * static_cast<double>(now.tv_nsec);
}

double median(std::vector<double> values) {
  std::sort(values.begin(), values.end());
  return values[values.size() / 2];
}

void measure(const std::string& path, std::size_t frame, int repeats) {
  std::ifstream file(path, std::ios::binary);
  const std::vector<char> read{std::istreambuf_iterator<char>(file), {}};
  std::vector<std::byte> data(read.size());
  std::memcpy(data.data(), read.data(), read.size());
  std::vector<double> packing;
  std::vector<double> unpacking;
  std::size_t packed_bytes = 0;
  for (int repeat = 0; repeat < repeats; ++repeat) {
    packed_bytes = 0;
    std::vector<atoll_core::Packed> frames;
    double begin = cpu_seconds();
    for (std::size_t offset = 0; offset < data.size(); offset += frame) {
      const auto part = std::span(data).subspan(offset, std::min(frame, data.size() - offset));
      frames.push_back(atoll_core::pack(part, 0.0));
      packed_bytes += frames.back().bytes.empty() ? part.size() : frames.back().bytes.size();
    }
    packing.push_back(cpu_seconds() - begin);
    std::vector<std::byte> out(frame);
    begin = cpu_seconds();
    for (std::size_t i = 0; i < frames.size(); ++i) {
      if (frames[i].bytes.empty()) continue;
      const std::size_t size = std::min(frame, data.size() - i * frame);
      if (!atoll_core::unpack(frames[i].bytes, std::span(out).first(size)).ok() ||
          std::memcmp(out.data(), data.data() + i * frame, size) != 0) {
        std::printf("%s: another payload came back\n", path.c_str());
        std::exit(1);
      }
    }
    unpacking.push_back(cpu_seconds() - begin);
  }
  const auto bytes = static_cast<double>(data.size());
  std::printf("%-28s %9.2f MB  left %5.1f %%  packs %5.2f GB/s  unpacks %5.2f GB/s\n",
              path.substr(path.rfind('/') + 1).c_str(), bytes / 1e6,
              100 * static_cast<double>(packed_bytes) / bytes, bytes / median(packing) / 1e9,
              bytes / median(unpacking) / 1e9);
}

}  // namespace

int main(int argc, char** argv) {
  std::size_t frame = 256;
  int repeats = 9;
  std::vector<std::string> paths;
  for (int i = 1; i < argc; ++i) {
    const std::string argument = argv[i];
    if (argument == "--frame-kib" && i + 1 < argc) {
      frame = std::strtoul(argv[++i], nullptr, 10);
    } else if (argument == "--repeats" && i + 1 < argc) {
      repeats = static_cast<int>(std::strtol(argv[++i], nullptr, 10));
    } else {
      paths.push_back(argument);
    }
  }
  for (const std::string& path : paths) measure(path, frame << 10, repeats);
  return paths.empty() ? 2 : 0;
}
