// Replaces NCCL. The ranks of a communicator are connected by Unix sockets, and a collective is
// work on a stream. Three properties of NCCL matter for a recovery, and all are kept:
//
// * A collective waits for ever for a dead rank, and so does the creation of a communicator.
// * After an abort, a collective stops waiting, and ends without an error.
// * It still passes its buffer on to the next rank. So a rank that was never aborted can get wrong
//   values. In NCCL's kernels, the abort flag only ends the wait (prims_simple.h, prims_ll.h).
#include <c10/util/BFloat16.h>
#include <c10/util/Half.h>
#include <nccl.h>
#include <poll.h>
#include <sys/socket.h>
#include <sys/un.h>
#include <unistd.h>

#include <algorithm>
#include <array>
#include <bit>
#include <csignal>
#include <cstring>
#include <map>
#include <random>
#include <set>
#include <span>
#include <thread>
#include <utility>
#include <vector>

#include "emulator.h"
using namespace emulator;

// A communicator is never freed. A late call gets an error and is counted, while NCCL could crash.
struct ncclComm {
  std::string id;
  int rank, size, gpu;
  std::vector<int> sockets = std::vector<int>(size, -1);  // by rank
  std::atomic<bool> is_aborted, is_revoked, is_ending, is_destroyed, has_lost_peer;
  int num_children;
  ncclComm* parent;  // while this one is split from it
  std::atomic<uint64_t> num_launched, num_done;
  enum { MILD, ZEROS, STALE, NOISE, MILD_STALE } garbage = decltype(garbage)(setting("EMULATOR_GARBAGE", MILD_STALE));
  std::map<size_t, std::string> stale;  // what the last collective of each size has gathered

  bool has_stopped() const { return is_aborted || is_revoked; }
  bool must_stop() const { return is_aborted || (parent && parent->has_stopped()); }
  int neighbour(int distance) const { return (rank + size + distance) % size; }
};

namespace {
constexpr int64_t COMMUNICATOR_BYTES = 500 << 20;
enum Direction { SEND = POLLOUT, RECEIVE = POLLIN };
struct Message {
  Direction direction;
  int peer;
  char* data;
  size_t num_bytes;  // that are still to be moved
};

const char* last_error_text = "";
// Nothing is launched between ncclGroupStart and ncclGroupEnd. The messages then move together.
thread_local int group_depth;
thread_local ncclResult_t group_error;
thread_local std::vector<std::function<ncclResult_t()>> held_back;
thread_local std::map<std::pair<ncclComm_t, cudaStream_t>, std::vector<Message>> grouped;

// Moves as much of a message as its socket allows now. Returns whether anything has moved.
bool advance(ncclComm_t comm, Message& message) {
  int& fd = comm->sockets[message.peer];
  ssize_t moved = message.direction == SEND
                      ? send(fd, message.data, message.num_bytes, MSG_DONTWAIT | MSG_NOSIGNAL)
                      : recv(fd, message.data, message.num_bytes, MSG_DONTWAIT);
  if (moved > 0) {
    message.data += moved;
    message.num_bytes -= moved;
  } else if (moved == 0 || errno != EAGAIN) {
    close(std::exchange(fd, -1));
    comm->has_lost_peer = true;
    if (comm->garbage % comm->MILD_STALE && message.direction == SEND) return message.num_bytes = 0, true;
  }
  return moved > 0;
}

// Moves all messages at the same time. After an abort, it gives up as soon as it has to wait.
void exchange(ncclComm_t comm, std::vector<Message> messages) {
  std::vector<Message*> own[2];  // a rank may send to itself, which needs no socket
  for (Message& message : messages)
    if (message.peer == comm->rank) own[message.direction == RECEIVE].push_back(&message);
  for (size_t i = 0; i < own[0].size(); i++) {
    memmove(own[1].at(i)->data, own[0][i]->data, own[0][i]->num_bytes);
    own[0][i]->num_bytes = own[1][i]->num_bytes = 0;
  }
  while (!is_context_lost()) {
    std::erase_if(messages, [](auto& message) { return message.num_bytes == 0; });
    std::set<std::pair<int, Direction>> busy;  // messages on the same path keep their order
    std::vector<pollfd> waits;
    bool has_moved = false;
    for (Message& message : messages) {
      if (!busy.emplace(message.peer, message.direction).second) continue;
      has_moved |= advance(comm, message);
      waits.push_back({comm->sockets[message.peer], short(message.direction)});
    }
    if (messages.empty() || (comm->must_stop() && !has_moved)) break;
    if (!has_moved) poll(waits.data(), waits.size(), 1);
  }
  for (Message& lost : messages)
    if (comm->garbage == comm->NOISE && lost.direction == RECEIVE)
      std::generate_n(lost.data, lost.num_bytes, std::mt19937(std::random_device()()));
}

// Returns the bytes of all ranks, which travel around a ring.
const std::string& gather(ncclComm_t comm, const void* own, size_t num_bytes) {
  std::string& all = comm->stale[num_bytes];
  if (comm->garbage <= comm->ZEROS) all.clear();
  all.resize(num_bytes * comm->size);
  auto part = [&](int distance) { return &all[comm->neighbour(distance) * num_bytes]; };
  memcpy(part(0), bytes_of(own), num_bytes);
  for (int hop = 1; hop < comm->size; hop++)
    exchange(comm, {{SEND, comm->neighbour(1), part(1 - hop), num_bytes},
                    {RECEIVE, comm->neighbour(-1), part(-hop), num_bytes}});
  return all;
}

void wait_for_turn(ncclComm_t comm, uint64_t turn) {
  while (comm->num_done < turn && !is_context_lost()) usleep(100);
}

// Returns the error with which NCCL refuses an operation. It also fails the group of the operation.
ncclResult_t check(ncclComm_t comm, int peer = 0) {
  if (comm && comm->is_destroyed) usage->num_uses_after_free++;
  ncclResult_t error = !comm || comm->is_destroyed || peer >= comm->size ? ncclInvalidArgument
                       : comm->is_revoked ? ncclInvalidUsage : ncclSuccess;
  return error && group_depth ? group_error = error : error;
}
#define NEEDS_VALID(...) if (ncclResult_t error = check(__VA_ARGS__)) return error

// The operations of a communicator run in the order of their launches, on whichever streams.
ncclResult_t launch(ncclComm_t comm, cudaStream_t stream, size_t num_bytes, Work work) {
  NEEDS_VALID(comm);
  if (group_depth)
    return held_back.push_back(std::bind(launch, comm, stream, num_bytes, work)), ncclSuccess;
  cudaStreamCaptureStatus is_captured{};  // a replay has only the order of its stream
  cudaStreamIsCapturing(stream, &is_captured);
  Untimed untimed(LAUNCH_NS);
  charge(stream, {LINKS, num_bytes});
  uint64_t turn = is_captured ? 0 : comm->num_launched++;
  usage->nccl_bytes += num_bytes;
  cudaError_t error = enqueue(stream, [=] {
    wait_for_turn(comm, turn);
    if (!comm->is_destroyed && !is_hollow(num_bytes)) work();
    if (!is_captured) comm->num_done++;
  });
  return error ? ncclUnhandledCudaError : ncclSuccess;
}

// Calls a function with a zero of the C++ type, and returns the size of this type.
size_t with_type(ncclDataType_t type, auto function) {
  auto call = [&](auto zero) { return function(zero), sizeof zero; };
  switch (type) {
    case ncclInt8: return call(int8_t());
    case ncclInt32: case ncclUint32: return call(int32_t());
    case ncclInt64: case ncclUint64: return call(int64_t());
    case ncclFloat16: return call(c10::Half(0));
    case ncclBfloat16: return call(c10::BFloat16(0));
    case ncclFloat32: return call(float());
    case ncclFloat64: return call(double());
    default: return call(uint8_t());
  }
}
size_t size_of(ncclDataType_t type) { return with_type(type, [](auto) {}); }

// Reduces `total` elements in the order of the ranks, and keeps `count` of them from `first` on.
ncclResult_t reduce(const void* in, void* out, size_t total, size_t first, size_t count,
                    ncclDataType_t type, ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  float factor = op < ncclNumOps ? 1 : std::bit_cast<float>(op);
  return launch(comm, stream, total * size_of(type), [=] {
    const std::string& all = gather(comm, in, total * size_of(type));
    with_type(type, [&]<class T>(T) {
      for (size_t i = 0; i < count; i++) {
        const T* values = (T*)all.data() + first + i;
        auto scaled = [=](T value) { return factor == 1 ? value : T(value * T(factor)); };
        T a = scaled(values[0]);
        for (int rank = 1; rank < comm->size; rank++) {
          T b = scaled(values[rank * total]);
          a = op == ncclMax ? std::max(a, b) : op == ncclMin ? std::min(a, b)
              : op == ncclProd ? T(a * b) : T(a + b);
        }
        ((T*)bytes_of(out))[i] = op == ncclAvg ? T(a / T(comm->size)) : a;
      }
    });
  });
}

ncclResult_t post(Message message, ncclComm_t comm, cudaStream_t stream) {
  NEEDS_VALID(comm, message.peer);
  ncclGroupStart();
  grouped[{comm, stream}].push_back(message);
  return ncclGroupEnd();
}

// Returns a socket that is bound or connected to the address of a rank, or -1 if this has failed.
int open_socket(ncclComm_t comm, int rank, decltype(connect) bind_or_connect) {
  sockaddr_un address{AF_UNIX};
  snprintf(address.sun_path + 1, sizeof address.sun_path - 1, "%s.%d", comm->id.c_str(), rank);
  int fd = socket(AF_UNIX, SOCK_STREAM | SOCK_CLOEXEC, 0);
  return bind_or_connect(fd, (sockaddr*)&address, sizeof address) ? close(fd), -1 : fd;
}

// Each rank connects to the ranks before it, and accepts the ranks after it.
void connect_ranks(ncclComm_t comm) {
  int listener = open_socket(comm, comm->rank, bind);
  listen(listener, MAX_GPUS);
  for (int peer = 0; peer < comm->rank; peer++) {
    for (int num_tries = 1; (comm->sockets[peer] = open_socket(comm, peer, connect)) < 0;)
      if (usleep(500 * num_tries++); comm->must_stop()) break;
    send(comm->sockets[peer], &comm->rank, sizeof(int), MSG_NOSIGNAL);
  }
  for (int num_missing = comm->size - 1 - comm->rank, peer; num_missing > 0 && !comm->must_stop();) {
    if (pollfd wait{listener, POLLIN}; poll(&wait, 1, comm->parent ? 1 : -1) <= 0) continue;
    int fd = accept4(listener, nullptr, nullptr, SOCK_CLOEXEC);
    if (recv(fd, &peer, sizeof peer, MSG_WAITALL) != sizeof peer) continue;
    comm->sockets[peer] = fd;
    num_missing--;
  }
  close(listener);
}

// NCCL reads each of its variables only once in a process.
bool may_register() {
  static bool may = setting("NCCL_LOCAL_REGISTER", 1);
  return may;
}

// The caller gets the communicator only at the end, so nobody can abort its creation.
ncclResult_t create(ncclComm_t* created, std::string id, int size, int rank, ncclComm_t parent = {}) {
  usage->num_communicators++;
  may_register();
  auto* comm = new ncclComm{id, rank, size, current_gpu()};
  comm->parent = parent;
  connect_ranks(comm);
  char gpu = comm->gpu;
  std::string gpus = gather(comm, &gpu, 1);
  if (comm->must_stop()) return ncclInternalError;
  comm->parent = nullptr;
  if (std::set(gpus.begin(), gpus.end()).size() < gpus.size() && !setting("NCCL_MULTI_RANK_GPU_ENABLE", 0))
    return last_error_text = "Duplicate GPU detected", ncclInvalidUsage;
  // NCCL has a runtime of its own, so torch learns of a full memory only from this text.
  if (!reserve(comm->gpu, COMMUNICATOR_BYTES))
    return last_error_text = "Cuda failure 2 'out of memory'", ncclUnhandledCudaError;
  *created = comm;
  return ncclSuccess;
}

// Ends the kernels of a communicator. The reports of slow and failed aborts are about busy ones.
void stop_kernels(ncclComm_t comm) {
  bool is_busy = comm->num_done != comm->num_launched;
  enum { ENDS, HANGS, CRASHES } outcome = decltype(outcome)(is_busy * setting("EMULATOR_ABORT_FAILS", 0));
  std::this_thread::sleep_for(std::chrono::milliseconds(is_busy * setting("EMULATOR_ABORT_MS", 0)));
  comm->is_aborted = true;
  if (outcome == CRASHES) raise(SIGSEGV);
  while (outcome == HANGS) pause();
}

std::string next_child_id(ncclComm_t parent, int color) {
  std::string path = parent->id + "/" + std::to_string(parent->num_children++) + "/";
  return "emulated-nccl-" + std::to_string(std::hash<std::string>()(path + std::to_string(color)));
}
}  // namespace

extern "C" {
// ---------------------------------------------------------------- communicators

ncclResult_t ncclGetUniqueId(ncclUniqueId* id) {
  std::random_device random;
  *id = {};
  snprintf(id->internal, sizeof id->internal, "emulated-nccl-%x-%x", random(), random());
  return ncclSuccess;
}
ncclResult_t ncclCommInitRankConfig(ncclComm_t* comm, int n, ncclUniqueId id, int rank, ncclConfig_t*) {
  return create(comm, id.internal, n, rank);
}
ncclResult_t ncclCommInitRank(ncclComm_t* comm, int size, ncclUniqueId id, int rank) {
  return create(comm, id.internal, size, rank);
}
// An abort of the parent ends the wait for its ranks.
ncclResult_t ncclCommSplit(ncclComm_t parent, int color, int key, ncclComm_t* comm, ncclConfig_t*) {
  NEEDS_VALID(parent);
  *comm = nullptr;
  usage->num_splits++;
  wait_for_turn(parent, parent->num_launched++);
  std::array<int, 3> own{color, key, parent->rank};
  std::string all = gather(parent, &own, sizeof own), id = next_child_id(parent, color);
  parent->num_done++;
  if (parent->has_stopped()) return ncclInternalError;
  if (color == NCCL_SPLIT_NOCOLOR) return ncclSuccess;
  int size = 0, rank = 0;
  for (auto& other : std::span((decltype(own)*)all.data(), parent->size))
    if (other[0] == color) size++, rank += other < own;
  return create(comm, id, size, rank, parent);
}
ncclResult_t ncclCommShrink(ncclComm_t parent, int* excluded, int num_excluded, ncclComm_t* comm,
                            ncclConfig_t*, int flags) {
  if (flags & NCCL_SHRINK_ABORT) parent->is_aborted = true;
  int rank = parent->rank;
  for (int other : std::span(excluded, num_excluded)) rank -= other < parent->rank;
  return create(comm, next_child_id(parent, 0), parent->size - num_excluded, rank);
}
ncclResult_t ncclCommGetUniqueId(ncclComm_t comm, ncclUniqueId* id) {
  *id = {};
  return (comm->id + "+").copy(id->internal, sizeof id->internal - 1), ncclSuccess;
}
// A new rank has no parent.
ncclResult_t ncclCommGrow(ncclComm_t parent, int size, const ncclUniqueId* id, int rank,
                          ncclComm_t* comm, ncclConfig_t*) {
  return create(comm, parent ? parent->id + "+" : id->internal, size, parent ? parent->rank : rank);
}
ncclResult_t ncclCommFinalize(ncclComm_t comm) {
  wait_for_turn(comm, comm->num_launched);
  return is_context_lost() ? ncclUnhandledCudaError : ncclSuccess;
}
ncclResult_t ncclCommDestroy(ncclComm_t comm) {
  if (comm->is_ending.exchange(true)) fputs("a communicator is freed twice\n", stderr), abort();
  ncclResult_t result = ncclCommFinalize(comm);
  comm->is_destroyed = true;
  for (int& fd : comm->sockets) close(std::exchange(fd, -1));
  usage->used_bytes[comm->gpu] -= COMMUNICATOR_BYTES;
  return result;
}
ncclResult_t ncclCommAbort(ncclComm_t comm) {
  if (!comm) return ncclSuccess;
  stop_kernels(comm);
  return ncclCommDestroy(comm);
}
// This keeps the communicator, and ends only the kernels that have been launched so far.
ncclResult_t ncclCommRevoke(ncclComm_t comm, int) {
  if (!comm) return ncclSuccess;
  NEEDS_VALID(comm);
  comm->is_revoked = true;
  stop_kernels(comm);
  ncclResult_t result = ncclCommFinalize(comm);
  comm->is_aborted = false;
  return result;
}
// Over NVLink, no error shows that a peer is gone. Over a network, the kernel also goes on waiting.
ncclResult_t ncclCommGetAsyncError(ncclComm_t comm, ncclResult_t* error) {
  if (!comm || comm->is_destroyed) return check(comm);
  bool is_noticed = comm->has_lost_peer && !comm->has_stopped() && setting("EMULATOR_NETWORK", 0);
  *error = is_noticed ? ncclRemoteError : ncclSuccess;
  return ncclSuccess;
}
ncclResult_t ncclCommRegister(const ncclComm_t comm, void* data, size_t num_bytes, void** handle) {
  *handle = may_register() ? data : nullptr;
  if (*handle) usage->registered_bytes += num_bytes;
  return ncclSuccess;
}
ncclResult_t ncclCommDeregister(const ncclComm_t comm, void*) {
  return comm && !comm->is_destroyed ? ncclSuccess : ncclInvalidArgument;
}
ncclResult_t ncclCommCount(const ncclComm_t comm, int* size) {
  return *size = comm->size, ncclSuccess;
}
ncclResult_t ncclCommUserRank(const ncclComm_t comm, int* rank) {
  return *rank = comm->rank, ncclSuccess;
}
const char* ncclGetLastError(ncclComm_t) { return last_error_text; }

// ---------------------------------------------------------------- messages and collectives

ncclResult_t ncclGroupStart() { return group_depth++, ncclSuccess; }
ncclResult_t ncclGroupEnd() {
  if (group_depth == 0) return ncclInvalidUsage;
  if (--group_depth > 0) return ncclSuccess;
  auto collectives = std::exchange(held_back, {});
  auto batches = std::exchange(grouped, {});
  if (group_error) return std::exchange(group_error, ncclSuccess);
  for (auto& launch_collective : collectives)
    if (ncclResult_t error = launch_collective()) return error;
  for (auto& [place, messages] : batches) {
    size_t num_bytes = 0;
    for (auto& message : messages) num_bytes += message.direction == SEND ? message.num_bytes : 0;
    auto work = std::bind(exchange, place.first, messages);
    if (ncclResult_t error = launch(place.first, place.second, num_bytes, work)) return error;
  }
  return ncclSuccess;
}
ncclResult_t ncclSend(const void* data, size_t count, ncclDataType_t type, int peer,
                      ncclComm_t comm, cudaStream_t stream) {
  return post({SEND, peer, bytes_of(data), count * size_of(type)}, comm, stream);
}
ncclResult_t ncclRecv(void* data, size_t count, ncclDataType_t type, int peer, ncclComm_t comm,
                      cudaStream_t stream) {
  return post({RECEIVE, peer, bytes_of(data), count * size_of(type)}, comm, stream);
}
ncclResult_t ncclAlltoAll(const void* in, void* out, size_t count, ncclDataType_t type,
                          ncclComm_t comm, cudaStream_t stream) {
  NEEDS_VALID(comm);
  ncclGroupStart();
  for (size_t peer = 0, num_bytes = count * size_of(type); peer < size_t(comm->size); peer++) {
    ncclSend((char*)in + peer * num_bytes, count, type, peer, comm, stream);
    ncclRecv((char*)out + peer * num_bytes, count, type, peer, comm, stream);
  }
  return ncclGroupEnd();
}
ncclResult_t ncclGather(const void* in, void* out, size_t count, ncclDataType_t type, int root,
                        ncclComm_t comm, cudaStream_t stream) {
  NEEDS_VALID(comm, root);
  ncclGroupStart();
  ncclSend(in, count, type, root, comm, stream);
  for (int peer = 0; comm->rank == root && peer < comm->size; peer++)
    ncclRecv((char*)out + peer * count * size_of(type), count, type, peer, comm, stream);
  return ncclGroupEnd();
}
// The operator of a sum that multiplies first has the bits of its factor, which is a positive float.
ncclResult_t ncclRedOpCreatePreMulSum(ncclRedOp_t* op, void* scalar, ncclDataType_t type,
                                      ncclScalarResidence_t residence, ncclComm_t) {
  if (residence != ncclScalarHostImmediate || type == ncclFloat64) return ncclInvalidArgument;
  with_type(type, [&]<class T>(T) { *op = std::bit_cast<ncclRedOp_t>(float(*(T*)scalar)); });
  return int(*op) < ncclNumOps ? ncclInvalidArgument : ncclSuccess;
}
ncclResult_t ncclRedOpDestroy(ncclRedOp_t, ncclComm_t) { return ncclSuccess; }
ncclResult_t ncclAllReduce(const void* in, void* out, size_t count, ncclDataType_t type,
                           ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  return reduce(in, out, count, 0, count, type, op, comm, stream);
}
ncclResult_t ncclReduce(const void* in, void* out, size_t count, ncclDataType_t type,
                        ncclRedOp_t op, int root, ncclComm_t comm, cudaStream_t stream) {
  NEEDS_VALID(comm, root);
  return reduce(in, out, count, 0, root == comm->rank ? count : 0, type, op, comm, stream);
}
ncclResult_t ncclReduceScatter(const void* in, void* out, size_t count, ncclDataType_t type,
                               ncclRedOp_t op, ncclComm_t comm, cudaStream_t stream) {
  NEEDS_VALID(comm);
  return reduce(in, out, count * comm->size, count * comm->rank, count, type, op, comm, stream);
}
ncclResult_t ncclAllGather(const void* in, void* out, size_t count, ncclDataType_t type,
                           ncclComm_t comm, cudaStream_t stream) {
  size_t num_bytes = count * size_of(type);
  return launch(comm, stream, num_bytes, [=] {
    gather(comm, in, num_bytes).copy(bytes_of(out), std::string::npos);
  });
}
// The bytes travel along a chain that begins at the root.
ncclResult_t ncclBroadcast(const void* in, void* out, size_t count, ncclDataType_t type, int root,
                           ncclComm_t comm, cudaStream_t stream) {
  size_t num_bytes = count * size_of(type);
  return launch(comm, stream, num_bytes, [=] {
    int previous = comm->neighbour(-1), next = comm->neighbour(1);
    if (comm->rank == root) memmove(bytes_of(out), bytes_of(in), num_bytes);
    else exchange(comm, {{RECEIVE, previous, bytes_of(out), num_bytes}});
    if (next != root) exchange(comm, {{SEND, next, bytes_of(out), num_bytes}});
  });
}
ncclResult_t ncclBcast(void* data, size_t count, ncclDataType_t type, int root, ncclComm_t comm,
                       cudaStream_t stream) {
  return ncclBroadcast(data, data, count, type, root, comm, stream);
}
}
