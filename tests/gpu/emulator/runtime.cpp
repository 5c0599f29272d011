// Replaces the CUDA runtime, and the few calls of the driver that torch makes.
//
// The memory of a GPU is memory of the host. A stream is a queue of work with a thread, and an
// event is a mark in such a queue. Every call that is missing here reaches the real libcudart,
// which finds no driver and returns an error.
#include <fcntl.h>
#include <signal.h>
#include <sys/file.h>
#include <sys/mman.h>
#include <unistd.h>

#include <condition_variable>
#include <cstring>
#include <deque>
#include <filesystem>
#include <map>
#include <mutex>
#include <thread>
#include <utility>
#include <vector>

#include "emulator.h"
using namespace emulator;
using Clock = std::chrono::steady_clock;
using Lock = std::unique_lock<std::mutex>;

struct CUgraph_st : std::vector<Work> {
  cudaStreamCaptureMode mode;  // of its capture
  std::thread::id thread;      // that has begun its capture
  bool is_invalid = false;
};
struct CUstream_st {
  int device;
  std::deque<Work> queue;
  std::atomic<uint64_t> num_queued, num_done;
  std::condition_variable has_work;
  bool has_thread = false;
  CUgraph_st* capture = nullptr;  // gets all work instead of the queue
};
struct CUevent_st {
  // The time at which the stream has reached the newest record. It is zero until then.
  std::shared_ptr<std::atomic<Clock::time_point>> time;
  CUgraph_st* capture = nullptr;
  Mark mark{};
};

namespace {
constexpr int PRIVATE_MEMORY = MAP_PRIVATE | MAP_ANONYMOUS | MAP_NORESERVE;
constexpr int PINNED = -1;
struct Block {
  size_t num_bytes;
  int device;       // or PINNED
  int handle = -1;  // of a mapping of cuMemMap
};

// These objects are never destroyed, because the threads of the streams outlive main().
auto& mutex = *new std::mutex;  // guards the streams and the blocks
auto& progress = *new std::condition_variable;
auto& streams = *new std::vector<CUstream_st*>;  // begins with the default stream of each device
auto& blocks = *new std::map<uintptr_t, Block>;
std::vector<int> visible_gpus;  // maps the number of a device in this process to its GPU
std::atomic<cudaError_t> sticky_error;
thread_local cudaError_t last_error;
thread_local int current_device;
thread_local cudaStreamCaptureMode capture_mode = cudaStreamCaptureModeGlobal;
std::atomic<int> num_captures;

int64_t capacity_bytes() { return setting("EMULATOR_MEMORY_MIB", 6144) << 20; }
cudaError_t result(cudaError_t error) { return error ? last_error = error : error; }

// Returns a new locked file in EMULATOR_DIR, or -1 if there is no such directory.
int create_usage_file(int pid) {
  const char* directory = getenv("EMULATOR_DIR");
  if (!directory) return -1;
  std::string path = std::string(directory) + "/" + std::to_string(pid) + "-XXXXXX";
  int fd = mkostemp(path.data(), O_CLOEXEC);
  if (fd < 0 || flock(fd, LOCK_EX) || ftruncate(fd, sizeof(Usage))) perror(directory), abort();
  return fd;
}

// Maps the usage of this process. In EMULATOR_DIR, it is a file that other processes can read. The
// file is locked until the process ends or calls exec. The driver then begins to free its memory.
Usage* map_usage() {
  int fd = create_usage_file(getpid());
  int flags = fd < 0 ? PRIVATE_MEMORY : MAP_SHARED;
  return (Usage*)mmap(nullptr, sizeof(Usage), PROT_READ | PROT_WRITE, flags, fd, 0);
}

// Visits the usage of each process that shares the GPUs with this one, and still has its memory.
void for_each_usage(std::function<void(const Usage&)> visit) {
  const char* directory = getenv("EMULATOR_DIR");
  if (!directory) return usage ? visit(*usage) : void();
  for (auto& file : std::filesystem::directory_iterator(directory)) {
    Usage theirs;
    int fd = open(file.path().c_str(), O_RDWR | O_CLOEXEC);
    bool is_alive = flock(fd, LOCK_SH | LOCK_NB) != 0, is_whole = read(fd, &theirs, sizeof theirs) > 0;
    int64_t now_ns = Clock::now().time_since_epoch().count(), until_ns = now_ns + theirs.linger_ns;
    if (is_whole && !is_alive && theirs.linger_ns && !theirs.lingers_until_ns)  // its end is new
      theirs.lingers_until_ns = until_ns, (void)!pwrite(fd, &theirs, sizeof theirs, 0);
    if (is_whole && (is_alive || now_ns < theirs.lingers_until_ns)) visit(theirs);
    close(fd);
  }
}

int64_t used_bytes(int gpu) {
  int64_t sum = 0;
  for_each_usage([&](const Usage& its) { sum += its.used_bytes[gpu]; });
  return sum;
}

void wait_for_pinning(const Usage& its) {
  std::this_thread::sleep_until(Clock::time_point(std::chrono::nanoseconds(its.pins_until_ns)));
}

// Like cuInit, this reads the environment once, opens the driver, starts a thread, and makes forks
// useless.
void initialise() {
  std::string all = "0,1,2,3,4,5,6,7";
  std::istringstream list(getenv("CUDA_VISIBLE_DEVICES") ?: all);
  for (int gpu; list >> gpu && 0 <= gpu && gpu < num_gpus(); list.ignore()) {
    streams.push_back(new CUstream_st{int(visible_gpus.size())});
    visible_gpus.push_back(gpu);
  }
  if (visible_gpus.empty()) return void(sticky_error = cudaErrorNoDevice);
  int flags = PRIVATE_MEMORY | MAP_FIXED_NOREPLACE;
  if (mmap((void*)BASE, 2 * SPAN, PROT_NONE, flags, -1, 0) != (void*)BASE) abort();
  usage = map_usage();
  usage->linger_ns = setting("EMULATOR_LINGER_MS", 0) * 1'000'000;
  pthread_atfork(nullptr, nullptr, [] { sticky_error = cudaErrorInitializationError; });
  open_driver_file();
  start_thread([] { pause(); }).detach();
}

// Returns the error with which every call fails now.
cudaError_t status() {
  static std::once_flag once;
  std::call_once(once, initialise);
  return result(sticky_error);
}

// In the compute mode EXCLUSIVE_PROCESS, a GPU has only one context, even if its process is dead.
cudaError_t create_context(int gpu) {
  if (usage->has_context[gpu]) return cudaSuccess;
  bool is_taken = false;
  if (setting("EMULATOR_EXCLUSIVE", 0))
    for_each_usage([&](const Usage& its) { is_taken |= its.has_context[gpu]; });
  if (is_taken) return result(cudaErrorDevicesUnavailable);
  return usage->has_context[gpu] = true, cudaSuccess;
}

// Most calls begin with this macro. They create a context on the current GPU of their thread.
#define NEEDS_CONTEXT                             \
  if (cudaError_t error = status()) return error; \
  if (cudaError_t error = create_context(current_gpu())) return error

// Invalidates each capture that conflicts with a call, and returns the error of this call.
cudaError_t refuse_if(std::function<bool(const CUstream_st&)> conflicts) {
  cudaError_t error = cudaSuccess;
  if (!num_captures) return error;
  for (Lock lock(mutex); auto* stream : streams)
    if (stream->capture && conflicts(*stream))
      stream->capture->is_invalid = true, error = cudaErrorStreamCaptureUnsupported;
  return result(error);
}

// This is the rule in the documentation of cudaThreadExchangeStreamCaptureMode.
bool forbids_unsafe_calls(const CUstream_st& stream) {
  const CUgraph_st& graph = *stream.capture;
  if (capture_mode == cudaStreamCaptureModeRelaxed) return false;
  if (graph.thread == std::this_thread::get_id()) return graph.mode != cudaStreamCaptureModeRelaxed;
  return capture_mode == cudaStreamCaptureModeGlobal && graph.mode == cudaStreamCaptureModeGlobal;
}

// The calls that allocate or free memory, and those that wait for work or ask about it, have this.
#define IS_UNSAFE_IN_A_CAPTURE \
  if (cudaError_t error = refuse_if(forbids_unsafe_calls)) return error

// No mode allows a call that concerns all streams of the GPU.
#define CONFLICTS_WITH_A_CAPTURE                                                              \
  if (cudaError_t error = refuse_if([](auto& its) { return its.device == current_device; })) \
  return error

// Returns the block that contains an address, or nullptr for ordinary memory of the host.
const Block* block_of(const void* pointer) {
  Lock lock(mutex);
  auto after = blocks.upper_bound(uintptr_t(pointer));
  if (after == blocks.begin()) return nullptr;
  auto& [start, block] = *--after;
  return uintptr_t(pointer) < start + block.num_bytes ? &block : nullptr;
}

CUstream_st& stream_of(cudaStream_t handle) {
  Lock lock(mutex);
  return handle <= cudaStreamPerThread ? *streams[current_device] : *handle;
}

void serve(CUstream_st& stream) {
  long lag_us = setting("EMULATOR_LAG_US", 0);
  for (Lock lock(mutex);; stream.num_done++, progress.notify_all()) {
    // An idle stream has no thread, so that tests can count the threads of a process.
    stream.has_thread = stream.has_work.wait_for(lock, std::chrono::milliseconds(100),
                                                 [&] { return !stream.queue.empty(); });
    if (!stream.has_thread) return;
    Work work = std::move(stream.queue.front());
    stream.queue.pop_front();
    lock.unlock();
    if (lag_us) usleep(lag_us);
    if (!sticky_error) work();
    work = nullptr;  // its destructor may call the runtime, so it must run without the lock
    lock.lock();
  }
}

cudaError_t run(cudaStream_t stream, Work work) {
  if (!is_idle(stream)) return enqueue(stream, work);
  work();
  return cudaSuccess;
}

cudaError_t wait_until(std::function<bool()> condition) {
  Lock lock(mutex);
  progress.wait(lock, [&] { return sticky_error || condition(); });
  return result(sticky_error);
}

cudaError_t wait_for_stream(CUstream_st& stream) {
  if (stream.capture) return result(cudaErrorStreamCaptureUnsupported);
  return wait_until([&, goal = stream.num_queued.load()] { return stream.num_done >= goal; });
}

cudaError_t wait_for_device(int device) {
  Untimed untimed(EVENT_NS);
  drain(std::nullopt);
  Lock lock(mutex);
  std::vector<CUstream_st*> all = streams;
  lock.unlock();
  for (auto* stream : all)
    if (stream->device == device && !stream->capture) wait_for_stream(*stream);
  usage->num_syncs++;
  return result(sticky_error);
}

// Gives the whole pages back, which makes private memory zero. Shared memory keeps them.
cudaError_t zero(char* bytes, size_t num_bytes) {
  size_t head = -uintptr_t(bytes) % 4096, tail = (num_bytes - head) % 4096;
  memset(bytes, 0, head), memset(bytes + num_bytes - tail, 0, tail);
  return madvise(bytes + head, num_bytes - head - tail, MADV_DONTNEED), cudaSuccess;
}

bool is_reached(const CUevent_st& event) {
  return !event.time || event.time->load() != Clock::time_point();
}
}  // namespace

Usage* emulator::usage;
int emulator::current_gpu() { return visible_gpus[current_device]; }
bool emulator::is_context_lost() { return sticky_error; }
cudaGraph_t emulator::capture_of(cudaStream_t stream) { return stream_of(stream).capture; }

void emulator::wait_for_all_pinning() { for_each_usage(wait_for_pinning); }
int emulator::open_driver_file() { return memfd_create("/dev/nvidiactl", MFD_CLOEXEC); }

std::thread emulator::start_thread(Work work) {
  sigset_t all, old;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &old);
  std::thread thread(std::move(work));
  pthread_sigmask(SIG_SETMASK, &old, nullptr);
  return thread;
}

long emulator::setting(const char* name, long otherwise) {
  return getenv(name) ? atol(getenv(name)) : otherwise;
}

bool emulator::reserve(int gpu, int64_t num_bytes) {
  if (used_bytes(gpu) + num_bytes > capacity_bytes()) return false;
  usage->used_bytes[gpu] += num_bytes;
  return true;
}

bool emulator::is_idle(cudaStream_t handle) {
  static bool lags = setting("EMULATOR_LAG_US", 0);
  auto& stream = stream_of(handle);
  return !lags && !stream.capture && stream.num_done == stream.num_queued;
}

cudaError_t emulator::enqueue(cudaStream_t handle, Work work) {
  auto& stream = stream_of(handle);
  Lock lock(mutex);
  if (stream.capture) return stream.capture->push_back(work), cudaSuccess;
  progress.wait(lock, [&] { return sticky_error || stream.queue.size() < MAX_QUEUED; });
  if (!std::exchange(stream.has_thread, true)) start_thread([&stream] { serve(stream); }).detach();
  stream.num_queued++;
  stream.queue.push_back(std::move(work));
  stream.has_work.notify_one();
  return result(sticky_error);
}

void emulator::lose_context() {
  Lock lock(mutex);
  sticky_error = cudaErrorAssert;
  progress.notify_all();
}

extern "C" {
// ---------------------------------------------------------------- devices and errors

cudaError_t cudaGetDeviceCount(int* count) {
  cudaError_t error = status();
  *count = visible_gpus.size();
  return error == cudaErrorAssert ? cudaSuccess : error;
}
cudaError_t cudaGetDevice(int* device) {
  int count;
  *device = current_device;
  return cudaGetDeviceCount(&count);
}
cudaError_t cudaSetDevice(int device) {
  int count;
  if (cudaError_t error = cudaGetDeviceCount(&count)) return error;
  if (device < 0 || device >= count) return result(cudaErrorInvalidDevice);
  if (cudaError_t error = create_context(visible_gpus[device])) return error;  // as since CUDA 12
  current_device = device;
  return cudaSuccess;
}
cudaError_t cudaGetLastError() {
  return sticky_error == cudaErrorAssert ? cudaErrorAssert : std::exchange(last_error, cudaSuccess);
}
cudaError_t cudaGetDeviceProperties(cudaDeviceProp* properties, int device) {
  if (cudaError_t error = status()) return error;
  *properties = {.name = "Emulated GPU", .totalGlobalMem = size_t(capacity_bytes()),
                 .warpSize = 32, .maxThreadsPerBlock = 1024, .major = 9, .multiProcessorCount = 132,
                 .pciBusID = visible_gpus.at(device), .maxThreadsPerMultiProcessor = 2048};
  return cudaSuccess;
}
cudaError_t cudaDriverGetVersion(int* version) { return *version = CUDART_VERSION, cudaSuccess; }
cudaError_t cudaDeviceCanAccessPeer(int* can, int, int) { return *can = false, cudaSuccess; }
cudaError_t cudaDeviceGetStreamPriorityRange(int* least, int* greatest) {
  *least = 0, *greatest = -5;
  return cudaSuccess;
}
cudaError_t cudaDeviceSynchronize() {
  NEEDS_CONTEXT;
  CONFLICTS_WITH_A_CAPTURE;
  return wait_for_device(current_device);
}

// ---------------------------------------------------------------- memory

cudaError_t cudaMemGetInfo(size_t* free_bytes, size_t* total_bytes) {
  NEEDS_CONTEXT;
  *total_bytes = capacity_bytes();
  *free_bytes = *total_bytes - used_bytes(current_gpu());
  return cudaSuccess;
}
cudaError_t cudaMalloc(void** pointer, size_t num_bytes) {
  NEEDS_CONTEXT;
  IS_UNSAFE_IN_A_CAPTURE;
  static uintptr_t next = BASE;  // no address is used twice, so a use after cudaFree crashes
  num_bytes = (num_bytes + 4095) / 4096 * 4096;
  if (!reserve(current_gpu(), num_bytes)) return result(cudaErrorMemoryAllocation);
  Lock lock(mutex);
  blocks[next] = {num_bytes, current_device};
  *pointer = (void*)std::exchange(next, next + num_bytes + (2 << 20));
  mprotect(bytes_of(*pointer), num_bytes, PROT_READ | PROT_WRITE);
  madvise(bytes_of(*pointer), num_bytes, MADV_DONTFORK);
  // Nobody may rely on zeros in new memory.
  if (!is_hollow(num_bytes)) memset(bytes_of(*pointer), 0x7f, num_bytes);
  return cudaSuccess;
}
// This call waits for the device, so it hangs behind a collective that hangs.
cudaError_t cudaFree(void* pointer) {
  NEEDS_CONTEXT;
  IS_UNSAFE_IN_A_CAPTURE;
  if (!pointer) return cudaSuccess;
  Block block = *block_of(pointer);
  if (cudaError_t error = wait_for_device(block.device)) return error;
  Lock lock(mutex);
  blocks.erase(uintptr_t(pointer));
  mmap(bytes_of(pointer), block.num_bytes, PROT_NONE, PRIVATE_MEMORY | MAP_FIXED, -1, 0);
  usage->used_bytes[visible_gpus[block.device]] -= block.num_bytes;
  return cudaSuccess;
}
// This takes 0.1 s for each GB, in which NVML waits. As in Linux 6.11 to 6.13, 2 GiB are too much.
cudaError_t cudaHostRegister(void* pointer, size_t num_bytes, unsigned) {
  NEEDS_CONTEXT;
  IS_UNSAFE_IN_A_CAPTURE;
  if (!num_bytes || num_bytes >> 31) return result(cudaErrorInvalidValue);
  if (block_of(pointer)) return result(cudaErrorHostMemoryAlreadyRegistered);
  int64_t duration_ns = is_hollow(num_bytes) ? 0 : num_bytes / 10;
  usage->pins_until_ns = Clock::now().time_since_epoch().count() + duration_ns;
  wait_for_pinning(*usage);
  Lock lock(mutex);
  blocks[uintptr_t(pointer)] = {num_bytes, PINNED};
  return cudaSuccess;
}
cudaError_t cudaHostUnregister(void* pointer) {
  NEEDS_CONTEXT;
  IS_UNSAFE_IN_A_CAPTURE;
  wait_for_device(current_device);
  Lock lock(mutex);
  return result(blocks.erase(uintptr_t(pointer)) ? cudaSuccess : cudaErrorHostMemoryNotRegistered);
}
cudaError_t cudaHostAlloc(void** pointer, size_t num_bytes, unsigned flags) {
  *pointer = aligned_alloc(4096, num_bytes + 1);
  return cudaHostRegister(*pointer, num_bytes + 1, flags);
}
cudaError_t cudaFreeHost(void* pointer) {
  cudaError_t error = cudaHostUnregister(pointer);
  if (!error) free(pointer);
  return error;
}
cudaError_t cudaPointerGetAttributes(cudaPointerAttributes* attributes, const void* pointer) {
  NEEDS_CONTEXT;
  *attributes = {cudaMemoryTypeUnregistered};
  if (const Block* block = block_of(pointer)) {
    auto type = block->device == PINNED ? cudaMemoryTypeHost : cudaMemoryTypeDevice;
    *attributes = {type, std::max(0, block->device), (void*)pointer, (void*)pointer};
  }
  return cudaSuccess;
}
// Only a copy with pinned memory is asynchronous. Other memory is free again when the call returns.
cudaError_t cudaMemcpyAsync(void* to, const void* from, size_t num_bytes, cudaMemcpyKind,
                            cudaStream_t stream) {
  NEEDS_CONTEXT;
  for (auto* host : {(const char*)to, (const char*)from})  // it must stay in its pinned block
    if (const Block* block = num_bytes && !is_on_device(host) ? block_of(host) : nullptr)
      if (block != block_of(host + num_bytes - 1)) return result(cudaErrorInvalidValue);
  if (!is_on_device(from)) usage->to_device_bytes += num_bytes;
  if (!is_on_device(to)) usage->to_host_bytes += num_bytes;
  Untimed untimed;
  Engine engine = !is_on_device(to) ? TO_HOST : !is_on_device(from) ? TO_DEVICE : KERNELS;
  charge(stream, {engine, engine == KERNELS ? 2 * num_bytes : num_bytes});
  if (engine != KERNELS) count_copy(block_of(from) && block_of(to));
  if (!block_of(to)) drain(stream);
  if (is_hollow(num_bytes)) return engine == TO_HOST ? zero((char*)to, num_bytes) : cudaSuccess;
  if (!block_of(from) && !is_idle(stream)) {
    std::string staged((const char*)from, num_bytes);
    return enqueue(stream, [=] { staged.copy(bytes_of(to), num_bytes); });
  }
  cudaError_t error = run(stream, [=] { memmove(bytes_of(to), bytes_of(from), num_bytes); });
  return block_of(to) ? error : wait_for_stream(stream_of(stream));
}

// ---------------------------------------------------------------- streams and events

cudaError_t cudaStreamCreateWithPriority(cudaStream_t* stream, unsigned, int) {
  NEEDS_CONTEXT;
  Lock lock(mutex);
  *stream = streams.emplace_back(new CUstream_st{current_device});
  return cudaSuccess;
}
cudaError_t cudaStreamSynchronize(cudaStream_t stream) {
  NEEDS_CONTEXT;
  IS_UNSAFE_IN_A_CAPTURE;
  Untimed untimed(EVENT_NS);
  drain(stream);
  usage->num_syncs++;
  return wait_for_stream(stream_of(stream));
}
cudaError_t cudaLaunchHostFunc(cudaStream_t stream, cudaHostFn_t function, void* argument) {
  NEEDS_CONTEXT;
  return enqueue(stream, [=] { function(argument); });
}
cudaError_t cudaStreamQuery(cudaStream_t handle) {
  NEEDS_CONTEXT;
  IS_UNSAFE_IN_A_CAPTURE;
  auto& stream = stream_of(handle);
  Untimed untimed(EVENT_NS);
  if (is_timed()) return has_passed(mark_of(handle)) ? wait_for_stream(stream) : cudaErrorNotReady;
  return stream.num_done == stream.num_queued ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventCreateWithFlags(cudaEvent_t* event, unsigned) {
  NEEDS_CONTEXT;
  *event = new CUevent_st;
  return cudaSuccess;
}
cudaError_t cudaEventDestroy(cudaEvent_t event) {
  delete event;
  return status();
}
cudaError_t cudaEventRecordWithFlags(cudaEvent_t event, cudaStream_t stream, unsigned) {
  NEEDS_CONTEXT;
  Untimed untimed(EVENT_NS);
  *event = {nullptr, stream_of(stream).capture, mark_of(stream)};
  if (event->capture) return cudaSuccess;
  event->time = std::make_shared<std::atomic<Clock::time_point>>();
  return run(stream, [time = event->time] { *time = Clock::now(); });
}
cudaError_t cudaEventRecord(cudaEvent_t event, cudaStream_t stream) {
  return cudaEventRecordWithFlags(event, stream, 0);
}
cudaError_t cudaEventQuery(cudaEvent_t event) {
  if (cudaError_t error = status()) return error;
  IS_UNSAFE_IN_A_CAPTURE;
  Untimed untimed(EVENT_NS);
  if (is_timed()) {  // the clock decides, and the emulator catches up with it
    if (!has_passed(event->mark)) return cudaErrorNotReady;
    wait_until([record = *event] { return is_reached(record); });
  }
  return is_reached(*event) ? cudaSuccess : cudaErrorNotReady;
}
cudaError_t cudaEventSynchronize(cudaEvent_t event) {
  NEEDS_CONTEXT;
  IS_UNSAFE_IN_A_CAPTURE;
  Untimed untimed(EVENT_NS);
  hold_host(event->mark);
  usage->num_syncs++;
  return wait_until([record = *event] { return is_reached(record); });
}
cudaError_t cudaEventElapsedTime(float* time_ms, cudaEvent_t start, cudaEvent_t end) {
  NEEDS_CONTEXT;
  if (!start->time || !end->time) return result(cudaErrorInvalidResourceHandle);
  if (!is_reached(*start) || !is_reached(*end)) return result(cudaErrorNotReady);
  *time_ms = (end->time->load() - start->time->load()).count() / 1e6;
  if (is_timed()) *time_ms = (end->mark.time_ns - start->mark.time_ns) / 1e6;
  return cudaSuccess;
}
cudaError_t cudaStreamWaitEvent(cudaStream_t stream, cudaEvent_t event, unsigned) {
  NEEDS_CONTEXT;
  if (event->capture) stream_of(stream).capture = event->capture;  // the stream joins the capture
  Untimed untimed(EVENT_NS);
  hold_stream(stream, event->mark);
  if (is_reached(*event)) return cudaSuccess;
  return enqueue(stream, [record = *event] { wait_until([&] { return is_reached(record); }); });
}

// ---------------------------------------------------------------- graphs, which are lists of work

cudaError_t cudaStreamBeginCapture(cudaStream_t stream, cudaStreamCaptureMode mode) {
  num_captures++;
  stream_of(stream).capture = new CUgraph_st{{}, mode, std::this_thread::get_id()};
  return cudaSuccess;
}
cudaError_t cudaStreamEndCapture(cudaStream_t stream, cudaGraph_t* graph) {
  *graph = stream_of(stream).capture;
  Lock lock(mutex);
  for (auto* other : streams)
    if (other->capture == *graph) other->capture = nullptr;
  num_captures--;
  if (!(*graph)->is_invalid) return cudaSuccess;
  return *graph = nullptr, result(cudaErrorStreamCaptureInvalidated);
}
cudaError_t cudaStreamIsCapturing(cudaStream_t stream, cudaStreamCaptureStatus* state) {
  NEEDS_CONTEXT;
  *state = stream_of(stream).capture ? cudaStreamCaptureStatusActive : cudaStreamCaptureStatusNone;
  return cudaSuccess;
}
cudaError_t cudaStreamGetCaptureInfo(cudaStream_t stream, cudaStreamCaptureStatus* state,
                                     unsigned long long* id, cudaGraph_t* graph,
                                     const cudaGraphNode_t**, const cudaGraphEdgeData**, size_t*) {
  if (id) *id = uintptr_t(stream_of(stream).capture);
  if (graph) *graph = stream_of(stream).capture;
  return cudaStreamIsCapturing(stream, state);
}
cudaError_t cudaGraphGetNodes(cudaGraph_t graph, cudaGraphNode_t*, size_t* count) {
  return *count = graph->size(), cudaSuccess;
}
cudaError_t cudaGraphInstantiateWithFlags(cudaGraphExec_t* executable, cudaGraph_t graph,
                                          unsigned long long) {
  return *executable = (cudaGraphExec_t)graph, cudaSuccess;
}
cudaError_t cudaGraphLaunch(cudaGraphExec_t executable, cudaStream_t stream) {
  NEEDS_CONTEXT;
  Untimed untimed;
  charge(stream, (cudaGraph_t)executable);
  for (const Work& work : *(cudaGraph_t)executable) enqueue(stream, work);
  return cudaSuccess;
}
// A graph is never freed, and so neither are the objects that it owns.
cudaError_t cudaUserObjectCreate(cudaUserObject_t*, void*, cudaHostFn_t, unsigned, unsigned) {
  return cudaSuccess;
}
cudaError_t cudaGraphRetainUserObject(cudaGraph_t, cudaUserObject_t, unsigned, unsigned) {
  return cudaSuccess;
}
cudaError_t cudaThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  return std::swap(*mode, capture_mode), cudaSuccess;
}
cudaError_t cudaGraphDestroy(cudaGraph_t) { return cudaSuccess; }
cudaError_t cudaGraphExecDestroy(cudaGraphExec_t) { return cudaSuccess; }

// ---------------------------------------------------------------- the driver

static int primary_device;  // that of the newest call of cuDevicePrimaryCtxRetain
int cuDevicePrimaryCtxGetState(int device, unsigned*, int* is_active) {
  return *is_active = usage && usage->has_context[visible_gpus.at(device)], 0;
}
int cuCtxGetCurrent(void** context) {
  return *context = usage && usage->has_context[current_gpu()] ? usage : nullptr, 0;
}
int cuInit(unsigned) { return status(); }
int cuDeviceGet(int* device, int index) { return *device = index, 0; }
int cuDevicePrimaryCtxRetain(void** context, int device) {
  return *context = usage, cudaSetDevice(primary_device = device);
}
int cuCtxSetCurrent(void* context) {
  if (context == usage) current_device = primary_device;
  return 0;
}
int cuStreamSynchronize(cudaStream_t stream) { return wait_for_stream(stream_of(stream)); }
int cuThreadExchangeStreamCaptureMode(cudaStreamCaptureMode* mode) {
  return cudaThreadExchangeStreamCaptureMode(mode);
}
// The event is reached when each stream of the device has done the work that it has now.
int cuCtxRecordEvent(void*, cudaEvent_t event) {
  NEEDS_CONTEXT;
  CONFLICTS_WITH_A_CAPTURE;
  Untimed untimed(LAUNCH_NS);
  std::vector<CUstream_st*> busy;
  for (Lock lock(mutex); auto* stream : streams) {
    if (stream->device != current_device) continue;
    if (stream->num_done != stream->num_queued) busy.push_back(stream);
  }
  *event = {std::make_shared<std::atomic<Clock::time_point>>(), nullptr, mark_of(std::nullopt)};
  Work arrive = [time = event->time, left = std::make_shared<std::atomic<int>>(busy.size() + 1)] {
    if (--*left == 0) *time = Clock::now();
  };
  for (auto* stream : busy) enqueue(stream, arrive);
  return arrive(), 0;
}

// A page of an expandable segment is a usage file with the bytes after its first page, and a handle
// is a descriptor of it. So it counts as used while any process has a descriptor or a mapping.
constexpr size_t GRANULARITY = 2 << 20, FIRST_BYTE = 1 << 16;
constexpr int FABRIC = 8;  // the kind of handle that needs a multi-node NVLink
int cuMemGetAllocationGranularity(size_t* num_bytes, const void*, int) {
  return *num_bytes = GRANULARITY, status();
}
int cuMemCreate(uint64_t* handle, size_t num_bytes, const int* properties, uint64_t) {
  if (cudaError_t error = status()) return error;
  if (!num_bytes || num_bytes % GRANULARITY) return cudaErrorInvalidValue;
  int kinds = properties[1], gpu = visible_gpus.at(properties[3]);
  if (kinds & FABRIC) return cudaErrorNotPermitted;
  if (used_bytes(gpu) + int64_t(num_bytes) > capacity_bytes()) return cudaErrorMemoryAllocation;
  int fd = create_usage_file(0);
  *handle = fd = fd < 0 ? memfd_create("emulated-gpu", MFD_CLOEXEC) : fd;
  Usage its{};
  its.used_bytes[gpu] = num_bytes;
  if (write(fd, &its, sizeof its) < 0 || ftruncate(fd, FIRST_BYTE + num_bytes)) abort();
  return 0;
}
int cuMemRelease(uint64_t handle) { return close(handle) ? cudaErrorInvalidValue : 0; }
int cuMemAddressReserve(uintptr_t* address, size_t num_bytes, size_t, uintptr_t, uint64_t) {
  static std::atomic<uintptr_t> next = BASE + SPAN / 2;  // cudaMalloc has the first half
  return *address = next.fetch_add(num_bytes + GRANULARITY), 0;
}
int cuMemAddressFree(uintptr_t, size_t) { return 0; }
int cuMemMap(void* address, size_t num_bytes, size_t, uint64_t handle, uint64_t) {
  if (lseek(handle, 0, SEEK_END) != off_t(FIRST_BYTE + num_bytes)) return cudaErrorNotSupported;
  int flags = MAP_FIXED | MAP_SHARED;
  void* bytes = mmap(bytes_of(address), num_bytes, PROT_NONE, flags, handle, FIRST_BYTE);
  Lock lock(mutex);
  blocks[uintptr_t(address)] = {num_bytes, current_device, fcntl(handle, F_DUPFD_CLOEXEC, 0)};
  return madvise(bytes, num_bytes, MADV_DONTFORK) ? cudaErrorInvalidValue : 0;
}
int cuMemSetAccess(void* address, size_t num_bytes, const int* access, size_t) {
  Lock lock(mutex);
  for (auto& [start, block] : blocks)
    if (start - uintptr_t(address) < num_bytes) block.device = access[1];
  return mprotect(bytes_of(address), num_bytes, access[2]) ? cudaErrorInvalidValue : 0;
}
// Unlike cudaFree, this does not wait. So queued work that uses the memory crashes.
int cuMemUnmap(void* address, size_t num_bytes) {
  Lock lock(mutex);
  close(blocks.extract(uintptr_t(address)).mapped().handle);
  mmap(bytes_of(address), num_bytes, PROT_NONE, PRIVATE_MEMORY | MAP_FIXED, -1, 0);
  return 0;
}
int cuDeviceGetAttribute(int* value, int, int) { return *value = 0, 0; }

static int not_supported() { return cudaErrorNotSupported; }

cudaError_t cudaGetDriverEntryPointByVersion(const char* symbol, void** function, unsigned,
                                             unsigned long long,
                                             cudaDriverEntryPointQueryResult* found) {
  static const std::map<std::string_view, void*> known = {
#define ENTRY(name) {#name, (void*)name}
      ENTRY(cuDevicePrimaryCtxGetState), ENTRY(cuCtxGetCurrent), ENTRY(cuDeviceGet),
      ENTRY(cuDeviceGetAttribute), ENTRY(cuMemAddressReserve), ENTRY(cuMemAddressFree),
      ENTRY(cuMemCreate), ENTRY(cuMemRelease), ENTRY(cuMemMap), ENTRY(cuMemUnmap),
      ENTRY(cuMemSetAccess), ENTRY(cuMemGetAllocationGranularity)};
  std::string_view name = symbol;
  *function = known.contains(name)         ? known.at(name)
              : name.starts_with("cuLogs") ? nullptr  // torch can do without these
                                           : (void*)not_supported;
  if (found) *found = cudaDriverEntryPointSuccess;
  return cudaSuccess;
}

}
