// Computes when an H100 would do the work of this process. No thread sleeps or spins for it.
//
// The host and each stream have a time of their own. That of the host is the processor time which
// the training threads spend outside of the emulator, plus a fixed time for each call. Work begins
// when the host has launched it, its stream is free, and its engine is free. A wait moves the host
// forward to the end of this work. So neither the emulator nor other programs add to these times.
//
// A process has one GPU here, and no rank is ever late for a collective.
#include <sys/prctl.h>
#include <unistd.h>

#include <ctime>
#include <deque>
#include <map>
#include <mutex>
#include <string_view>
#include <utility>
#include <vector>

#include "emulator.h"
using namespace emulator;

namespace {
// The bandwidths are those in the data sheet of the H100 SXM, for one direction. The shortest times
// are assumptions.
struct Speed {
  int64_t bytes_per_ns, min_ns;
};
constexpr Speed SPEEDS[] = {/*KERNELS*/ {3350, 2000}, /*TO_HOST*/ {64, 2000},
                            /*TO_DEVICE*/ {64, 2000}, /*LINKS*/ {450, 20000}};

// `Reading` in __init__.py has the same layout, and explains the fields.
struct Reading {
  int64_t host_ns, blocked_ns, device_ns, busy_ns[4], num_kernels, num_products;
  int64_t num_drains, num_fresh_waits, num_old_waits, num_sync_copies;
} now;
struct Timeline {
  int64_t end_ns;
  std::deque<int64_t> launches;  // when the newest ones end
};

auto& mutex = *new std::mutex;
auto& timelines = *new std::map<cudaStream_t, Timeline>;
auto& graphs = *new std::map<cudaGraph_t, std::vector<Cost>>;
auto* busy = new std::map<int64_t, int64_t>[4];  // by engine, from the end of a span to its start
std::atomic<bool> is_running, has_hollow_memory;
int64_t product_ns;
thread_local int depth;
thread_local int64_t left_ns;  // the processor time of this thread when it left the emulator
thread_local bool has_copied;  // its last call was an asynchronous copy

int64_t processor_ns() {
  timespec time;
  clock_gettime(CLOCK_THREAD_CPUTIME_ID, &time);
  return time.tv_sec * 1'000'000'000 + time.tv_nsec;
}

int64_t on_host(int64_t measured_ns) {
  static long speed = setting("EMULATOR_HOST_SPEED", 1);
  return measured_ns / speed;
}

// The main thread waits while autograd's thread works, so both share the time of the host.
bool is_training() {
  thread_local bool is = [] {
    char name[16];
    prctl(PR_GET_NAME, name);
    return gettid() == getpid() || std::string_view(name).starts_with("pt_autograd");
  }();
  return is;
}

Timeline& timeline_of(cudaStream_t stream) {
  return timelines[stream <= cudaStreamPerThread ? nullptr : stream];
}

int64_t end_of(std::optional<cudaStream_t> stream) {
  int64_t end_ns = now.host_ns;
  if (stream) return std::max(end_ns, timeline_of(*stream).end_ns);
  for (auto& [_, timeline] : timelines) end_ns = std::max(end_ns, timeline.end_ns);
  return end_ns;
}

void block_until(int64_t time_ns) {
  if (!is_training() || time_ns <= now.host_ns) return;
  now.blocked_ns += time_ns - std::exchange(now.host_ns, time_ns);
}

// Takes the first free time of an engine, and returns its end. So work on another stream is not free.
int64_t occupy(Engine engine, int64_t start_ns, int64_t duration_ns) {
  auto& spans = busy[engine];
  spans.erase(spans.begin(), spans.lower_bound(now.host_ns));
  int64_t first_ns = start_ns, end_ns = start_ns + duration_ns;
  for (auto span = spans.lower_bound(start_ns); span != spans.end() && span->second < end_ns;) {
    end_ns += span->first - std::max(span->second, start_ns);
    first_ns = std::min(first_ns, span->second);
    span = spans.erase(span);
  }
  spans[end_ns] = first_ns;
  now.busy_ns[engine] += duration_ns;
  return end_ns;
}

void launch(cudaStream_t stream, const std::vector<Cost>& costs) {
  has_copied = false;
  for (const Cost& cost : costs)
    now.num_kernels += cost.engine == KERNELS, now.num_products += cost.is_product;
  if (!is_running) return;
  if (is_training()) now.host_ns += LAUNCH_NS;
  auto& [end_ns, launches] = timeline_of(stream);
  if (launches.size() == MAX_QUEUED) block_until(launches.front()), launches.pop_front();
  for (auto [engine, num_bytes, is_product] : costs) {
    int64_t duration_ns = SPEEDS[engine].min_ns + num_bytes / SPEEDS[engine].bytes_per_ns;
    end_ns = occupy(engine, std::max(end_ns, now.host_ns), duration_ns + is_product * product_ns);
  }
  launches.push_back(end_ns);
}
}  // namespace

Untimed::Untimed(int64_t instead_ns) {
  if (depth++ || !is_timed()) return;
  int64_t outside_ns = left_ns ? on_host(processor_ns() - left_ns) : 0;
  std::lock_guard lock(mutex);
  now.host_ns += outside_ns + instead_ns;
}
Untimed::~Untimed() {
  if (!--depth && is_timed()) left_ns = processor_ns();
}

bool emulator::is_timed() { return is_running && is_training(); }
bool emulator::is_hollow(size_t num_bytes) { return has_hollow_memory && num_bytes > 1 << 20; }

void emulator::charge(cudaStream_t stream, Cost cost) {
  cudaGraph_t graph = capture_of(stream);
  std::lock_guard lock(mutex);
  if (graph) graphs[graph].push_back(cost);
  else launch(stream, {cost});
}
void emulator::charge(cudaStream_t stream, cudaGraph_t graph) {
  std::lock_guard lock(mutex);
  launch(stream, graphs[graph]);
}

Mark emulator::mark_of(std::optional<cudaStream_t> stream) {
  std::lock_guard lock(mutex);
  has_copied = false;
  return {end_of(stream), now.num_products};
}
bool emulator::has_passed(Mark mark) {
  std::lock_guard lock(mutex);
  return mark.time_ns <= now.host_ns;
}
void emulator::hold_stream(cudaStream_t stream, Mark mark) {
  std::lock_guard lock(mutex);
  timeline_of(stream).end_ns = std::max(timeline_of(stream).end_ns, mark.time_ns);
}
void emulator::hold_host(Mark mark) {
  std::lock_guard lock(mutex);
  (now.num_products > mark.num_products ? now.num_old_waits : now.num_fresh_waits) += is_training();
  block_until(mark.time_ns);
}
void emulator::drain(std::optional<cudaStream_t> stream) {
  std::lock_guard lock(mutex);
  now.num_drains += is_training();
  now.num_sync_copies += std::exchange(has_copied, false) && stream && is_training();
  block_until(end_of(stream));
}
void emulator::count_copy(bool is_pinned) {
  std::lock_guard lock(mutex);
  has_copied = is_pinned;
  now.num_sync_copies += !is_pinned && is_training();
}

// `Clock` in __init__.py calls these functions.
extern "C" {
void emulator_start_clock(int64_t each_product_ns, int is_hollow) {
  product_ns = each_product_ns, has_hollow_memory = is_hollow, is_running = true;
}
void emulator_spend(int64_t duration_ns) {
  std::lock_guard lock(mutex);
  now.host_ns += on_host(duration_ns);
}
void emulator_read_clock(Reading* reading) {
  Untimed untimed;
  std::lock_guard lock(mutex);
  now.device_ns = end_of(cudaStreamLegacy);
  *reading = now;
}
}
