// Wraps the NCCL features that prevent a take: windows, signals, the device API and suspension. They work as
// usual, but we can't recreate the state that they leave in a communicator.
#include "gate.h"
#include "rescue.h"

namespace cwsnap {

struct Team {
  int size, rank, stride;
};

namespace {

enum Change { kEnds = -1, kForGood = 0, kBegins = 1 };

template <typename Function>
Result refusal(Handle& handle, const char* name, Change change, Function function) {
  if (!is_ours(handle)) return function();
  Call call(handle, Call::uncounted);
  if (call.result) return call.result;
  handle = call.real;
  call.result = call.run(function);
  int& count = call.comm->refusals[name];
  if (accepted(call.result)) count = change == kForGood ? 1 : std::max(0, count + change);
  return call.result;
}

// Queries leave no state, so they do not prevent a take.
template <typename Function>
auto question(Handle& handle, Function function) -> decltype(function()) {
  if (!is_ours(handle)) return function();
  LocalCall visit(handle, LocalCall::when_up);
  handle = visit.real;
  if (!visit.result) return visit.run(function);
  if constexpr (std::is_same_v<decltype(function()), Result>) return visit.result;
  return {};
}

}  // namespace

CW_EXPORT Result ncclCommWindowRegister(Handle comm, void* buffer, size_t size, void** window, int flags) {
  return refusal(comm, __func__, kBegins, [&] {
    return REAL(ncclCommWindowRegister)(comm, buffer, size, window, flags);
  });
}

CW_EXPORT Result ncclCommWindowDeregister(Handle comm, void* window) {
  return refusal(comm, "ncclCommWindowRegister", kEnds, [&] {
    return REAL(ncclCommWindowDeregister)(comm, window);
  });
}

CW_EXPORT Result ncclDevCommCreate(Handle comm, const void* needs, void* made) {
  return refusal(comm, __func__, kBegins, [&] { return REAL(ncclDevCommCreate)(comm, needs, made); });
}

CW_EXPORT Result ncclDevCommDestroy(Handle comm, const void* made) {
  return refusal(comm, "ncclDevCommCreate", kEnds, [&] { return REAL(ncclDevCommDestroy)(comm, made); });
}

CW_EXPORT Result ncclCommSuspend(Handle comm, int flags) {
  return refusal(comm, __func__, kBegins, [&] { return REAL(ncclCommSuspend)(comm, flags); });
}

CW_EXPORT Result ncclCommResume(Handle comm) {
  return refusal(comm, "ncclCommSuspend", kEnds, [&] { return REAL(ncclCommResume)(comm); });
}

CW_EXPORT Result ncclCommRevoke(Handle comm, int flags) {
  rescue::wait_before_abort(comm);
  return refusal(comm, __func__, kForGood, [&] { return REAL(ncclCommRevoke)(comm, flags); });
}

CW_EXPORT Result ncclCommGetUniqueId(Handle comm, UniqueId* id) {
  return refusal(comm, __func__, kForGood, [&] { return REAL(ncclCommGetUniqueId)(comm, id); });
}

CW_EXPORT Result ncclPutSignal(const void* in, size_t count, int type, int peer, void* window, size_t offset,
                               int signal, int context, unsigned flags, Handle comm, Stream stream) {
  return refusal(comm, __func__, kForGood, [&] {
    return REAL(ncclPutSignal)(in, count, type, peer, window, offset, signal, context, flags, comm, stream);
  });
}

CW_EXPORT Result ncclSignal(int peer, int signal, int context, unsigned flags, Handle comm, Stream stream) {
  return refusal(comm, __func__, kForGood, [&] {
    return REAL(ncclSignal)(peer, signal, context, flags, comm, stream);
  });
}

CW_EXPORT Result ncclWaitSignal(int count, void* signals, Handle comm, Stream stream) {
  return refusal(comm, __func__, kForGood, [&] {
    return REAL(ncclWaitSignal)(count, signals, comm, stream);
  });
}

CW_EXPORT Result ncclWinGetUserPtr(Handle comm, void* window, void** pointer) {
  return question(comm, [&] { return REAL(ncclWinGetUserPtr)(comm, window, pointer); });
}

CW_EXPORT Result ncclCommQueryProperties(Handle comm, void* properties) {
  return question(comm, [&] { return REAL(ncclCommQueryProperties)(comm, properties); });
}

CW_EXPORT Result ncclGinBarrierCreateRequirement(Handle comm, Team team, int count, void* barrier,
                                                 void* needs) {
  return question(comm, [&] {
    return REAL(ncclGinBarrierCreateRequirement)(comm, team, count, barrier, needs);
  });
}

CW_EXPORT Team ncclTeamWorld(Handle comm) {
  return question(comm, [&] { return REAL(ncclTeamWorld)(comm); });
}

CW_EXPORT Team ncclTeamLsa(Handle comm) {
  return question(comm, [&] { return REAL(ncclTeamLsa)(comm); });
}

CW_EXPORT Team ncclTeamRail(Handle comm) {
  return question(comm, [&] { return REAL(ncclTeamRail)(comm); });
}

CW_EXPORT Team ncclTeamCft(Handle comm, int mode) {
  return question(comm, [&] { return REAL(ncclTeamCft)(comm, mode); });
}

CW_EXPORT Team ncclTeamCftMultimem(Handle comm) {
  return question(comm, [&] { return REAL(ncclTeamCftMultimem)(comm); });
}

CW_EXPORT int ncclTeamRankToWorld(Handle comm, Team team, int rank) {
  return question(comm, [&] { return REAL(ncclTeamRankToWorld)(comm, team, rank); });
}

CW_EXPORT int ncclTeamRankToLsa(Handle comm, Team team, int rank) {
  return question(comm, [&] { return REAL(ncclTeamRankToLsa)(comm, team, rank); });
}

}  // namespace cwsnap
