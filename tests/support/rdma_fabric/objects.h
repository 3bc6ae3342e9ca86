// What the stand-in keeps for each object of verbs, and for the process. One mutex guards all of it.
#pragma once
#include <infiniband/verbs.h>

#include <algorithm>
#include <atomic>
#include <deque>
#include <map>
#include <mutex>
#include <random>
#include <set>
#include <string>
#include <vector>

#include "fabric.h"

namespace fabric {

using Nanos = int64_t;
using Bytes = std::vector<char>;
constexpr Nanos NEVER = INT64_MAX;
constexpr uint32_t FIRST_QPN = 0x100, PSN_MASK = 0xffffff;

struct Device : ibv_device {
  int first_port, ports;
};

struct Context : verbs_context {
  Device* device;
  int64_t deaths;                // of the device, before it was opened
  std::atomic<bool> dead{false};
  struct Seen { int64_t pulls, gid_changes; bool down; };
  std::vector<Seen> seen;        // by port: what events have told
  std::deque<ibv_async_event> events;
};

struct Pd : ibv_pd {
  int users = 0;
};

struct Mr : ibv_mr {
  uint64_t iova;
  char* memory;
  unsigned access;
  void* mapping;  // of a dmabuf
  size_t mapped;
};

struct Cq : ibv_cq {
  struct Entry { ibv_wc wc; uint64_t qp_serial, sends_freed; };
  std::deque<Entry> entries;
  std::atomic<size_t> waiting{0};
  bool overrun = false;
  int users = 0;
};

enum Kind : uint8_t { WRITE, WRITE_IMM, READ, READ_DATA, ACK, NAK_SEQUENCE, NAK_NOT_READY, NAK_ACCESS, NAK_INVALID };

struct Header {
  Kind kind;
  uint16_t port, pkey;
  uint32_t qpn, psn, delay_ms;
  uint64_t address;  // of the message
  uint32_t rkey, length, offset, imm, payload;
};

struct Packet : Header {
  Bytes data;
};

struct Work {
  ibv_send_wr wr;
  std::vector<ibv_sge> pieces;
  Bytes inlined;
  uint32_t length;
  uint64_t number, first_psn, end_psn;
  bool doomed;
};

struct Qp : ibv_qp {
  uint64_t serial;
  ibv_qp_attr attr;
  bool signal_all;
  int port = -1;      // in the fabric
  ibv_gid source;     // the GID that its index had at RTR
  int64_t spines;     // spine faults before RTR
  int unacked_events = 0;
  // As requester. PSNs are counted without wrapping.
  std::deque<Work> sends;
  uint64_t posted = 0, freed = 0, next_psn = 0, send_psn = 0, acked_psn = 0, highest_psn = 0;
  Nanos retry_at = NEVER, paused_until = 0;
  int retries = 0, not_ready_retries = 0;
  // As responder.
  std::deque<uint64_t> receives;
  uint32_t expected_psn = 0;
  bool nak_sent = false, owes_ack = false;
  std::vector<Packet> unplaced;
  Nanos place_at = NEVER;
};

// The way to another process.
struct Link {
  int fd;
  std::deque<Bytes> datagrams;
};

struct Process {
  std::mutex opening, mutex;  // `opening` first; it is held while the thread starts and ends
  std::string folder;
  fabric_state* state = nullptr;
  std::map<std::string, Device*> devices;  // kept for ever
  std::set<Context*> contexts;
  std::set<Pd*> pds;
  std::set<Cq*> cqs;
  std::map<uint32_t, Mr*> mrs;
  std::map<std::pair<int, uint32_t>, Qp*> qps;  // by the device's first port, and number
  std::set<Qp*> busy;                           // with something to send, place or wait for
  std::multimap<Nanos, Packet> arriving;
  std::map<uint32_t, Link> links;
  std::minstd_rand random;
  uint64_t serial = 0;
  uint32_t id = 0;
  int sockets = -1, socket = -1, bell = -1;
  pthread_t thread;
  bool stopping = false;
  Nanos wakes_at = 0;
  std::atomic<bool> posted{false};
};

inline Process& self = *new Process;  // outlives exit's destructors, as its thread may
using Lock = std::lock_guard<std::mutex>;

inline Context* own(ibv_context* context) { return static_cast<Context*>(verbs_get_ctx(context)); }
inline int device_of(ibv_context* context) { return own(context)->device->first_port; }
inline int64_t knob(int port, int which) { return __atomic_load_n(&self.state->ports[port].value[which], __ATOMIC_SEQ_CST); }
inline int64_t raised(int port, int which) { return __atomic_load_n(&self.state->ports[port].raised[which], __ATOMIC_SEQ_CST); }
inline void count(int port, int which, int64_t by = 1) { __atomic_fetch_add(&self.state->ports[port].value[which], by, __ATOMIC_RELAXED); }

// Whether a fail_ knob strikes now, which uses it up by one.
inline bool strikes(int port, int which) {
  int64_t left = knob(port, which);
  while (left > 0 && !__atomic_compare_exchange_n(&self.state->ports[port].value[which], &left, left - 1, false,
                                                  __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST)) {}
  return left != 0;
}

// verbs.cc
using Fields = std::vector<std::pair<const char*, int64_t>>;
void violation(int port, const char* what, const Fields& fields = {});

// nic.cc
void start_nic();
void stop_nic();
void wake_nic();
void work();
bool is_dead(ibv_context* context);
void break_qp(Qp* qp);
void release_number(Qp* qp);

}  // namespace fabric
