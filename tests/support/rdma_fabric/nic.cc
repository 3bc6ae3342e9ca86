// The NIC and the wire: reliable connections out of packets, as in chapter 9.7 of the InfiniBand specification.
// Packets for another process travel in datagrams of Unix sockets in the fabric's folder.
#include <poll.h>
#include <signal.h>
#include <sys/eventfd.h>
#include <sys/stat.h>

#include "objects.h"

extern "C" void* __asan_region_is_poisoned(void*, size_t) __attribute__((weak));

namespace fabric {
namespace {

constexpr uint64_t WINDOW = 256;  // packets without acknowledgement
constexpr size_t DATAGRAM = 96 << 10, MOST_DATAGRAMS = 1024, LARGE = 256;
constexpr Nanos MS = 1000000, REORDERING = MS / 5;

Nanos now() {
  timespec time;
  clock_gettime(CLOCK_MONOTONIC, &time);
  return time.tv_sec * 1000 * MS + time.tv_nsec;
}

bool chance(int64_t percent) { return percent > 0 && int64_t(self.random() % 100) < percent; }
int32_t distance(uint64_t from, uint32_t to) { return int32_t((to - uint32_t(from)) << 8) >> 8; }
uint32_t mtu_of(const Qp* qp) { return 128u << qp->attr.path_mtu; }

// In ascending order, and unseen by the race detector, as DMA is. AddressSanitizer is shown freed memory.
void dma(char* to, const char* from, size_t size) {
  if (__asan_region_is_poisoned &&
      (__asan_region_is_poisoned(to, size) || __asan_region_is_poisoned(const_cast<char*>(from), size)))
    memmove(to, from, size);
  typedef uint64_t Word __attribute__((aligned(1), may_alias));
  size_t at = 0;
  for (; at + 8 <= size; at += 8) {
    *reinterpret_cast<volatile Word*>(to + at) = *reinterpret_cast<const volatile Word*>(from + at);
#ifndef __x86_64__
    std::atomic_thread_fence(std::memory_order_release);
#endif
  }
  for (; at < size; at++) static_cast<volatile char*>(to)[at] = from[at];
}

char* translate(Qp* qp, uint32_t key, uint64_t address, uint64_t length, unsigned access) {
  auto found = self.mrs.find(key);
  Mr* mr = found == self.mrs.end() ? nullptr : found->second;
  const char* fault = !mr                                 ? "unknown key"
                      : mr->pd != qp->pd                  ? "key of another device or protection domain"
                      : (mr->access & access) != access   ? "access that the region does not allow"
                      : address < mr->iova || length > mr->length || address - mr->iova > mr->length - length
                          ? "access outside the region"
                          : nullptr;
  if (!fault) return mr->memory + (address - mr->iova);
  violation(qp->port, fault, {{"qpn", qp->qp_num}, {"key", key}, {"length", length}, {"access", access}});
  return nullptr;
}

// Copies between a packet and the local buffers of a work request.
bool copy_local(Qp* qp, Work& work, uint32_t offset, Bytes& data, bool into_memory) {
  if (work.wr.send_flags & IBV_SEND_INLINE) {
    std::copy_n(work.inlined.begin() + offset, data.size(), data.begin());
    return true;
  }
  size_t done = 0;
  for (ibv_sge& piece : work.pieces) {
    if (offset >= piece.length) {
      offset -= piece.length;
      continue;
    }
    char* memory = translate(qp, piece.lkey, piece.addr, piece.length, into_memory ? IBV_ACCESS_LOCAL_WRITE : 0);
    if (!memory) return false;
    size_t size = std::min<size_t>(piece.length - offset, data.size() - done);
    into_memory ? dma(memory + offset, data.data() + done, size) : dma(data.data() + done, memory + offset, size);
    done += size, offset = 0;
  }
  return true;
}

// Events and completions

void tell(Context* context, ibv_event_type type, decltype(ibv_async_event::element) element) {
  context->events.push_back({element, type});
  eventfd_write(context->context.async_fd, 1);
}

void tell_port(Context* context, ibv_event_type type, int port) {
  decltype(ibv_async_event::element) element{};
  element.port_num = port;
  tell(context, type, element);
}

void complete(Qp* qp, ibv_cq* queue, ibv_wc wc, uint64_t sends_freed) {
  Cq* cq = static_cast<Cq*>(queue);
  if (cq->overrun) return;
  if (int(cq->entries.size()) >= cq->cqe) {
    violation(device_of(cq->context), "completion queue overflow", {{"cqe", cq->cqe}});
    cq->overrun = true;
    cq->waiting++;
    return tell(own(cq->context), IBV_EVENT_CQ_ERR, {cq});
  }
  wc.qp_num = qp->qp_num;
  if (wc.status != IBV_WC_SUCCESS) {  // only wr_id, status and qp_num are valid then
    wc.opcode = self.random() % 2 ? IBV_WC_RECV_RDMA_WITH_IMM : IBV_WC_RDMA_WRITE;
    wc.byte_len = wc.imm_data = self.random();
  }
  cq->entries.push_back({wc, qp->serial, sends_freed});
  cq->waiting++;
}

void finish_send(Qp* qp, ibv_wc_status status) {
  Work& work = qp->sends.front();
  ibv_wc wc{};
  wc.wr_id = work.wr.wr_id, wc.status = status;
  wc.opcode = work.wr.opcode == IBV_WR_RDMA_READ ? IBV_WC_RDMA_READ : IBV_WC_RDMA_WRITE;
  if (wc.opcode == IBV_WC_RDMA_READ) wc.byte_len = work.length;
  if (status != IBV_WC_SUCCESS || qp->signal_all || work.wr.send_flags & IBV_SEND_SIGNALED)
    complete(qp, qp->send_cq, wc, work.number);
  qp->sends.pop_front();
}

void finish_receive(Qp* qp, ibv_wc_status status, uint32_t length = 0, uint32_t imm = 0) {
  ibv_wc wc{};
  wc.wr_id = qp->receives.front(), wc.status = status, wc.opcode = IBV_WC_RECV_RDMA_WITH_IMM;
  wc.byte_len = length, wc.imm_data = imm, wc.wc_flags = IBV_WC_WITH_IMM;
  qp->receives.pop_front();
  complete(qp, qp->recv_cq, wc, 0);
}

void fail_send(Qp* qp, ibv_wc_status status) {
  finish_send(qp, status);
  break_qp(qp);
}

void watch_ports() {
  for (Context* context : self.contexts) {
    if (is_dead(&context->context)) continue;
    for (int i = 0; i < context->device->ports; i++) {
      int port = context->device->first_port + i;
      Context::Seen& seen = context->seen[i];
      int64_t pulls = raised(port, K_down), gid_changes = raised(port, K_gid_changes);
      bool down = knob(port, K_down), was_down = seen.down || down || pulls != seen.pulls;
      if (was_down && !seen.down) tell_port(context, IBV_EVENT_PORT_ERR, i + 1);
      if (was_down && !down) tell_port(context, IBV_EVENT_PORT_ACTIVE, i + 1);
      if (gid_changes != seen.gid_changes) tell_port(context, IBV_EVENT_GID_CHANGE, i + 1);
      seen = {pulls, gid_changes, down};
    }
  }
}

// The wire

sockaddr_un address_of(uint32_t id) {
  sockaddr_un address{AF_UNIX, ""};
  snprintf(address.sun_path, sizeof address.sun_path, "/proc/self/fd/%d/%u", self.sockets, id);
  return address;
}

// The port that a queue pair's address leads to, or -1.
int destination(const Qp* qp) {
  const ibv_ah_attr& to = qp->attr.ah_attr;
  bool roce = knob(qp->port, K_roce);
  if (roce && memcmp(self.state->ports[qp->port].gids[to.grh.sgid_index], qp->source.raw, 16)) return -1;
  for (int port = 0; port < self.state->count; port++) {
    if (knob(port, K_roce) != roce) continue;
    if (knob(port, K_rail) != knob(qp->port, K_rail) && !knob(port, K_routed)) continue;
    if (!roce && knob(port, K_lid) != to.dlid) continue;
    if (!to.is_global) return port;
    for (auto& gid : self.state->ports[port].gids)
      if (gid[0] | gid[15] && !memcmp(gid, to.grh.dgid.raw, 16)) return port;
  }
  return -1;
}

void enqueue(Packet packet) {
  if (packet.delay_ms) count(packet.port, K_delayed);
  Nanos due = now() + packet.delay_ms * MS;
  self.arriving.emplace(due, std::move(packet));
}

Packet dequeue() {
  Packet packet = std::move(self.arriving.extract(self.arriving.begin()).mapped());
  if (packet.delay_ms) count(packet.port, K_delayed, -1);
  return packet;
}

void carry(uint32_t owner, const Packet& packet) {
  if (owner == self.id) return enqueue(packet);
  auto link = self.links.find(owner);
  if (link == self.links.end()) {
    int fd = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
    sockaddr_un address = address_of(owner);
    if (connect(fd, reinterpret_cast<sockaddr*>(&address), sizeof address)) return void(close(fd));
    link = self.links.emplace(owner, Link{fd, {}}).first;
  }
  auto& datagrams = link->second.datagrams;
  if (datagrams.size() > MOST_DATAGRAMS) return;
  if (datagrams.empty() || datagrams.back().size() + sizeof(Header) + packet.payload > DATAGRAM)
    datagrams.emplace_back();
  Bytes& last = datagrams.back();
  auto header = reinterpret_cast<const char*>(static_cast<const Header*>(&packet));
  last.insert(last.end(), header, header + sizeof(Header));
  last.insert(last.end(), packet.data.begin(), packet.data.end());
}

void transmit(Qp* qp, Packet& packet) {
  int from = qp->port, to = destination(qp), copies = 1;
  packet.qpn = qp->attr.dest_qp_num, packet.payload = packet.data.size(), packet.delay_ms = 0;
  packet.pkey = knob(from, K_pkey0 + qp->attr.pkey_index);
  count(from, K_tx_packets), count(from, K_tx_bytes, packet.payload);
  bool lost = to < 0 || knob(from, K_down) || packet.qpn - FIRST_QPN >= FABRIC_QPS ||
              packet.payload > std::min(knob(from, K_mtu), knob(to, K_mtu));
  if (!lost && !(to == from && packet.qpn == qp->qp_num)) {
    lost = knob(from, K_spine) && qp->spines < raised(from, K_spine);
    for (auto [port, shift] : {std::pair{from, 0}, {to, K_rx_loss - K_tx_loss}}) {
      lost |= chance(knob(port, K_tx_loss + shift)) ||
              chance(knob(port, (packet.kind >= ACK ? K_tx_ack_loss : K_tx_data_loss) + shift)) ||
              (packet.payload > LARGE && chance(knob(port, K_tx_large_loss + shift)));
      packet.delay_ms += knob(port, K_tx_delay_ms + shift);
      copies += chance(knob(port, K_tx_duplicates + shift));
    }
  }
  if (lost) return count(from, K_dropped);
  packet.port = to;
  auto& owners = self.state->ports[knob(to, K_first_port)].owners;
  if (uint32_t owner = __atomic_load_n(&owners[packet.qpn - FIRST_QPN], __ATOMIC_SEQ_CST))
    while (copies--) carry(owner, packet);
}

void send_datagrams() {
  for (auto link = self.links.begin(); link != self.links.end();) {
    auto& [fd, datagrams] = link->second;
    while (!datagrams.empty() && send(fd, datagrams[0].data(), datagrams[0].size(), MSG_NOSIGNAL) >= 0)
      datagrams.pop_front();
    if (datagrams.empty() || errno == EAGAIN) {
      ++link;
    } else {
      close(fd);
      link = self.links.erase(link);
    }
  }
}

void receive_datagrams() {
  static char datagram[DATAGRAM];
  ssize_t size;
  for (int round = 0; round < 64 && (size = recv(self.socket, datagram, DATAGRAM, 0)) > 0; round++) {
    for (char* at = datagram; at + sizeof(Header) <= datagram + size;) {
      Header header;
      memcpy(&header, at, sizeof header);
      at += sizeof header + header.payload;
      enqueue({header, Bytes(at - header.payload, at)});
    }
  }
}

// The responder

void answer(Qp* qp, Kind kind, uint32_t psn, Bytes data = {}) {
  Packet packet{{}, std::move(data)};
  packet.kind = kind, packet.psn = psn & PSN_MASK;
  transmit(qp, packet);
}

void refuse(Qp* qp, Kind kind, uint32_t psn) {
  answer(qp, kind, psn);
  decltype(ibv_async_event::element) element{};
  element.qp = qp;
  tell(own(qp->context), kind == NAK_ACCESS ? IBV_EVENT_QP_ACCESS_ERR : IBV_EVENT_QP_REQ_ERR, element);
  break_qp(qp);
}

// The memory that a request names. If it has no right to it, the connection breaks.
char* target(Qp* qp, const Packet& packet, unsigned access) {
  static char nothing;
  char* memory = nullptr;
  if (!(qp->attr.qp_access_flags & access))
    violation(qp->port, "access that the queue pair does not allow", {{"qpn", qp->qp_num}, {"access", access}});
  else
    memory = packet.length ? translate(qp, packet.rkey, packet.address, packet.length, access) : &nothing;
  if (!memory) refuse(qp, NAK_ACCESS, packet.psn);
  return memory ? memory + packet.offset : nullptr;
}

bool place(Qp* qp, const Packet& packet) {
  char* memory = target(qp, packet, IBV_ACCESS_REMOTE_WRITE);
  if (memory) dma(memory, packet.data.data(), packet.payload), count(qp->port, K_rx_bytes, packet.payload);
  return memory;
}

// Places up to `most` of the packets that were held back, the newest first.
bool place_held(Qp* qp, size_t most = SIZE_MAX) {
  while (most-- && !qp->unplaced.empty()) {
    Packet packet = std::move(qp->unplaced.back());
    qp->unplaced.pop_back();
    if (!place(qp, packet)) return false;
  }
  qp->place_at = qp->unplaced.empty() ? NEVER : now() + REORDERING;
  return true;
}

void respond(Qp* qp, Packet& packet) {
  int32_t ahead = distance(qp->expected_psn, packet.psn);
  if (ahead > 0) {
    if (!qp->nak_sent && place_held(qp)) answer(qp, NAK_SEQUENCE, qp->expected_psn);
    qp->nak_sent = true;
    return;
  }
  self.busy.insert(qp);
  if (ahead < 0 && packet.kind != READ) {
    qp->owes_ack = true;
    return;
  }
  uint32_t size = std::min(mtu_of(qp), packet.length - packet.offset);
  if (packet.kind != READ && packet.payload != size) {
    violation(qp->port, "the two ends have different MTUs", {{"qpn", qp->qp_num}});
    return refuse(qp, NAK_INVALID, packet.psn);
  }
  if (packet.kind == WRITE && knob(qp->port, K_reorder)) {
    qp->unplaced.push_back(packet);
  } else if (!place_held(qp)) {
    return;
  } else if (packet.kind == READ) {
    if (!qp->attr.max_dest_rd_atomic) {
      violation(qp->port, "a read, but max_dest_rd_atomic is 0", {{"qpn", qp->qp_num}});
      return refuse(qp, NAK_INVALID, packet.psn);
    }
    char* memory = target(qp, packet, IBV_ACCESS_REMOTE_READ);
    if (!memory) return;
    Bytes data(size);
    dma(data.data(), memory, size);
    answer(qp, READ_DATA, packet.psn, std::move(data));
    if (ahead < 0) return;
  } else {
    bool consumes = packet.kind == WRITE_IMM && packet.offset + size == packet.length;
    if (consumes && qp->receives.empty()) {
      count(qp->port, K_missing_receives);
      if (!qp->nak_sent) violation(qp->port, "no receive for an immediate", {{"qpn", qp->qp_num}});
      qp->nak_sent = true;
      return answer(qp, NAK_NOT_READY, packet.psn);
    }
    if (!place(qp, packet)) return;
    if (consumes && strikes(qp->port, K_fail_recvs)) {
      finish_receive(qp, IBV_WC_LOC_QP_OP_ERR);
      return break_qp(qp);
    }
    if (consumes) finish_receive(qp, IBV_WC_SUCCESS, packet.length, packet.imm);
  }
  qp->expected_psn = (qp->expected_psn + 1) & PSN_MASK;
  qp->nak_sent = false, qp->owes_ack = packet.kind != READ;
}

// The requester

void arm(Qp* qp) {
  bool waits = qp->attr.timeout && qp->acked_psn < qp->highest_psn;
  qp->retry_at = waits ? now() + (Nanos(4096) << qp->attr.timeout) : NEVER;
}

// All before `psn` has arrived. Only its data ends a read.
void advance(Qp* qp, uint64_t psn, bool by_data = false) {
  uint64_t before = qp->acked_psn;
  while (!qp->sends.empty() && qp->acked_psn < psn) {
    Work& work = qp->sends.front();
    if (work.wr.opcode == IBV_WR_RDMA_READ && !by_data) break;
    qp->acked_psn = std::min(psn, work.end_psn);
    if (qp->acked_psn < work.end_psn) break;
    if (strikes(qp->port, K_fail_acked)) return fail_send(qp, IBV_WC_RETRY_EXC_ERR);
    finish_send(qp, IBV_WC_SUCCESS);
  }
  if (qp->acked_psn == before) return;
  qp->send_psn = std::max(qp->send_psn, qp->acked_psn);
  qp->retries = qp->not_ready_retries = 0;
  arm(qp);
}

void retry(Qp* qp) {
  if (qp->retries++ >= qp->attr.retry_cnt) return fail_send(qp, IBV_WC_RETRY_EXC_ERR);
  qp->send_psn = qp->acked_psn;
  arm(qp);
}

void take_answer(Qp* qp, Packet& packet) {
  int32_t ahead = distance(qp->acked_psn, packet.psn);
  uint64_t psn = qp->acked_psn + ahead;
  if (qp->state != IBV_QPS_RTS || ahead < 0 || psn >= qp->highest_psn) return;
  advance(qp, psn + (packet.kind == ACK));
  if (packet.kind == ACK || qp->state != IBV_QPS_RTS) return;
  Work& work = qp->sends.front();
  if (packet.kind == READ_DATA) {
    if (psn != qp->acked_psn || work.wr.opcode != IBV_WR_RDMA_READ) return;
    if (!copy_local(qp, work, (psn - work.first_psn) * mtu_of(qp), packet.data, true))
      return fail_send(qp, IBV_WC_LOC_PROT_ERR);
    advance(qp, psn + 1, true);
  } else if (packet.kind == NAK_SEQUENCE) {
    retry(qp);
  } else if (packet.kind == NAK_NOT_READY) {
    if (qp->attr.rnr_retry < 7 && qp->not_ready_retries++ >= qp->attr.rnr_retry)
      return fail_send(qp, IBV_WC_RNR_RETRY_EXC_ERR);
    qp->send_psn = qp->acked_psn, qp->paused_until = now() + MS, qp->retry_at = NEVER;
  } else {
    fail_send(qp, packet.kind == NAK_ACCESS ? IBV_WC_REM_ACCESS_ERR : IBV_WC_REM_INV_REQ_ERR);
  }
}

void request(Qp* qp) {
  for (Work& work : qp->sends) {
    while (qp->send_psn < work.end_psn) {
      if (qp->send_psn >= qp->acked_psn + WINDOW) return;
      Packet packet{};
      packet.kind = work.wr.opcode == IBV_WR_RDMA_READ ? READ : work.wr.opcode == IBV_WR_RDMA_WRITE ? WRITE : WRITE_IMM;
      packet.psn = qp->send_psn & PSN_MASK, packet.imm = work.wr.imm_data;
      packet.address = work.wr.wr.rdma.remote_addr, packet.rkey = work.wr.wr.rdma.rkey;
      packet.length = work.length, packet.offset = (qp->send_psn - work.first_psn) * mtu_of(qp);
      if (packet.kind != READ) packet.data.resize(std::min(mtu_of(qp), work.length - packet.offset));
      if (work.doomed || (packet.kind != READ && !copy_local(qp, work, packet.offset, packet.data, false))) {
        // Completions keep their order: the error waits for those before it.
        if (&work == &qp->sends.front()) fail_send(qp, work.doomed ? IBV_WC_LOC_QP_OP_ERR : IBV_WC_LOC_PROT_ERR);
        return;
      }
      if (qp->send_psn < qp->highest_psn) count(qp->port, K_retransmits);
      qp->highest_psn = std::max(qp->highest_psn, ++qp->send_psn);
      if (qp->retry_at == NEVER) arm(qp);
      transmit(qp, packet);
    }
  }
}

// As in RC's headers, nothing names the queue pair that sent a packet: only its PSN tells a stale one.
void deliver(Packet packet) {
  auto found = self.qps.find({knob(packet.port, K_first_port), packet.qpn});
  if (found == self.qps.end() || knob(packet.port, K_down)) return;
  Qp* qp = found->second;
  if (is_dead(qp->context) || qp->port != packet.port || (qp->state != IBV_QPS_RTR && qp->state != IBV_QPS_RTS)) return;
  uint16_t pkey = knob(qp->port, K_pkey0 + qp->attr.pkey_index);
  if ((pkey ^ packet.pkey) & 0x7fff || !((pkey | packet.pkey) & 0x8000)) return count(qp->port, K_dropped);
  packet.kind <= READ ? respond(qp, packet) : take_answer(qp, packet);
}

// One round of work. Returns when the next is due.
Nanos step() {
  self.posted = false;
  watch_ports();
  Nanos time = now(), next = NEVER;
  while (!self.arriving.empty() && self.arriving.begin()->first <= time) deliver(dequeue());
  for (auto at = self.busy.begin(); at != self.busy.end();) {
    Qp* qp = *at;
    bool dead = own(qp->context)->dead;
    if (!dead) {
      if (qp->place_at == NEVER) place_held(qp, 1);
      else if (qp->place_at <= time) place_held(qp);
      if (qp->owes_ack && qp->unplaced.empty()) qp->owes_ack = false, answer(qp, ACK, qp->expected_psn - 1);
      if (qp->retry_at <= time) retry(qp);
      if (qp->paused_until <= time) request(qp);
      next = std::min({next, qp->place_at, qp->retry_at, qp->paused_until > time ? qp->paused_until : NEVER});
    }
    at = dead || (qp->sends.empty() && qp->unplaced.empty()) ? self.busy.erase(at) : std::next(at);
  }
  send_datagrams();
  return self.arriving.empty() ? next : std::min(next, self.arriving.begin()->first);
}

void* run(void*) {
  std::vector<pollfd> fds;
  for (;;) {
    Nanos wait;
    {
      Lock lock(self.mutex);
      if (self.stopping) return nullptr;
      eventfd_t rung;
      eventfd_read(self.bell, &rung);
      receive_datagrams();
      self.wakes_at = step();
      wait = std::max<Nanos>(self.wakes_at - now(), 0);
      fds = {{self.bell, POLLIN, 0}, {self.socket, POLLIN, 0}};
      for (auto& [id, link] : self.links)
        if (!link.datagrams.empty()) fds.push_back({link.fd, POLLOUT, 0});
    }
    timespec limit{wait / (1000 * MS), wait % (1000 * MS)};
    ppoll(fds.data(), fds.size(), &limit, nullptr);
  }
}

}  // namespace

bool is_dead(ibv_context* verbs) {
  Context* context = own(verbs);
  int device = context->device->first_port;
  if (!context->dead && raised(device, K_fatal) != context->deaths) {
    if (knob(device, K_late_events)) return true;
    context->dead = true;
    tell_port(context, IBV_EVENT_DEVICE_FATAL, 0);
    for (auto& [key, qp] : self.qps)
      if (qp->context == verbs && knob(device, K_fatal_flushes)) break_qp(qp);
  }
  return context->dead;
}

void break_qp(Qp* qp) {
  qp->state = IBV_QPS_ERR;
  qp->unplaced.clear();
  qp->owes_ack = false, qp->retry_at = qp->place_at = NEVER;
  while (!qp->sends.empty()) finish_send(qp, IBV_WC_WR_FLUSH_ERR);
  while (!qp->receives.empty()) finish_receive(qp, IBV_WC_WR_FLUSH_ERR);
}

void release_number(Qp* qp) {
  int device = device_of(qp->context);
  __atomic_store_n(&self.state->ports[device].owners[qp->qp_num - FIRST_QPN], 0, __ATOMIC_SEQ_CST);
  self.qps.erase({device, qp->qp_num});
  self.busy.erase(qp);
}

void wake_nic() {
  if (self.wakes_at) eventfd_write(self.bell, 1);
  self.wakes_at = 0;
}

// A caller that polls does the NIC's work too, so that it need not wait for a core for the thread.
void work() {
  receive_datagrams();
  bool again = step() < self.wakes_at;
  for (auto& [id, link] : self.links) again |= !link.datagrams.empty();
  if (again) wake_nic();
}

void start_nic() {
  self.id = __atomic_add_fetch(&self.state->serial, 1, __ATOMIC_SEQ_CST);
  self.random.seed(self.id);
  self.sockets = open((self.folder + "/sockets").c_str(), O_PATH | O_CLOEXEC);
  self.socket = socket(AF_UNIX, SOCK_DGRAM | SOCK_CLOEXEC | SOCK_NONBLOCK, 0);
  self.bell = eventfd(0, EFD_CLOEXEC | EFD_NONBLOCK);
  self.stopping = false, self.wakes_at = 0;
  sockaddr_un address = address_of(self.id);
  sigset_t all, before;
  sigfillset(&all);
  pthread_sigmask(SIG_SETMASK, &all, &before);
  if (bind(self.socket, reinterpret_cast<sockaddr*>(&address), sizeof address) || chmod(address.sun_path, 0666) ||
      (errno = pthread_create(&self.thread, nullptr, run, nullptr))) {
    perror("the stand-in for libibverbs can't start");
    abort();
  }
  pthread_sigmask(SIG_SETMASK, &before, nullptr);
  pthread_setname_np(self.thread, "rdma-fabric");
}

void stop_nic() {
  {
    Lock lock(self.mutex);
    send_datagrams();
    self.stopping = true;
    eventfd_write(self.bell, 1);
  }
  pthread_join(self.thread, nullptr);
  unlink(address_of(self.id).sun_path);
  for (auto& [id, link] : self.links) close(link.fd);
  for (int fd : {self.socket, self.sockets, self.bell}) close(fd);
  self.links.clear();
  while (!self.arriving.empty()) dequeue();
}

}  // namespace fabric
