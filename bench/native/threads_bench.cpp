// Measures how each part of a link's work scales with threads (base/workers.h), with memcpy and
// plain sockets as baselines. Prints the total GB/s and the speed-up over one thread.
//
//   threads_bench [--threads 1,2,4] [--turns 5] [--ms 100]
//
//   memcpy      512 KiB at a time, between uncached memory
//   aes-gcm     plain OpenSSL AES-128-GCM: encrypts and decrypts records of 16 KiB
//   tcp, tls    writes and reads 256 KiB through one loopback Stream per thread
//   sum fp32    adds chunks of 512 KiB, each split among the threads
//   int8, fp4   encodes, decodes and adds fp32 chunks of 1 MiB, split likewise
//
// The cases are interleaved and medians are reported, so a load spike spoils only one sample of
// each.
#include <arpa/inet.h>
#include <netinet/in.h>
#include <openssl/evp.h>
#include <sys/mman.h>
#include <sys/socket.h>

#include <algorithm>
#include <cstdio>
#include <cstdlib>
#include <cstring>
#include <functional>
#include <memory>
#include <sstream>
#include <string>
#include <vector>

#include "atoll/base/workers.h"
#include "atoll/codec/codec.h"
#include "atoll/kernels/arithmetic.h"
#include "atoll/net/stream.h"
#include "atoll/net/tls_context.h"
#include "certificates.h"

namespace atoll_core {
namespace {

constexpr std::size_t kChunk = 512u << 10;
constexpr std::size_t kMemory = 256u << 20;  // far larger than caches
constexpr std::size_t kRecord = 16u << 10;
constexpr std::size_t kPortion = 256u << 10;  // fits a loopback socket's buffer

[[noreturn]] void die(const std::string& what) {
  std::fprintf(stderr, "threads_bench: %s\n", what.c_str());
  std::_Exit(1);
}

// Allocates and touches memory, to keep page faults out of the measurement.
std::span<std::byte> allocate_touched(std::size_t bytes) {
  void* at = ::mmap(nullptr, bytes, PROT_READ | PROT_WRITE, MAP_PRIVATE | MAP_ANONYMOUS, -1, 0);
  if (at == MAP_FAILED) die("no memory");
  std::memset(at, 0, bytes);
  return {static_cast<std::byte*>(at), bytes};
}

struct Memory {
  std::span<std::byte> in = allocate_touched(kMemory);
  std::span<std::byte> out = allocate_touched(kMemory);
};

// Both ends of a loopback connection.
struct LoopbackPair {
  std::unique_ptr<Stream> near;
  std::unique_ptr<Stream> far;
  std::vector<std::byte> from = std::vector<std::byte>(kPortion);
  std::vector<std::byte> to = std::vector<std::byte>(kPortion);

  explicit LoopbackPair(const TlsContext* tls) {
    const Fd listener(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
    Fd dialled(::socket(AF_INET, SOCK_STREAM | SOCK_CLOEXEC, 0));
    sockaddr_in address{};
    address.sin_family = AF_INET;
    address.sin_addr.s_addr = htonl(INADDR_LOOPBACK);
    socklen_t length = sizeof address;
    auto* named = reinterpret_cast<sockaddr*>(&address);
    if (::bind(listener.get(), named, length) != 0 || ::listen(listener.get(), 1) != 0 ||
        ::getsockname(listener.get(), named, &length) != 0 ||
        ::connect(dialled.get(), named, length) != 0) {
      die("no connection over loopback");
    }
    Fd accepted(::accept4(listener.get(), nullptr, nullptr, SOCK_NONBLOCK | SOCK_CLOEXEC));
    near = std::move(make_stream(tls, std::move(dialled), Side::dialling).value());
    far = std::move(make_stream(tls, std::move(accepted), Side::accepting).value());
    for (bool secure = false; !secure;) {
      const int here = near->handshake().error;
      const int there = far->handshake().error;
      secure = here == 0 && there == 0;
      if ((here != 0 && here != EAGAIN) || (there != 0 && there != EAGAIN)) die("no TLS");
    }
  }

  void pass() {
    std::size_t sent = 0;
    for (std::size_t got = 0; got < kPortion;) {
      if (sent < kPortion) sent += write_some(*near, std::span(from).subspan(sent)).bytes;
      if (near->has_buffered_output()) (void)near->flush();
      got += read_some(*far, std::span(to).subspan(got)).bytes;
    }
  }
};

struct Cipher {
  std::vector<std::byte> plain = std::vector<std::byte>(kRecord);
  std::vector<std::byte> sealed = std::vector<std::byte>(kRecord);
  std::unique_ptr<EVP_CIPHER_CTX, void (*)(EVP_CIPHER_CTX*)> context{EVP_CIPHER_CTX_new(),
                                                                     EVP_CIPHER_CTX_free};
  void pass() {
    static const unsigned char key[16] = {1};
    static const unsigned char nonce[12] = {2};
    unsigned char tag[16];
    int done = 0;
    auto* from = reinterpret_cast<unsigned char*>(plain.data());
    auto* to = reinterpret_cast<unsigned char*>(sealed.data());
    EVP_EncryptInit_ex(context.get(), EVP_aes_128_gcm(), nullptr, key, nonce);
    EVP_EncryptUpdate(context.get(), to, &done, from, kRecord);
    EVP_EncryptFinal_ex(context.get(), to, &done);
    EVP_CIPHER_CTX_ctrl(context.get(), EVP_CTRL_GCM_GET_TAG, 16, tag);
    EVP_DecryptInit_ex(context.get(), EVP_aes_128_gcm(), nullptr, key, nonce);
    EVP_DecryptUpdate(context.get(), from, &done, to, kRecord);
    EVP_CIPHER_CTX_ctrl(context.get(), EVP_CTRL_GCM_SET_TAG, 16, tag);
    if (EVP_DecryptFinal_ex(context.get(), from, &done) != 1) die("a record was not understood");
  }
};

// Does one portion of work and returns its size in bytes.
using Case = std::function<std::size_t(Workers& workers)>;
struct NamedCase {
  std::string name;
  Case run;
};

template <typename Each>
Case one_for_each_thread(unsigned max_threads, std::function<Each()> make, std::size_t bytes) {
  auto all = std::make_shared<std::vector<Each>>();
  for (unsigned i = 0; i < max_threads; ++i) all->push_back(make());
  constexpr std::size_t kPasses = 8;
  return [all, bytes](Workers& workers) {
    workers.run(workers.threads(), [&](std::uint32_t piece) {
      for (std::size_t i = 0; i < kPasses; ++i) (*all)[piece].pass();
    });
    return kPasses * bytes * workers.threads();
  };
}

Case codec_case(Memory& memory, const char* name) {
  const CodecId id = *codec_named(name);
  constexpr std::size_t kCodedChunk = 2 * kChunk;
  auto encoded = std::make_shared<std::vector<std::byte>>(kCodedChunk);
  return [&memory, id, encoded, at = std::size_t{0}](Workers& workers) mutable {
    at = (at + kCodedChunk) % kMemory;
    const auto cut = [&](std::size_t begin, std::size_t end) {
      const std::size_t from = encoded_bytes(id, begin / 4);
      return std::span(*encoded).subspan(from, encoded_bytes(id, end / 4) - from);
    };
    constexpr std::size_t kBlock = kCodecBlock * sizeof(float);
    parallel_ranges(&workers, kCodedChunk, kBlock, [&](std::size_t begin, std::size_t end) {
      const auto* in = reinterpret_cast<const float*>(memory.in.data() + at + begin);
      (void)encode({.id = id}, {in, (end - begin) / 4}, cut(begin, end), begin / 4);
    });
    parallel_ranges(&workers, kCodedChunk, kBlock, [&](std::size_t begin, std::size_t end) {
      auto* out = reinterpret_cast<float*>(memory.out.data() + at + begin);
      decode_add(id, cut(begin, end), {out, (end - begin) / 4});
    });
    return kCodedChunk;
  };
}

std::vector<NamedCase> cases(Memory& memory, const TlsContext& tls, unsigned max_threads) {
  const auto connection = [](const TlsContext* context) {
    return std::function<LoopbackPair()>([context] { return LoopbackPair(context); });
  };
  return {
      {"memcpy",
       [&memory, at = std::size_t{0}](Workers& workers) mutable {
         workers.run(workers.threads(), [&](std::uint32_t piece) {
           const std::size_t here = (at + piece * kChunk) % kMemory;
           std::memcpy(memory.out.data() + here, memory.in.data() + here, kChunk);
         });
         at = (at + workers.threads() * kChunk) % kMemory;
         return workers.threads() * kChunk;
       }},
      {"aes-gcm", one_for_each_thread<Cipher>(
                      max_threads, [] { return Cipher(); }, kRecord)},
      {"tcp", one_for_each_thread<LoopbackPair>(max_threads, connection(nullptr), kPortion)},
      {"tls", one_for_each_thread<LoopbackPair>(max_threads, connection(&tls), kPortion)},
      {"sum fp32",
       [&memory, at = std::size_t{0}](Workers& workers) mutable {
         at = (at + kChunk) % kMemory;
         parallel_ranges(&workers, kChunk, 64, [&](std::size_t begin, std::size_t end) {
           const std::span<std::byte> out = memory.out.subspan(at + begin, end - begin);
           combine(DType::f32, Reduction::sum, out, out,
                   memory.in.subspan(at + begin, end - begin));
         });
         return kChunk;
       }},
      {"int8", codec_case(memory, "int8")},
      {"fp4", codec_case(memory, "fp4")},
  };
}

std::vector<unsigned> parse_numbers(const std::string& list) {
  std::vector<unsigned> all;
  std::istringstream stream(list);
  for (std::string one; std::getline(stream, one, ',');) {
    all.push_back(static_cast<unsigned>(std::stoul(one)));
  }
  return all;
}

int run(int count, char** arguments) {
  std::vector<unsigned> threads;
  for (unsigned one = 1; one <= std::thread::hardware_concurrency(); one *= 2) {
    threads.push_back(one);
  }
  unsigned turns = 5;
  Nanos duration = 100 * kMillisecond;
  for (int i = 1; i + 1 < count; i += 2) {
    const std::string name = arguments[i];
    if (name == "--threads")
      threads = parse_numbers(arguments[i + 1]);
    else if (name == "--turns")
      turns = parse_numbers(arguments[i + 1]).at(0);
    else if (name == "--ms")
      duration = parse_numbers(arguments[i + 1]).at(0) * kMillisecond;
    else
      die("unknown option " + name + "; see the head of threads_bench.cpp");
  }
  const unsigned max_threads = *std::max_element(threads.begin(), threads.end());
  const testing::Identity job = testing::authority("job");
  const testing::Identity member("member", {.issuer = &job});
  const auto tls = std::move(TlsContext::create(testing::tls_of(member, job)).value());
  Memory memory;
  std::vector<NamedCase> all = cases(memory, *tls, max_threads);
  std::vector<std::vector<std::vector<double>>> rates(
      all.size(), std::vector<std::vector<double>>(threads.size()));
  for (unsigned turn = 0; turn < turns; ++turn) {
    for (std::size_t t = 0; t < threads.size(); ++t) {
      Workers workers(threads[t]);
      for (std::size_t i = 0; i < all.size(); ++i) {
        (void)all[i].run(workers);
        const Nanos start = monotonic_now();
        std::size_t bytes = 0;
        Nanos now = start;
        while (now - start < duration) {
          bytes += all[i].run(workers);
          now = monotonic_now();
        }
        rates[i][t].push_back(static_cast<double>(bytes) / static_cast<double>(now - start));
      }
    }
  }
  std::printf("%-10s", "GB/s");
  for (const unsigned one : threads) std::printf(" %8u thr.        ", one);
  std::printf("\n");
  for (std::size_t i = 0; i < all.size(); ++i) {
    std::printf("%-10s", all[i].name.c_str());
    double first = 0;
    for (std::vector<double>& samples : rates[i]) {
      std::sort(samples.begin(), samples.end());
      const double median = samples[samples.size() / 2];
      first = first == 0 ? median : first;
      std::printf(" %9.2f  (%4.1f x)   ", median, median / first);
    }
    std::printf("\n");
  }
  return 0;
}

}  // namespace
}  // namespace atoll_core

int main(int count, char** arguments) {
  return atoll_core::run(count, arguments);
}
