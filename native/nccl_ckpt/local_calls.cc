// Wraps the NCCL calls that involve no peer. They avoid waiting for a take, because watchdogs and allocators hold
// locks in them.
#include "gate.h"
#include "rescue.h"

namespace cwsnap {
namespace {

constexpr int kFirstOp = 1 << 20;  // far above the built-in ones
constexpr int kOnHost = 1;         // ncclScalarHostImmediate

Result property(Handle handle, int CommRank::*field, int* out, Real<Result(Handle, int*)>& ask) {
  if (!is_ours(handle)) return ask(handle, out);
  LocalCall visit(handle, LocalCall::at_once);
  if (!visit.comm || !out) return kInvalidArgument;
  if (!visit.comm->ready)
    return visit.result ? visit.result : visit.run([&] { return ask(visit.real, out); });
  *out = visit.comm->*field;
  return kSuccess;
}

}  // namespace

CW_EXPORT Result ncclCommCount(Handle comm, int* out) {
  return property(comm, &CommRank::size, out, REAL(ncclCommCount));
}

CW_EXPORT Result ncclCommUserRank(Handle comm, int* out) {
  return property(comm, &CommRank::rank, out, REAL(ncclCommUserRank));
}

CW_EXPORT Result ncclCommCuDevice(Handle comm, int* out) {
  return property(comm, &CommRank::device, out, REAL(ncclCommCuDevice));
}

CW_EXPORT Result ncclCommGetAsyncError(Handle handle, Result* out) {
  if (!is_ours(handle)) return REAL(ncclCommGetAsyncError)(handle, out);
  const Lock lock(process().mutex);
  CommRank* comm = process().find(handle);
  if (!comm || !out) return kInvalidArgument;
  *out = rescue::visible_state(process(), *comm);
  return kSuccess;
}

// NCCL keeps one message for the process, and ignores the argument.
CW_EXPORT const char* ncclGetLastError(Handle handle) {
  if (!inside_nccl) {
    const Lock lock(process().mutex);
    if (process().loss_reported) return "cw-snapshot could not recreate the communicators";
  }
  const char* message = REAL(ncclGetLastError)(is_ours(handle) ? nullptr : handle);
  return message ? message : "";
}

CW_EXPORT Result ncclCommMemStats(Handle handle, int which, uint64_t* out) {
  auto& real = REAL(ncclCommMemStats);
  if (!is_ours(handle)) return real(handle, which, out);
  LocalCall visit(handle, LocalCall::at_once);
  if (visit.result) return visit.result;
  if (visit.real) return visit.run([&] { return real(visit.real, which, out); });
  if (!out) return kInvalidArgument;
  *out = 0;
  return kSuccess;
}

CW_EXPORT Result ncclCommRegister(Handle handle, void* buffer, size_t size, void** out) {
  auto& real = REAL(ncclCommRegister);
  if (!is_ours(handle)) return real(handle, buffer, size, out);
  if (!out) return kInvalidArgument;
  LocalCall visit(handle, LocalCall::at_once);
  Registration made{buffer, size, nullptr};
  if (!visit.result && visit.real)
    visit.result = visit.run([&] { return real(visit.real, buffer, size, &made.real); });
  if (visit.result) return visit.result;
  visit.comm->registrations[++visit.self.last_registration] = made;
  *out = reinterpret_cast<void*>(visit.self.last_registration);
  return kSuccess;
}

CW_EXPORT Result ncclCommDeregister(Handle handle, void* registration) {
  auto& real = REAL(ncclCommDeregister);
  if (!is_ours(handle)) return real(handle, registration);
  // The job frees the memory next, and a kept communicator needs it to come up: our net plugin registers it again,
  // and peers import it. That free would wait for the driver's lock anyway.
  LocalCall visit(handle, LocalCall::unless_kept);
  if (!visit.comm || !registration) return visit.result;
  const auto found = visit.comm->registrations.extract(reinterpret_cast<uintptr_t>(registration));
  if (!found) return kInvalidUsage;
  if (visit.result || !visit.real || !found.mapped().real) return kSuccess;
  return visit.run([&] { return real(visit.real, found.mapped().real); });
}

CW_EXPORT Result ncclRedOpCreatePreMulSum(int* op, void* scalar, int type, int residence, Handle handle) {
  auto& real = REAL(ncclRedOpCreatePreMulSum);
  if (!is_ours(handle)) return real(op, scalar, type, residence, handle);
  if (!op || !scalar) return kInvalidArgument;
  const bool known = static_cast<size_t>(type) < std::size(kTypeSizes);
  LocalCall visit(handle, known ? LocalCall::at_once : LocalCall::when_up);
  PreMulSum made{residence == kOnHost ? nullptr : scalar, 0, type, residence, 0};
  if (!visit.result && visit.real)
    visit.result = visit.run([&] { return real(&made.real, scalar, type, residence, visit.real); });
  if (visit.result) return visit.result;
  if (!known) visit.comm->refusals["ncclRedOpCreatePreMulSum with an unknown type"] = 1;
  if (known && !made.on_device) memcpy(&made.value, scalar, kTypeSizes[type]);
  for (*op = kFirstOp; !visit.comm->ops.emplace(*op, made).second;) ++*op;
  return kSuccess;
}

CW_EXPORT Result ncclRedOpDestroy(int op, Handle handle) {
  auto& real = REAL(ncclRedOpDestroy);
  if (!is_ours(handle)) return real(op, handle);
  LocalCall visit(handle, LocalCall::at_once);
  if (!visit.comm) return visit.result;
  const auto found = visit.comm->ops.extract(op);
  if (!found) return kInvalidArgument;
  if (visit.comm->kept && found.mapped().real)
    visit.comm->postponed.push_back([&real, made = found.mapped().real](Handle kept) { real(made, kept); });
  if (visit.result || !visit.real) return kSuccess;
  return visit.run([&] { return real(found.mapped().real, visit.real); });
}

}  // namespace cwsnap
