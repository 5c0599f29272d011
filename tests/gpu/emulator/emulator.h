// The part of the emulated CUDA runtime that the emulated NCCL, NVML and kernels use.
// docs/internals/emulator.md says what is faithful, and what is not.
#pragma once
#include <cuda_runtime_api.h>

#include <atomic>
#include <cstdint>
#include <functional>
#include <optional>
#include <thread>

namespace emulator {
using Work = std::function<void()>;

// A device pointer lies in a range of addresses without access rights. So host code that reads it
// crashes, as with a real GPU. The bytes themselves lie SPAN addresses further on.
constexpr uintptr_t BASE = 0x200000000000, SPAN = 0x10000000000;
inline bool is_on_device(const void* pointer) { return uintptr_t(pointer) - BASE < SPAN; }
inline char* bytes_of(const void* pointer) {
  return (char*)pointer + (is_on_device(pointer) ? SPAN : 0);
}

// The use of the GPUs by one process. `Usage` in __init__.py has the same layout.
constexpr int MAX_GPUS = 8;
struct Usage {
  std::atomic<int64_t> used_bytes[MAX_GPUS], has_context[MAX_GPUS];
  std::atomic<int64_t> num_syncs, to_device_bytes, to_host_bytes, nccl_bytes, num_communicators;
  std::atomic<int64_t> num_splits, registered_bytes, num_uses_after_free, pins_until_ns;
  std::atomic<int64_t> linger_ns, lingers_until_ns;  // how long its memory outlasts it
};
extern Usage* usage;

// Returns the number in an environment variable.
long setting(const char* name, long otherwise);
inline int num_gpus() { return setting("EMULATOR_GPUS", MAX_GPUS); }
// Starts a thread that takes no signals, because they are meant for the threads of Python.
std::thread start_thread(Work work);
// Returns a descriptor whose name in /proc contains /dev/nvidiactl.
int open_driver_file();
// Waits until no process pins memory.
void wait_for_all_pinning();
// Returns the current GPU of this thread, numbered as if all GPUs were visible.
int current_gpu();
// Counts bytes as used by this process. Returns false if the GPU does not have so many free.
bool reserve(int gpu, int64_t num_bytes);
// Returns whether a stream has nothing to do, so that the caller may do its next work itself.
bool is_idle(cudaStream_t stream);
// Lets the thread of a stream do the work, after all earlier work of this stream.
cudaError_t enqueue(cudaStream_t stream, Work work);
// Lets every further call of this process fail, as after a device-side assert.
void lose_context();
bool is_context_lost();
// Returns the graph that gets the work of a stream now, or nullptr.
cudaGraph_t capture_of(cudaStream_t stream);

// ---------------------------------------------------------------- the clock; see clock.cpp

constexpr size_t MAX_QUEUED = 1024;  // a launch blocks if so much work is waiting
// The assumed times of a real host: for a launch with its checks and the memory for its result,
// for a call with an event, and for each tensor in a list.
constexpr int64_t LAUNCH_NS = 5000, EVENT_NS = 1000, LISTED_NS = 200;

enum Engine { KERNELS, TO_HOST, TO_DEVICE, LINKS };
struct Cost {
  Engine engine;
  size_t num_bytes;  // that are read or written
  bool is_product = false;  // of matrices, or a convolution
};
// A point in a stream. `num_products` had been launched when it was recorded.
struct Mark {
  int64_t time_ns, num_products;
};
// While this object lives, the work of its thread takes the given time instead of its own.
struct Untimed {
  Untimed(int64_t instead_ns = 0);
  ~Untimed();
};
// Returns whether the clock runs, and this thread trains.
bool is_timed();
// Returns whether memory of this size is *hollow*: nothing reads or writes it.
bool is_hollow(size_t num_bytes);
// Counts a launch, for the host and for the device.
void charge(cudaStream_t stream, Cost cost);
void charge(cudaStream_t stream, cudaGraph_t graph);
// Returns the point behind all work of a stream, or of all streams.
Mark mark_of(std::optional<cudaStream_t> stream);
bool has_passed(Mark mark);
// Count a wait for a mark.
void hold_stream(cudaStream_t stream, Mark mark);
void hold_host(Mark mark);
// Counts a wait of the host for all work of a stream, or of all streams.
void drain(std::optional<cudaStream_t> stream);
// Counts a copy as synchronous if its memory is not pinned, or if `drain` follows at once.
void count_copy(bool is_pinned);
}  // namespace emulator
