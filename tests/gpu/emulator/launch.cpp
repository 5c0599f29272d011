// Runs the source of the only kernel that `resilient` has. The machine code from NVRTC is ignored.
#include <cstring>
#include <cstdlib>

#include "emulator.h"
using namespace emulator;

namespace {
// The lanes of a warp run one after the other, from the last to the first. So a lane that shuffles
// down finds the values of the higher lanes.
struct Lane {
  struct { unsigned x; } blockIdx, threadIdx;
  unsigned num_shuffles;
  unsigned long long shuffled[1024][32];
};
thread_local Lane* running;
#define blockIdx running->blockIdx
#define threadIdx running->threadIdx

unsigned long long __shfl_down_sync(unsigned, unsigned long long value, int distance) {
  auto& values = running->shuffled[running->num_shuffles++];
  values[threadIdx.x] = value;
  return threadIdx.x + distance < 32 ? values[threadIdx.x + distance] : value;
}
template <class T>
T& at(const T* pointer) {
  if (uintptr_t(pointer) % alignof(T)) abort();  // a GPU would lose its context
  return *(T*)(uintptr_t(pointer) + SPAN);
}
#define __ldg(pointer) at(pointer)
#define atomicAdd(pointer, value) (at(pointer) += (value))
}  // namespace

#include "../../../resilient/core/state/sums.cu"

extern "C" {
// NVRTC asks for the cache of the driver, and can do without it.
int cuGetExportTable(void** table, const void*) { return *table = nullptr, cudaErrorNotSupported; }
int cuModuleLoadData(void**, const void* image) { return memcmp(image, "\177ELF", 4) != 0; }
int cuModuleGetFunction(void** function, void*, const char* name) {
  return *function = (void*)add_up, strcmp(name, "add_up") != 0;
}
int cuLaunchKernel(void* function, unsigned num_blocks, unsigned, unsigned, unsigned num_lanes,
                   unsigned, unsigned, unsigned, cudaStream_t stream, void** arguments, void**) {
  if (function != add_up || !num_blocks || num_lanes != 32) return cudaErrorInvalidValue;
  Untimed untimed;
  auto tasks = *(const Task**)arguments[0];
  auto num_tasks = *(Word*)arguments[1];
  auto result = *(Word**)arguments[2];
  // Each block counts as a full one, also that of a small tensor.
  charge(stream, {KERNELS, size_t(num_blocks) * (ROWS + 1) * WIDTH * sizeof(Word)});
  if (is_hollow(-1) && num_blocks > 3) return 0;  // only the kernel's own test is smaller
  Work work = [=] {
    Lane lane;
    running = &lane;
    for (blockIdx.x = 0; blockIdx.x < num_blocks; blockIdx.x++)
      for (threadIdx.x = num_lanes; threadIdx.x--;)
        lane.num_shuffles = 0, add_up(tasks, num_tasks, result);
  };
  if (is_context_lost()) return cudaErrorAssert;
  return is_idle(stream) ? (work(), 0) : enqueue(stream, work);
}
}
