// Replaces the few calls of NVML with which torch counts the GPUs without initialising CUDA,
// describes a full memory, and looks for a fabric.
//
// NVML counts the calls of nvmlInit. Until as many calls of nvmlShutdown, it keeps a file of the
// driver open, and has a thread. A fork inherits the count and the file.
#include <unistd.h>

#include <future>
#include <mutex>

#include "emulator.h"
using namespace emulator;

namespace {
constexpr int UNINITIALIZED = 1, NOT_SUPPORTED = 3, FABRIC_COMPLETED = 3;
struct Session {
  int fd = open_driver_file(), pid = getpid();
  std::promise<void> end;
  std::thread thread = start_thread([ended = end.get_future().share()] { ended.wait(); });
};
struct FabricInfo {
  unsigned version;
  char cluster[16];
  int status;
  unsigned clique;
  unsigned char state;
};

std::mutex mutex;
std::atomic<int> num_users;
Session* session;
}  // namespace

extern "C" {
int nvmlInit_v2() {
  std::lock_guard lock(mutex);
  if (!num_users++) session = new Session;
  return 0;
}
int nvmlInit() { return nvmlInit_v2(); }
// As the documentation says, a call too many is no error.
int nvmlShutdown() {
  std::lock_guard lock(mutex);
  if (!num_users || --num_users) return 0;
  close(session->fd);
  if (session->pid != getpid()) return 0;  // a fork does not have the thread
  session->end.set_value();
  session->thread.join();
  return delete session, 0;
}
int nvmlDeviceGetCount_v2(unsigned* count) {
  if (!num_users) return UNINITIALIZED;
  return wait_for_all_pinning(), *count = num_gpus(), 0;
}
int nvmlDeviceGetGpuFabricInfoV(void*, FabricInfo* info) {
  *info = {.version = info->version, .state = uint8_t(has_fabric() ? FABRIC_COMPLETED : 0)};
  return 0;
}
int nvmlDeviceGetHandleByPciBusId_v2(const char*, void** device) { return *device = &session, 0; }
int nvmlDeviceGetComputeRunningProcesses(void*, unsigned* count, void*) { return *count = 0, 0; }
int nvmlDeviceGetNvLinkRemoteDeviceType() { return NOT_SUPPORTED; }
int nvmlDeviceGetNvLinkRemotePciInfo_v2() { return NOT_SUPPORTED; }
int nvmlSystemGetCudaDriverVersion_v2() { return NOT_SUPPORTED; }
}
