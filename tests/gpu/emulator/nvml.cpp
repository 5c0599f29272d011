// Replaces the few calls of NVML with which torch counts the GPUs without initialising CUDA,
// describes a full memory, and looks for a fabric.
//
// NVML counts the calls of nvmlInit. Until as many calls of nvmlShutdown, it keeps a file of the
// driver open. A fork inherits the count and the file. The first call also starts a thread, which
// never ends, as with driver 580.
#include <unistd.h>

#include <mutex>
#include <utility>

#include "emulator.h"
using namespace emulator;

namespace {
constexpr int UNINITIALIZED = 1, NOT_SUPPORTED = 3;
struct FabricInfo {
  unsigned version;
  char cluster[16];
  int status;
  unsigned clique;
  unsigned char state;
};

std::mutex mutex;
std::atomic<int> num_users;
int driver_fd, pid_with_thread;
}  // namespace

extern "C" {
int nvmlInit_v2() {
  std::lock_guard lock(mutex);
  if (num_users++) return 0;
  driver_fd = open_driver_file();
  if (std::exchange(pid_with_thread, getpid()) != getpid()) start_thread([] { while (pause()); }).detach();
  return 0;
}
int nvmlInit() { return nvmlInit_v2(); }
// As the documentation says, a call too many is no error.
int nvmlShutdown() {
  std::lock_guard lock(mutex);
  if (!num_users || --num_users) return 0;
  return close(driver_fd), 0;
}
int nvmlDeviceGetCount_v2(unsigned* count) {
  if (!num_users) return UNINITIALIZED;
  return wait_for_all_pinning(), *count = num_gpus(), 0;
}
int nvmlDeviceGetGpuFabricInfoV(void*, FabricInfo* info) {
  *info = {.version = info->version};  // there is no fabric
  return 0;
}
int nvmlDeviceGetHandleByPciBusId_v2(const char*, void** device) { return *device = &driver_fd, 0; }
int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count, void*) { return *count = 0, 0; }
int nvmlDeviceGetNvLinkRemoteDeviceType() { return NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return NOT_SUPPORTED; }
int nvmlSystemGetCudaDriverVersion_v2() { return NOT_SUPPORTED; }
}
