// The part of the emulated CUDA runtime that the emulated NCCL and the emulated kernels use.
// docs/internals/emulator.md says what is faithful, and what is not.
#pragma once
#include <cuda_runtime_api.h>

#include <atomic>
#include <cstdint>
#include <functional>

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
  std::atomic<int64_t> num_splits, registered_bytes, num_uses_after_free;
};
extern Usage* usage;

// Returns the number in an environment variable.
long setting(const char* name, long otherwise);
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
}  // namespace emulator
