// Interposes on the C library to slow down syncs, roll back unsynced writes, step the wall clock, and
// interrupt system calls. Loaded with LD_PRELOAD; ZMESH_SHIM names a folder with two files:
//
//   FOLDER/control   64-bit integers. Inputs: sync latency in milliseconds, wall clock offset in
//                    seconds, journal enabled, signal storm enabled. Outputs: signals handled, calls
//                    interrupted by them.
//   FOLDER/journal   an undo log with the data that each write or truncation replaced, and every sync
//
// A journal record has: kind (W, T or S), path length (32 bits), offset, previous file length (64 bits
// each), replaced length (32 bits), the path, the replaced bytes. Integers are in native byte order.
// S uses only the path, and means that all earlier writes to that file are durable.
//
// Directory changes count as immediately durable: creating, renaming and removing files is not undone.

#include <dirent.h>
#include <dlfcn.h>
#include <errno.h>
#include <fcntl.h>
#include <poll.h>
#include <signal.h>
#include <stdint.h>
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/epoll.h>
#include <sys/mman.h>
#include <sys/stat.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

#include <atomic>
#include <mutex>
#include <string>
#include <thread>

namespace {

struct Control {
  volatile int64_t sync_ms;
  volatile int64_t clock_s;
  volatile int64_t journal;
  volatile int64_t storm;
  std::atomic<int64_t> handled;
  std::atomic<int64_t> interrupted;
};

Control *control = nullptr;
int journal = -1;
std::mutex lock;

// Whether this thread has handled a signal since its last call began.
thread_local volatile sig_atomic_t signalled __attribute__((tls_model("initial-exec"))) = 0;

void handle(int) {
  signalled = 1;
  control->handled++;
}

// During a storm, signals each thread in turn, about a thousand times per second. A process-wide signal
// would always go to the first thread that does not block it.
void storm() {
  for (;;) {
    DIR *threads = control->storm != 0 ? opendir("/proc/self/task") : nullptr;
    while (dirent *thread = threads != nullptr ? readdir(threads) : nullptr) {
      int id = atoi(thread->d_name);
      if (id == 0 || id == gettid()) continue;
      syscall(SYS_tgkill, getpid(), id, SIGUSR1);
      usleep(1000);
    }
    if (threads != nullptr) closedir(threads);
    else usleep(20000);
  }
}

// Without SA_RESTART, so that blocking calls fail with EINTR.
void expect_signals() {
  struct sigaction action = {};
  action.sa_handler = handle;
  sigaction(SIGUSR1, &action, nullptr);
  std::thread(storm).detach();
}

// Makes a blocking call, and counts it if the handler interrupted it. Suspending and resuming the
// process also interrupts calls, but is not counted.
template <typename... A>
int wait_with(int (*call)(A...), A... arguments) {
  signalled = 0;
  int result = call(arguments...);
  if (result < 0 && errno == EINTR && signalled != 0) control->interrupted++;
  return result;
}

__attribute__((constructor)) void begin() {
  const char *folder = getenv("ZMESH_SHIM");
  if (folder == nullptr) return;
  int file = open((std::string(folder) + "/control").c_str(), O_RDWR);
  if (file < 0) return;
  void *at = mmap(nullptr, sizeof(Control), PROT_READ | PROT_WRITE, MAP_SHARED, file, 0);
  close(file);
  if (at == MAP_FAILED) return;
  journal = open((std::string(folder) + "/journal").c_str(), O_WRONLY | O_APPEND | O_CREAT | O_CLOEXEC, 0600);
  control = static_cast<Control *>(at);
  expect_signals();
}

template <typename F>
F real(const char *name) {
  return reinterpret_cast<F>(dlsym(RTLD_NEXT, name));
}

std::string path_of(int file) {
  char link[64], path[4096];
  snprintf(link, sizeof link, "/proc/self/fd/%d", file);
  ssize_t bytes = readlink(link, path, sizeof path);
  return bytes > 0 ? std::string(path, static_cast<size_t>(bytes)) : std::string();
}

void put(std::string &record, const void *bytes, size_t count) {
  record.append(static_cast<const char *>(bytes), count);
}

// Journals the data that is about to be replaced: at most `count` bytes from `offset`.
void note(char kind, int file, uint64_t offset, uint64_t count) {
  if (control == nullptr || control->journal == 0) return;
  std::string path = path_of(file);
  if (path.empty() || path[0] != '/') return;
  struct stat now;
  uint64_t length = fstat(file, &now) == 0 ? static_cast<uint64_t>(now.st_size) : 0;
  std::string old;
  if (kind != 'S' && offset < length) {
    old.resize(count < length - offset ? count : length - offset);
    ssize_t bytes = pread(file, &old[0], old.size(), static_cast<off_t>(offset));
    old.resize(bytes > 0 ? static_cast<size_t>(bytes) : 0);
  }
  uint32_t path_bytes = static_cast<uint32_t>(path.size());
  uint32_t old_bytes = static_cast<uint32_t>(old.size());
  std::string record(1, kind);
  put(record, &path_bytes, sizeof path_bytes);
  put(record, &offset, sizeof offset);
  put(record, &length, sizeof length);
  put(record, &old_bytes, sizeof old_bytes);
  record += path + old;
  std::lock_guard<std::mutex> guard(lock);
  if (write(journal, record.data(), record.size()) < 0) abort();
}

int sync_with(const char *name, int file) {
  if (control != nullptr && control->sync_ms > 0) {
    usleep(static_cast<useconds_t>(control->sync_ms) * 1000);
  }
  int result = real<int (*)(int)>(name)(file);
  if (result == 0) note('S', file, 0, 0);
  return result;
}

}  // namespace

extern "C" {

ssize_t pwrite64(int file, const void *bytes, size_t count, off64_t offset) {
  note('W', file, static_cast<uint64_t>(offset), count);
  return real<ssize_t (*)(int, const void *, size_t, off64_t)>("pwrite64")(file, bytes, count, offset);
}

ssize_t pwrite(int file, const void *bytes, size_t count, off_t offset) {
  return pwrite64(file, bytes, count, offset);
}

int ftruncate64(int file, off64_t length) noexcept {
  note('T', file, static_cast<uint64_t>(length), UINT64_MAX);
  return real<int (*)(int, off64_t)>("ftruncate64")(file, length);
}

int ftruncate(int file, off_t length) noexcept { return ftruncate64(file, length); }

int fdatasync(int file) { return sync_with("fdatasync", file); }

int fsync(int file) { return sync_with("fsync", file); }

int epoll_wait(int poller, struct epoll_event *events, int count, int timeout) {
  using Wait = int (*)(int, struct epoll_event *, int, int);
  return wait_with(real<Wait>("epoll_wait"), poller, events, count, timeout);
}

int poll(struct pollfd *files, nfds_t count, int timeout) {
  return wait_with(real<int (*)(struct pollfd *, nfds_t, int)>("poll"), files, count, timeout);
}

int clock_gettime(clockid_t clock, struct timespec *now) noexcept {
  int result = real<int (*)(clockid_t, struct timespec *)>("clock_gettime")(clock, now);
  if (result == 0 && clock == CLOCK_REALTIME && control != nullptr) now->tv_sec += control->clock_s;
  return result;
}

}  // extern "C"
