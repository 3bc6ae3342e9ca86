// The part of libibverbs.so.1's interface that we use, on 64-bit machines. Declared here and loaded with dlopen, so
// that neither a build nor a job over TCP needs rdma-core. Structures that only the library allocates are cut short.
#pragma once

#include <pthread.h>

#include <array>
#include <cstddef>
#include <cstdint>
#include <string>

namespace cwsnap::verbs {

constexpr int kPortActive = 4;
constexpr uint8_t kLinkInfiniBand = 1, kLinkEthernet = 2, kPortNeedsGrh = 1;
constexpr int kReliableConnection = 2;
constexpr int kForkDisabled = 0;
enum Access : unsigned { kLocalWrite = 1, kRemoteWrite = 2, kRemoteRead = 4, kRelaxedOrdering = 1 << 20 };
enum Opcode : int { kWrite = 0, kWriteWithImmediate = 1, kRead = 4 };
constexpr unsigned kSignaled = 2;
enum QpState : int { kInit = 1, kReadyToReceive = 2, kReadyToSend = 3, kError = 6 };
enum EventType : int { kDeviceFatal = 8, kPortUp = 9, kPortDown = 10 };
enum QpMask : int {
  kState = 1 << 0,
  kAccessFlags = 1 << 3,
  kPkeyIndex = 1 << 4,
  kPort = 1 << 5,
  kAddressVector = 1 << 7,
  kPathMtu = 1 << 8,
  kTimeout = 1 << 9,
  kRetryCount = 1 << 10,
  kRnrRetry = 1 << 11,
  kReceivePsn = 1 << 12,
  kMostReads = 1 << 13,
  kRnrTimer = 1 << 15,
  kSendPsn = 1 << 16,
  kMostPeerReads = 1 << 17,
  kPeerQp = 1 << 20,
};

struct alignas(8) Gid {
  std::array<uint8_t, 16> raw;
};

struct Device {
  void* operations[2];
  int node_type, transport_type;
  char name[64], dev_name[64], dev_path[256], ibdev_path[256];
};

struct DeviceAttr {
  char fw_ver[64];
  uint64_t node_guid, sys_image_guid, max_mr_size, page_size_cap;
  uint32_t vendor_id, vendor_part_id, hw_ver;
  int max_qp, limits[28];
  uint16_t max_pkeys;
  uint8_t local_ca_ack_delay, phys_port_cnt;
};

struct PortAttr {
  int state, max_mtu, active_mtu, gid_tbl_len;
  uint32_t port_cap_flags, max_msg_sz, bad_pkey_cntr, qkey_viol_cntr;
  uint16_t pkey_tbl_len, lid, sm_lid;
  uint8_t lmc, max_vl_num, sm_sl, subnet_timeout, init_type_reply, active_width, active_speed, phys_state;
  uint8_t link_layer, flags;
  uint16_t port_cap_flags2;
  uint32_t active_speed_ex;
};

struct AsyncEvent {
  union {
    void* object;
    int port_num;
  };
  int event_type;
};

struct Completion {
  uint64_t wr_id;
  int status, opcode;
  uint32_t vendor_err, byte_len, imm_data, qp_num, src_qp, wc_flags;
  uint16_t pkey_index, slid;
  uint8_t sl, dlid_path_bits;
};

struct Segment {
  uint64_t addr;
  uint32_t length, lkey;
};

struct SendRequest {
  uint64_t wr_id;
  SendRequest* next;
  Segment* sg_list;
  int num_sge, opcode;
  unsigned send_flags;
  uint32_t imm_data;
  uint64_t remote_addr;
  uint32_t rkey;
  uint64_t other_kinds[9];
};

struct ReceiveRequest {
  uint64_t wr_id;
  ReceiveRequest* next;
  Segment* sg_list;
  int num_sge;
};

struct Pd;
struct Cq;
struct Qp;

struct Context {
  Device* device;
  void* before[11];
  int (*poll_cq)(Cq*, int, Completion*);
  void* between[13];
  int (*post_send)(Qp*, SendRequest*, SendRequest**);
  int (*post_recv)(Qp*, ReceiveRequest*, ReceiveRequest**);
  void* after[5];
  int cmd_fd, async_fd, num_comp_vectors;
  pthread_mutex_t mutex;
  uintptr_t abi_compat;  // all ones if it is part of an ExtendedContext
};

// It grows at its start, and `sz` says how far.
struct ExtendedContext {
  int (*query_port)(Context*, uint8_t, PortAttr*, size_t);
  void* others[38];
  size_t sz;
  Context context;
};

struct Qp {
  void* pointers[6];
  uint32_t handle, qp_num;
};

struct Region {
  Context* context;
  Pd* pd;
  void* addr;
  size_t length;
  uint32_t handle, lkey, rkey;
};

struct QpCapacity {
  uint32_t max_send_wr, max_recv_wr, max_send_sge, max_recv_sge, max_inline_data;
};

struct QpInitAttr {
  void* qp_context;
  Cq *send_cq, *recv_cq;
  void* srq;
  QpCapacity cap;
  int qp_type, sq_sig_all;
};

struct GlobalRoute {
  Gid dgid;
  uint32_t flow_label;
  uint8_t sgid_index, hop_limit, traffic_class;
};

struct AddressVector {
  GlobalRoute grh;
  uint16_t dlid;
  uint8_t sl, src_path_bits, static_rate, is_global, port_num;
};

struct QpAttr {
  int qp_state, cur_qp_state, path_mtu, path_mig_state;
  uint32_t qkey, rq_psn, sq_psn, dest_qp_num, qp_access_flags;
  QpCapacity cap;
  AddressVector ah_attr, alt_ah_attr;
  uint16_t pkey_index, alt_pkey_index;
  uint8_t en_sqd_async_notify, sq_draining, max_rd_atomic, max_dest_rd_atomic, min_rnr_timer, port_num;
  uint8_t timeout, retry_cnt, rnr_retry, alt_port_num, alt_timeout;
  uint32_t rate_limit;
};

static_assert(sizeof(DeviceAttr) == 232 && sizeof(PortAttr) == 56 && sizeof(Completion) == 48);
static_assert(sizeof(SendRequest) == 128 && sizeof(QpInitAttr) == 64 && sizeof(QpAttr) == 144);

struct Library {
  Device** (*get_device_list)(int*);
  void (*free_device_list)(Device**);
  Context* (*open_device)(Device*);
  int (*close_device)(Context*);
  int (*query_device)(Context*, DeviceAttr*);
  int (*query_port)(Context*, uint8_t, PortAttr*);
  int (*query_gid)(Context*, uint8_t, int, Gid*);
  int (*get_async_event)(Context*, AsyncEvent*);
  void (*ack_async_event)(AsyncEvent*);
  Pd* (*alloc_pd)(Context*);
  int (*dealloc_pd)(Pd*);
  Region* (*reg_mr)(Pd*, void*, size_t, int);
  int (*dereg_mr)(Region*);
  Cq* (*create_cq)(Context*, int, void*, void*, int);
  int (*destroy_cq)(Cq*);
  Qp* (*create_qp)(Pd*, QpInitAttr*);
  int (*modify_qp)(Qp*, QpAttr*, int);
  int (*destroy_qp)(Qp*);
  // Null in older releases.
  int (*query_pkey)(Context*, uint8_t, int, uint16_t*);
  Region* (*reg_mr_iova2)(Pd*, void*, size_t, uint64_t, unsigned);
  Region* (*reg_dmabuf_mr)(Pd*, uint64_t, size_t, uint64_t, int, int);
  int (*query_port_speed)(Context*, uint32_t, uint64_t*);
};

// Loads the library at the first call, for good. Throws std::runtime_error with a message for the user.
const Library& library();

// Returns 0 or an error. The library's function of this name leaves out the newer fields, such as XDR's speed.
int query_port(Context* context, uint8_t number, PortAttr& found);

// An errno of the library in words, with the limit of locked memory if that may be the cause.
std::string reason(int error);

}  // namespace cwsnap::verbs
