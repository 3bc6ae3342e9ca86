// The calls of libibverbs. What a real NIC would refuse, or punish later, is logged as a violation.
#include <arpa/inet.h>
#include <poll.h>
#include <sys/eventfd.h>
#include <sys/stat.h>

#include "../fake_gpu/fake_dmabuf.h"
#include "objects.h"

#undef ibv_get_device_list
#undef ibv_query_port
#undef ibv_reg_mr
#undef ibv_reg_mr_iova

namespace fabric {
namespace {

constexpr int MOST_WORK = 32768, MOST_PIECES = 30, MOST_INLINE = 828, MOST_CQE = (1 << 22) - 1, PKEYS = 4;

// Returns `error`, and leaves it in errno.
int log(int port, const std::string& call, int error, const Fields& fields = {}, const std::string& more = "") {
  std::string line = "{\"call\":\"" + call + "\",\"port\":\"" + self.state->ports[port].name +
                     "\",\"pid\":" + std::to_string(getpid()) + ",\"errno\":" + std::to_string(error) + more;
  for (auto& [name, value] : fields) line += ",\"" + std::string(name) + "\":" + std::to_string(value);
  line += "}\n";
  int fd = open((self.folder + "/log").c_str(), O_WRONLY | O_APPEND | O_CLOEXEC);
  if (fd >= 0 && write(fd, line.data(), line.size()) < 0) perror("the fabric's log");
  close(fd);
  return errno = error;
}

int refused(int port, const char* what, const Fields& fields = {}, int error = EINVAL) {
  violation(port, what, fields);
  return errno = error;
}

int injected(ibv_context* context, int which, int error) {
  return is_dead(context) ? EIO : strikes(device_of(context), which) ? error : 0;
}

int port_of(ibv_context* context, int number) {
  return number >= 1 && number <= own(context)->device->ports ? device_of(context) + number - 1 : -1;
}

// A process that has moved keeps its variables, so its network namespace is asked first.
std::string this_host() {
  struct stat status{};
  char name[FABRIC_NAME] = "";
  stat("/proc/thread-self/ns/net", &status);
  if (readlink((self.folder + "/namespaces/" + std::to_string(status.st_ino)).c_str(), name, sizeof name - 1) > 0)
    return name;
  if (const char* host = getenv("RDMA_FABRIC_HOST"); host && *host) return host;
  gethostname(name, sizeof name - 1);
  return name;
}

ibv_mtu mtu_code(int64_t bytes) { return ibv_mtu(__builtin_ctzll(bytes) - 7); }

// The part that all destroying calls share. `destroy` runs under the lock.
template <typename Destroy>
int destroying(ibv_context* context, const char* call, Fields fields, Destroy destroy) {
  int device = device_of(context);
  for (int ms = 0; ms < knob(device, K_slow_destroy_ms); ms += 10) usleep(10'000);
  Lock lock(self.mutex);
  return log(device, call, strikes(device, K_fail_destroy) ? EIO : destroy(device), fields);
}

// Not EFD_SEMAPHORE: the real descriptor is none, and a semaphore is an obstacle to a migration.
void count_down(int fd) {
  eventfd_t count = 0;
  if (eventfd_read(fd, &count) == 0 && count > 1) eventfd_write(fd, count - 1);
}

void forget_events(ibv_context* context, void* object) {
  auto& events = own(context)->events;
  for (auto at = events.begin(); at != events.end();) {
    if (at->element.qp == object) at = events.erase(at), count_down(context->async_fd);
    else ++at;
  }
}

void drop(Qp* qp) {
  int device = device_of(qp->context);
  for (Cq* cq : {static_cast<Cq*>(qp->send_cq), static_cast<Cq*>(qp->recv_cq)}) {
    cq->users--;
    for (auto at = cq->entries.begin(); knob(device, K_purge_cq) && at != cq->entries.end();)
      at = at->qp_serial == qp->serial ? (cq->waiting--, cq->entries.erase(at)) : at + 1;
  }
  static_cast<Pd*>(qp->pd)->users--;
  forget_events(qp->context, static_cast<ibv_qp*>(qp));
  release_number(qp);
  count(device, K_qps, -1);
  delete qp;
}

void drop(Mr* mr) {
  if (mr->mapping) munmap(mr->mapping, mr->mapped);
  static_cast<Pd*>(mr->pd)->users--;
  self.mrs.erase(mr->lkey);
  count(device_of(mr->context), K_mrs, -1);
  delete mr;
}

void drop(Cq* cq) {
  forget_events(cq->context, static_cast<ibv_cq*>(cq));
  self.cqs.erase(cq);
  count(device_of(cq->context), K_cqs, -1);
  delete cq;
}

void drop(Pd* pd) {
  self.pds.erase(pd);
  delete pd;
}

template <typename T> T* object_of(T* object) { return object; }
template <typename Key, typename T> T* object_of(std::pair<const Key, T*> entry) { return entry.second; }

template <typename Objects>
int drop_all(Objects copy, ibv_context* context) {
  int left = 0;
  for (auto& entry : copy)
    if (object_of(entry)->context == context) drop(object_of(entry)), left++;
  return left;
}

// Whether the stand-in for CUDA has made this dma-buf. A dead one has no bytes. Any other file is mapped.
bool is_of_fake_gpu(int fd, fake_dmabuf& range) {
  char name[64] = "";
  const std::string link = "/proc/self/fd/" + std::to_string(fd);
  if (readlink(link.c_str(), name, sizeof name - 1) < 0 || !strstr(name, FAKE_DMABUF_NAME)) return false;
  if (pread(fd, &range, sizeof range, 0) != sizeof range) range = {};
  return true;
}

ibv_mr* add_region(ibv_pd* pd, void* address, size_t length, uint64_t iova, unsigned access, const int* dmabuf,
                   uint64_t offset) {
  Lock lock(self.mutex);
  int device = device_of(pd->context), error = injected(pd->context, K_fail_reg, ENOMEM);
  size_t page = getpagesize(), skipped = (dmabuf ? offset : uintptr_t(address)) % page;
  void* mapping = nullptr;
  struct stat status;
  fake_dmabuf range{};
  const bool on_gpu = dmabuf && is_of_fake_gpu(*dmabuf, range);
  if (error) {
  } else if (dmabuf && knob(device, K_no_dmabuf)) {
    error = EOPNOTSUPP;
  } else if (dmabuf && fstat(*dmabuf, &status)) {
    error = EBADF;
  } else if (access & IBV_ACCESS_REMOTE_WRITE && !(access & IBV_ACCESS_LOCAL_WRITE)) {
    error = refused(device, "remote write without local write");
  } else if (knob(device, K_reg_limit) && int64_t(length) > knob(device, K_reg_limit)) {
    error = ENOMEM;
  } else if (!length) {
    error = EINVAL;
  } else if (!dmabuf) {
    if (msync(static_cast<char*>(address) - skipped, length + skipped, MS_ASYNC)) error = EFAULT;
  } else if (iova % page != skipped ||
             offset + length > (on_gpu ? range.bytes : (status.st_size + page - 1) / page * page)) {
    error = refused(device, "a range that does not fit the dmabuf", {{"offset", offset}, {"length", length}});
  } else if (!(error = injected(pd->context, K_fail_dmabuf, EINVAL)) && !on_gpu) {
    mapping = mmap(nullptr, length + skipped, PROT_READ | PROT_WRITE, MAP_SHARED, *dmabuf, offset - skipped);
    if (mapping == MAP_FAILED) error = EINVAL;
  }
  uint32_t key = __atomic_add_fetch(&self.state->serial, 1, __ATOMIC_SEQ_CST) * 2;
  if (log(device, dmabuf ? "reg_dmabuf_mr" : "reg_mr", error,
          {{"address", iova}, {"length", length}, {"offset", offset}, {"access", access}, {"key", key},
           {"export_flags", range.flags}}))
    return nullptr;
  char* memory = mapping ? static_cast<char*>(mapping) + skipped : static_cast<char*>(address);
  if (on_gpu) memory = reinterpret_cast<char*>(range.address + offset);
  static_cast<Pd*>(pd)->users++;
  count(device, K_mrs);
  return self.mrs[key] =
             new Mr{{pd->context, pd, address, length, key, key, key}, iova, memory, access, mapping, length + skipped};
}

int post_one(Qp* qp, const ibv_send_wr& wr) {
  int port = qp->port < 0 ? device_of(qp->context) : qp->port;
  auto refuse = [&](const char* what, int error = EINVAL) { return refused(port, what, {{"qpn", qp->qp_num}}, error); };
  bool read = wr.opcode == IBV_WR_RDMA_READ;
  if (qp->state != IBV_QPS_RTS && qp->state != IBV_QPS_ERR) return refuse("a send before RTS");
  if (!read && wr.opcode != IBV_WR_RDMA_WRITE && wr.opcode != IBV_WR_RDMA_WRITE_WITH_IMM)
    return refuse("an operation that the stand-in lacks");
  if (read && qp->state == IBV_QPS_RTS && !qp->attr.max_rd_atomic) return refuse("a read, but max_rd_atomic is 0");
  if (uint32_t(wr.num_sge) > qp->attr.cap.max_send_sge) return refuse("too many pieces");
  // A place in the queue is free once its completion, or a later one, has been polled.
  if (qp->posted - qp->freed >= qp->attr.cap.max_send_wr) return refuse("send queue overflow", ENOMEM);
  Work work{wr, {wr.sg_list, wr.sg_list + wr.num_sge}, {}, 0, qp->posted + 1, qp->next_psn, 0, false};
  for (ibv_sge& piece : work.pieces) work.length += piece.length;
  if (wr.send_flags & IBV_SEND_INLINE) {
    if (read || work.length > qp->attr.cap.max_inline_data) return refuse("too much inline data", ENOMEM);
    for (ibv_sge& piece : work.pieces)
      work.inlined.insert(work.inlined.end(), (char*)piece.addr, (char*)piece.addr + piece.length);
  }
  uint32_t mtu = 128u << qp->attr.path_mtu;
  work.end_psn = qp->next_psn += std::max(1u, (work.length + mtu - 1) / mtu);
  work.doomed = qp->state == IBV_QPS_RTS && strikes(port, K_fail_sends);
  qp->posted++;
  qp->sends.push_back(std::move(work));
  count(port, K_posted_sends), count(port, read ? K_reads : wr.opcode == IBV_WR_RDMA_WRITE ? K_writes : K_writes_imm);
  if (qp->state == IBV_QPS_ERR) break_qp(qp);
  self.busy.insert(qp);
  self.posted = true;
  wake_nic();
  return 0;
}

int post_send(ibv_qp* qp, ibv_send_wr* wr, ibv_send_wr** bad) {
  Lock lock(self.mutex);
  for (; wr; wr = wr->next)
    if (int error = is_dead(qp->context) ? EIO : post_one(static_cast<Qp*>(qp), *wr)) return *bad = wr, error;
  return 0;
}

int post_recv(ibv_qp* verbs, ibv_recv_wr* wr, ibv_recv_wr** bad) {
  Lock lock(self.mutex);
  Qp* qp = static_cast<Qp*>(verbs);
  int port = qp->port < 0 ? device_of(qp->context) : qp->port;
  for (; wr; wr = wr->next) {
    int error = is_dead(qp->context)         ? EIO
                : qp->state == IBV_QPS_RESET ? refused(port, "a receive before INIT", {{"qpn", qp->qp_num}})
                : qp->receives.size() >= qp->attr.cap.max_recv_wr
                    ? refused(port, "receive queue overflow", {{"qpn", qp->qp_num}}, ENOMEM)
                    : 0;
    if (error) return *bad = wr, error;
    qp->receives.push_back(wr->wr_id);
    count(port, K_posted_recvs);
    if (qp->state == IBV_QPS_ERR) break_qp(qp);
  }
  return 0;
}

int poll_cq(ibv_cq* verbs, int most, ibv_wc* wc) {
  Cq* cq = static_cast<Cq*>(verbs);
  if (!cq->waiting && !self.posted) return 0;  // without the lock, which a spinning caller would never leave
  Lock lock(self.mutex);
  if (!cq->waiting) work();
  if (cq->overrun) return -EIO;
  int found = 0;
  for (; found < most && !cq->entries.empty(); cq->entries.pop_front(), cq->waiting--) {
    Cq::Entry& entry = cq->entries.front();
    auto qp = self.qps.find({device_of(cq->context), entry.wc.qp_num});
    if (qp != self.qps.end() && qp->second->serial == entry.qp_serial)
      qp->second->freed = std::max(qp->second->freed, entry.sends_freed);
    wc[found++] = entry.wc;
  }
  return found;
}

int query_port(ibv_context* context, uint8_t number, ibv_port_attr* out, size_t size) {
  Lock lock(self.mutex);
  int port = port_of(context, number);
  if (port < 0 || is_dead(context)) return errno = port < 0 ? EINVAL : EIO;
  bool down = knob(port, K_down), roce = knob(port, K_roce);
  ibv_port_attr attr{};
  attr.state = down ? IBV_PORT_DOWN : IBV_PORT_ACTIVE, attr.phys_state = down ? 3 : 5;
  attr.max_mtu = IBV_MTU_4096, attr.active_mtu = mtu_code(knob(port, K_mtu)), attr.max_msg_sz = 1 << 30;
  attr.gid_tbl_len = FABRIC_GIDS, attr.pkey_tbl_len = roce ? 1 : PKEYS, attr.lid = roce ? 0 : knob(port, K_lid);
  attr.active_speed = knob(port, K_speed), attr.active_width = knob(port, K_width);
  attr.link_layer = roce ? IBV_LINK_LAYER_ETHERNET : IBV_LINK_LAYER_INFINIBAND;
  attr.flags = roce || knob(port, K_grh_required) ? IBV_QPF_GRH_REQUIRED : 0;
  memset(out, 0, size);
  memcpy(out, &attr, std::min(size, sizeof attr));
  uint32_t speed = knob(port, K_speed);  // active_speed_ex, which older headers lack
  if (size >= 56) memcpy(reinterpret_cast<char*>(out) + 52, &speed, sizeof speed);
  return 0;
}

// The attributes that each step needs and allows are those of qp_state_table in Linux's core/verbs.c.
int modify(Qp* qp, const ibv_qp_attr& to, int mask) {
  int device = device_of(qp->context), needed = 0, optional = 0;
  ibv_qp_state from = qp->state, state = mask & IBV_QP_STATE ? to.qp_state : from;
  auto refuse = [&](const char* what) {
    return refused(device, what, {{"qpn", qp->qp_num}, {"from", from}, {"to", state}, {"mask", mask}});
  };
  if (from == IBV_QPS_RESET && state == IBV_QPS_INIT) {
    needed = IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS;
  } else if (from == IBV_QPS_INIT && state == IBV_QPS_RTR) {
    needed = IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN | IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER;
    optional = IBV_QP_ACCESS_FLAGS | IBV_QP_PKEY_INDEX;
  } else if (from == IBV_QPS_RTR && state == IBV_QPS_RTS) {
    needed = IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC;
    optional = IBV_QP_CUR_STATE | IBV_QP_ACCESS_FLAGS | IBV_QP_MIN_RNR_TIMER;
  } else if (state != IBV_QPS_RESET && (state != IBV_QPS_ERR || from == IBV_QPS_RESET)) {
    return refuse("illegal state change");
  }
  if ((mask & ~optional & ~IBV_QP_STATE) != needed) return refuse("wrong attributes for a state change");
  int port = mask & IBV_QP_PORT ? port_of(qp->context, to.port_num) : qp->port;
  if (mask & IBV_QP_PORT && port < 0) return refuse("no such port");
  if (mask & IBV_QP_PKEY_INDEX && to.pkey_index >= (knob(port, K_roce) ? 1 : PKEYS)) return EINVAL;
  if (mask & IBV_QP_ACCESS_FLAGS) qp->attr.qp_access_flags = to.qp_access_flags;
  if (mask & IBV_QP_PKEY_INDEX) qp->attr.pkey_index = to.pkey_index;
  if (state == IBV_QPS_INIT) {
    qp->port = port, qp->attr.port_num = to.port_num;
  } else if (state == IBV_QPS_RTR) {
    const ibv_ah_attr& address = to.ah_attr;
    if (address.port_num != qp->attr.port_num) return refuse("the address names another port");
    if ((knob(port, K_roce) || knob(port, K_grh_required)) && !address.is_global) return refuse("an address without a GID");
    if (to.path_mtu < IBV_MTU_256 || to.path_mtu > IBV_MTU_4096) return refuse("no such MTU");
    if (address.is_global) {
      if (address.grh.sgid_index >= FABRIC_GIDS) return EINVAL;
      memcpy(qp->source.raw, self.state->ports[port].gids[address.grh.sgid_index], 16);
      if (!qp->source.global.interface_id) return ENODATA;
    }
    qp->attr.ah_attr = address, qp->attr.path_mtu = to.path_mtu, qp->attr.dest_qp_num = to.dest_qp_num;
    qp->attr.max_dest_rd_atomic = to.max_dest_rd_atomic, qp->spines = raised(port, K_spine);
    qp->expected_psn = qp->attr.rq_psn = to.rq_psn & PSN_MASK, qp->nak_sent = false;
  } else if (state == IBV_QPS_RTS) {
    if (to.timeout > 31 || to.retry_cnt > 7 || to.rnr_retry > 7) return refuse("a timeout or count out of range");
    qp->attr.timeout = to.timeout, qp->attr.retry_cnt = to.retry_cnt, qp->attr.rnr_retry = to.rnr_retry;
    qp->attr.max_rd_atomic = to.max_rd_atomic, qp->retries = qp->not_ready_retries = 0;
    qp->next_psn = qp->send_psn = qp->acked_psn = qp->highest_psn = qp->attr.sq_psn = to.sq_psn & PSN_MASK;
  } else {
    if (state == IBV_QPS_RESET) qp->sends.clear(), qp->receives.clear(), qp->freed = qp->posted;
    break_qp(qp);
  }
  qp->state = state;
  return 0;
}

bool is_about_qp(const ibv_async_event* event) {
  return event->event_type == IBV_EVENT_QP_ACCESS_ERR || event->event_type == IBV_EVENT_QP_REQ_ERR;
}

void unmap_state() {
  munmap(self.state, fabric_size(self.state));
  self.state = nullptr;
}

}  // namespace

void violation(int port, const char* what, const Fields& fields) {
  count(port, K_violations);
  log(port, "violation", 0, fields, ",\"what\":\"" + std::string(what) + "\"");
}

}  // namespace fabric

using namespace fabric;

extern "C" {

ibv_device** ibv_get_device_list(int* found) {
  Lock opening(self.opening);
  fabric_state* state = fabric_map();
  if (!state) return errno = ENOSYS, nullptr;
  if (self.folder != getenv("RDMA_FABRIC")) self.folder = getenv("RDMA_FABRIC"), self.devices.clear();
  std::string host = this_host();
  auto list = static_cast<ibv_device**>(calloc(state->count + 1, sizeof(ibv_device*)));
  int listed = 0, known = 0;
  for (int port = 0; port < state->count; port++) {
    std::string name = state->ports[port].name;
    if (name.rfind(host + "/", 0) || state->ports[port].value[K_first_port] != port) continue;
    int index = known++;
    if (state->ports[port].value[K_unlisted]) continue;
    Device*& device = self.devices[name];
    if (!device) {
      device = new Device{{}, port, 0};
      for (int i = port; i < state->count; i++) device->ports += state->ports[i].value[K_first_port] == port;
      device->node_type = IBV_NODE_CA, device->transport_type = IBV_TRANSPORT_IB;
      snprintf(device->name, sizeof device->name, "%s", name.c_str() + host.size() + 1);
      snprintf(device->dev_name, sizeof device->dev_name, "uverbs%d", index);
      std::string classes = self.folder + "/hosts/" + host + "/sys/class/";
      (classes + "infiniband/" + device->name).copy(device->ibdev_path, sizeof device->ibdev_path - 1);
      (classes + "infiniband_verbs/" + device->dev_name).copy(device->dev_path, sizeof device->dev_path - 1);
    }
    list[listed++] = device;
  }
  munmap(state, fabric_size(state));
  if (found) *found = listed;
  return list;
}

void ibv_free_device_list(ibv_device** list) { free(list); }
const char* ibv_get_device_name(ibv_device* device) { return device->name; }
__be64 ibv_get_device_guid(ibv_device* device) { return htobe64(0xc0de0000 + static_cast<Device*>(device)->first_port); }
int ibv_fork_init() { return 0; }
ibv_fork_status ibv_is_fork_initialized() { return IBV_FORK_UNNEEDED; }

ibv_context* ibv_open_device(ibv_device* verbs) {
  Lock opening(self.opening), lock(self.mutex);
  Device* device = static_cast<Device*>(verbs);
  int first = device->first_port, fd = -1;
  if (!self.state && !(self.state = fabric_map())) return errno = ENODEV, nullptr;
  int64_t deaths = raised(first, K_fatal);
  const char* file = getenv("RDMA_FABRIC_DEVICE_FILE");
  int error = knob(first, K_fatal) || strikes(first, K_fail_open) ? EIO : 0;
  if (std::string(self.state->ports[first].name).rfind(this_host() + "/", 0))
    error = refused(first, "opening a device of another host", {}, ENODEV);
  std::string path = file ? file : self.folder + "/dev/infiniband/" + device->dev_name;
  if (!error && (fd = open(path.c_str(), O_RDWR | O_CLOEXEC)) < 0) error = errno;
  if (log(first, "open_device", error)) {
    if (self.contexts.empty()) unmap_state();
    return errno = error, nullptr;
  }
  if (self.contexts.empty()) start_nic();
  Context* context = new Context{};
  context->device = device, context->deaths = deaths;
  for (int port = first; port < first + device->ports; port++)
    context->seen.push_back({raised(port, K_down), raised(port, K_gid_changes), knob(port, K_down) != 0});
  context->sz = sizeof(verbs_context), context->query_port = query_port;
  ibv_context& out = context->context;
  out.device = device, out.cmd_fd = fd, out.async_fd = eventfd(0, EFD_CLOEXEC);
  out.num_comp_vectors = 1, out.abi_compat = __VERBS_ABI_IS_EXTENDED;
  out.ops.post_send = post_send, out.ops.post_recv = post_recv, out.ops.poll_cq = poll_cq;
  self.contexts.insert(context);
  count(first, K_contexts);
  return &out;
}

int ibv_close_device(ibv_context* context) {
  Lock opening(self.opening);
  {
    Lock lock(self.mutex);
    int device = device_of(context), left = drop_all(self.qps, context);
    left += drop_all(self.mrs, context), left += drop_all(self.cqs, context), left += drop_all(self.pds, context);
    if (left && !is_dead(context) && !raised(device, K_fail_destroy))
      violation(device, "closing a device with objects left", {{"left", left}});
    log(device, "close_device", 0, {{"left", left}});
    count(device, K_contexts, -1);
    close(context->cmd_fd), close(context->async_fd);
    self.contexts.erase(own(context));
    delete own(context);
    if (!self.contexts.empty()) return 0;
  }
  stop_nic();
  unmap_state();
  return 0;
}

int ibv_query_device(ibv_context* context, ibv_device_attr* attr) {
  Lock lock(self.mutex);
  if (is_dead(context)) return errno = EIO;
  *attr = {};
  attr->node_guid = attr->sys_image_guid = ibv_get_device_guid(context->device);
  attr->vendor_id = 0x2c9, attr->max_mr_size = UINT64_MAX, attr->max_pkeys = PKEYS;
  attr->max_qp = knob(device_of(context), K_max_qp), attr->max_cq = attr->max_mr = attr->max_pd = 1 << 24;
  attr->max_qp_wr = MOST_WORK, attr->max_sge = attr->max_sge_rd = MOST_PIECES, attr->max_cqe = MOST_CQE;
  attr->max_qp_rd_atom = attr->max_qp_init_rd_atom = 16, attr->phys_port_cnt = own(context)->device->ports;
  return 0;
}

// The exported call fills only the fields of the first release.
int ibv_query_port(ibv_context* context, uint8_t port, _compat_ibv_port_attr* attr) {
  return query_port(context, port, reinterpret_cast<ibv_port_attr*>(attr), offsetof(ibv_port_attr, port_cap_flags2));
}

int ibv_query_port_speed(ibv_context* context, uint32_t number, uint64_t* speed) {
  int port = port_of(context, number);
  return port >= 0 && (*speed = knob(port, K_port_speed)) ? 0 : EOPNOTSUPP;
}

int ibv_query_gid(ibv_context* context, uint8_t number, int index, ibv_gid* gid) {
  Lock lock(self.mutex);
  int port = port_of(context, number);
  if (port < 0 || index < 0 || index >= FABRIC_GIDS || is_dead(context)) return errno = EINVAL, -1;
  memcpy(gid->raw, self.state->ports[port].gids[index], 16);
  return 0;
}

int ibv_query_pkey(ibv_context* context, uint8_t number, int index, __be16* pkey) {
  int port = port_of(context, number);
  if (port < 0 || index < 0 || index >= PKEYS) return errno = EINVAL, -1;
  *pkey = htobe16(knob(port, K_pkey0 + index));
  return 0;
}

int ibv_get_async_event(ibv_context* context, ibv_async_event* event) {
  for (;;) {
    {
      Lock lock(self.mutex);
      auto& events = own(context)->events;
      if (!events.empty()) {
        count_down(context->async_fd);
        *event = events.front();
        events.pop_front();
        if (is_about_qp(event)) static_cast<Qp*>(event->element.qp)->unacked_events++;
        return 0;
      }
    }
    if (fcntl(context->async_fd, F_GETFL) & O_NONBLOCK) return errno = EAGAIN, -1;
    pollfd readable{context->async_fd, POLLIN, 0};
    poll(&readable, 1, -1);
  }
}

void ibv_ack_async_event(ibv_async_event* event) {
  Lock lock(self.mutex);
  if (is_about_qp(event)) static_cast<Qp*>(event->element.qp)->unacked_events--;
}

const char* ibv_event_type_str(ibv_event_type type) {
  return type == IBV_EVENT_PORT_ERR ? "port error" : type == IBV_EVENT_PORT_ACTIVE ? "port active" : "other event";
}

const char* ibv_wc_status_str(ibv_wc_status status) { return status == IBV_WC_SUCCESS ? "success" : "error"; }

ibv_pd* ibv_alloc_pd(ibv_context* context) {
  Lock lock(self.mutex);
  if (log(device_of(context), "alloc_pd", is_dead(context) ? EIO : 0)) return nullptr;
  return *self.pds.insert(new Pd{{context, 0}}).first;
}

int ibv_dealloc_pd(ibv_pd* verbs) {
  Pd* pd = static_cast<Pd*>(verbs);
  return destroying(pd->context, "dealloc_pd", {}, [&](int device) {
    if (pd->users && !raised(device, K_fail_destroy)) violation(device, "freeing a protection domain that is in use");
    return pd->users ? EBUSY : (drop(pd), 0);
  });
}

ibv_mr* ibv_reg_mr(ibv_pd* pd, void* address, size_t length, int access) {
  return add_region(pd, address, length, uintptr_t(address), access & ~IBV_ACCESS_OPTIONAL_RANGE, nullptr, 0);
}

ibv_mr* ibv_reg_mr_iova2(ibv_pd* pd, void* address, size_t length, uint64_t iova, unsigned access) {
  return add_region(pd, address, length, iova, access, nullptr, 0);
}

ibv_mr* ibv_reg_dmabuf_mr(ibv_pd* pd, uint64_t offset, size_t length, uint64_t iova, int fd, int access) {
  return add_region(pd, reinterpret_cast<void*>(offset), length, iova, access, &fd, offset);
}

int ibv_dereg_mr(ibv_mr* mr) {
  return destroying(mr->context, "dereg_mr", {{"key", mr->lkey}}, [&](int) { return drop(static_cast<Mr*>(mr)), 0; });
}

ibv_cq* ibv_create_cq(ibv_context* context, int size, void* cookie, ibv_comp_channel* channel, int) {
  Lock lock(self.mutex);
  int error = size < 1 || size > MOST_CQE || channel ? EINVAL : injected(context, K_fail_create_cq, ENOMEM);
  if (log(device_of(context), "create_cq", error, {{"cqe", size}})) return nullptr;
  Cq* cq = new Cq{};
  cq->context = context, cq->cq_context = cookie, cq->cqe = size;
  self.cqs.insert(cq);
  count(device_of(context), K_cqs);
  return cq;
}

int ibv_destroy_cq(ibv_cq* verbs) {
  Cq* cq = static_cast<Cq*>(verbs);
  return destroying(cq->context, "destroy_cq", {}, [&](int device) {
    if (cq->users && !raised(device, K_fail_destroy)) violation(device, "destroying a completion queue that is in use");
    return cq->users ? EBUSY : (drop(cq), 0);
  });
}

// It gets the lowest free number, so that numbers are reused at once.
ibv_qp* ibv_create_qp(ibv_pd* pd, ibv_qp_init_attr* init) {
  Lock lock(self.mutex);
  ibv_qp_cap& cap = init->cap;
  int device = device_of(pd->context), error = injected(pd->context, K_fail_create_qp, ENOMEM);
  if (init->qp_type != IBV_QPT_RC || init->srq) error = EOPNOTSUPP;
  else if (!init->send_cq || !init->recv_cq || init->send_cq->context != pd->context || init->recv_cq->context != pd->context)
    error = refused(device, "no completion queue of this device");
  else if (std::max(cap.max_send_wr, cap.max_recv_wr) > MOST_WORK || cap.max_inline_data > MOST_INLINE ||
           std::max(cap.max_send_sge, cap.max_recv_sge) > MOST_PIECES)
    error = EINVAL;
  uint32_t slot = 0;
  for (uint32_t vacant = 0; !error; slot++, vacant = 0) {
    if (slot >= std::min<int64_t>(FABRIC_QPS, knob(device, K_max_qp))) error = ENOMEM;
    else if (__atomic_compare_exchange_n(&self.state->ports[device].owners[slot], &vacant, self.id, false,
                                         __ATOMIC_SEQ_CST, __ATOMIC_SEQ_CST))
      break;
  }
  if (log(device, "create_qp", error,
          {{"qpn", FIRST_QPN + slot}, {"max_send_wr", cap.max_send_wr}, {"max_recv_wr", cap.max_recv_wr},
           {"max_inline_data", cap.max_inline_data}}))
    return nullptr;
  Qp* qp = new Qp{};
  qp->context = pd->context, qp->qp_context = init->qp_context, qp->pd = pd, qp->qp_type = IBV_QPT_RC;
  qp->send_cq = init->send_cq, qp->recv_cq = init->recv_cq, qp->qp_num = FIRST_QPN + slot;
  qp->serial = ++self.serial, qp->attr.cap = cap, qp->signal_all = init->sq_sig_all;
  static_cast<Pd*>(pd)->users++, static_cast<Cq*>(qp->send_cq)->users++, static_cast<Cq*>(qp->recv_cq)->users++;
  count(device, K_qps), count(device, K_qps_made);
  return self.qps[{device, qp->qp_num}] = qp;
}

int ibv_modify_qp(ibv_qp* verbs, ibv_qp_attr* to, int mask) {
  // As RoCE's search for the next hop. It ends early once the knob is cleared.
  for (int ms = 0; to->qp_state == IBV_QPS_RTR && ms < knob(device_of(verbs->context), K_slow_connect_ms); ms += 10)
    usleep(10'000);
  Lock lock(self.mutex);
  Qp* qp = static_cast<Qp*>(verbs);
  int error = injected(qp->context, K_fail_modify_qp, ETIMEDOUT);
  if (!error) error = modify(qp, *to, mask);
  const ibv_qp_attr& attr = qp->attr;
  const ibv_ah_attr& address = attr.ah_attr;
  char gid[INET6_ADDRSTRLEN];
  inet_ntop(AF_INET6, address.grh.dgid.raw, gid, sizeof gid);
  return log(qp->port < 0 ? device_of(qp->context) : qp->port, "modify_qp", error,
             {{"qpn", qp->qp_num}, {"state", to->qp_state}, {"access", attr.qp_access_flags},
              {"pkey_index", attr.pkey_index}, {"mtu", 128 << attr.path_mtu}, {"dest_qpn", attr.dest_qp_num},
              {"dlid", address.dlid}, {"sl", address.sl}, {"is_global", address.is_global},
              {"sgid_index", address.grh.sgid_index}, {"traffic_class", address.grh.traffic_class},
              {"hop_limit", address.grh.hop_limit}, {"flow_label", address.grh.flow_label}, {"rq_psn", attr.rq_psn},
              {"sq_psn", attr.sq_psn}, {"timeout", attr.timeout}, {"retry_cnt", attr.retry_cnt},
              {"rnr_retry", attr.rnr_retry}},
             ",\"dgid\":\"" + std::string(gid) + "\"");
}

int ibv_query_qp(ibv_qp* verbs, ibv_qp_attr* attr, int, ibv_qp_init_attr* init) {
  Lock lock(self.mutex);
  Qp* qp = static_cast<Qp*>(verbs);
  *attr = qp->attr, attr->qp_state = attr->cur_qp_state = qp->state;
  *init = {qp->qp_context, qp->send_cq, qp->recv_cq, nullptr, attr->cap, IBV_QPT_RC, qp->signal_all};
  return is_dead(qp->context) ? EIO : 0;
}

int ibv_destroy_qp(ibv_qp* verbs) {
  Qp* qp = static_cast<Qp*>(verbs);
  return destroying(qp->context, "destroy_qp", {{"qpn", qp->qp_num}}, [&](int device) {
    if (qp->unacked_events) return refused(device, "destroying would wait for an event's acknowledgement", {}, EBUSY);
    return drop(qp), 0;
  });
}

int ibv_query_ece(ibv_qp*, ibv_ece*) { return errno = EOPNOTSUPP; }
int ibv_set_ece(ibv_qp*, ibv_ece*) { return errno = EOPNOTSUPP; }

}  // extern "C"
