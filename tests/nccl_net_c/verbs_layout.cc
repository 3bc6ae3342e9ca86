// Compiles only if the plugin's own declarations agree with rdma-core's header.
#include <infiniband/verbs.h>

#include "../../native/nccl_net/rdma/verbs.h"

using namespace cwsnap::verbs;

#define AS(ours, field, theirs, their_field)                              \
  static_assert(offsetof(ours, field) == offsetof(theirs, their_field) && \
                sizeof(ours{}.field) == sizeof(theirs{}.their_field))
#define FIELD(field) AS(OURS, field, THEIRS, field)
#define SIZE static_assert(sizeof(OURS) == sizeof(THEIRS))
#define SAME(ours, theirs) static_assert(long{ours} == long{theirs})

namespace of_ibv_device {
using OURS = Device;
using THEIRS = ibv_device;
SIZE; FIELD(name); FIELD(dev_name); FIELD(dev_path); FIELD(ibdev_path);
}

namespace of_ibv_device_attr {
using OURS = DeviceAttr;
using THEIRS = ibv_device_attr;
SIZE; FIELD(sys_image_guid); FIELD(max_qp); FIELD(phys_port_cnt);
}

namespace of_ibv_port_attr {
using OURS = PortAttr;
using THEIRS = ibv_port_attr;
FIELD(state); FIELD(active_mtu); FIELD(gid_tbl_len); FIELD(pkey_tbl_len); FIELD(lid); FIELD(active_width);
FIELD(active_speed); FIELD(link_layer); FIELD(flags); FIELD(port_cap_flags2);
}

namespace of_ibv_async_event {
using OURS = AsyncEvent;
using THEIRS = ibv_async_event;
SIZE; FIELD(event_type);
}

namespace of_ibv_wc {
using OURS = Completion;
using THEIRS = ibv_wc;
SIZE; FIELD(wr_id); FIELD(status); FIELD(opcode); FIELD(vendor_err); FIELD(byte_len); FIELD(imm_data);
FIELD(qp_num);
}

namespace of_ibv_sge {
using OURS = Segment;
using THEIRS = ibv_sge;
SIZE; FIELD(addr); FIELD(length); FIELD(lkey);
}

namespace of_ibv_send_wr {
using OURS = SendRequest;
using THEIRS = ibv_send_wr;
SIZE; FIELD(wr_id); FIELD(next); FIELD(sg_list); FIELD(num_sge); FIELD(opcode); FIELD(send_flags);
FIELD(imm_data);
}

namespace of_ibv_recv_wr {
using OURS = ReceiveRequest;
using THEIRS = ibv_recv_wr;
SIZE; FIELD(wr_id); FIELD(next); FIELD(sg_list); FIELD(num_sge);
}

namespace of_ibv_context {
using OURS = Context;
using THEIRS = ibv_context;
SIZE; FIELD(device); FIELD(cmd_fd); FIELD(async_fd); FIELD(abi_compat);
}

namespace of_ibv_qp {
using OURS = Qp;
using THEIRS = ibv_qp;
FIELD(qp_num);
}

namespace of_ibv_mr {
using OURS = Region;
using THEIRS = ibv_mr;
SIZE; FIELD(lkey); FIELD(rkey);
}

namespace of_ibv_qp_cap {
using OURS = QpCapacity;
using THEIRS = ibv_qp_cap;
SIZE; FIELD(max_send_wr); FIELD(max_recv_wr); FIELD(max_send_sge); FIELD(max_recv_sge);
FIELD(max_inline_data);
}

namespace of_ibv_qp_init_attr {
using OURS = QpInitAttr;
using THEIRS = ibv_qp_init_attr;
SIZE; FIELD(qp_context); FIELD(send_cq); FIELD(recv_cq); FIELD(srq); FIELD(cap); FIELD(qp_type);
FIELD(sq_sig_all);
}

namespace of_ibv_global_route {
using OURS = GlobalRoute;
using THEIRS = ibv_global_route;
SIZE; FIELD(dgid); FIELD(flow_label); FIELD(sgid_index); FIELD(hop_limit); FIELD(traffic_class);
}

namespace of_ibv_ah_attr {
using OURS = AddressVector;
using THEIRS = ibv_ah_attr;
SIZE; FIELD(grh); FIELD(dlid); FIELD(sl); FIELD(is_global); FIELD(port_num);
}

namespace of_ibv_qp_attr {
using OURS = QpAttr;
using THEIRS = ibv_qp_attr;
SIZE; FIELD(qp_state); FIELD(path_mtu); FIELD(rq_psn); FIELD(sq_psn); FIELD(dest_qp_num);
FIELD(qp_access_flags); FIELD(ah_attr); FIELD(pkey_index); FIELD(max_rd_atomic); FIELD(max_dest_rd_atomic);
FIELD(min_rnr_timer); FIELD(port_num); FIELD(timeout); FIELD(retry_cnt); FIELD(rnr_retry);
}

AS(AsyncEvent, port_num, ibv_async_event, element.port_num);
AS(SendRequest, remote_addr, ibv_send_wr, wr.rdma.remote_addr);
AS(SendRequest, rkey, ibv_send_wr, wr.rdma.rkey);
AS(Context, poll_cq, ibv_context, ops.poll_cq);
AS(Context, post_send, ibv_context, ops.post_send);
AS(Context, post_recv, ibv_context, ops.post_recv);
// Newer headers have more at the start of the one, and at the end of the other.
static_assert(offsetof(ExtendedContext, context) ==
              offsetof(verbs_context, context) - offsetof(verbs_context, query_port));
static_assert(offsetof(ExtendedContext, sz) == offsetof(verbs_context, sz) - offsetof(verbs_context, query_port));
template <typename Theirs>
constexpr auto speed_offset(int) -> decltype(size_t{Theirs{}.active_speed_ex}) {
  return offsetof(Theirs, active_speed_ex);
}
template <typename Theirs>
constexpr size_t speed_offset(long) {
  return sizeof(Theirs);
}
static_assert(offsetof(PortAttr, active_speed_ex) == speed_offset<ibv_port_attr>(0));

SAME(kPortActive, IBV_PORT_ACTIVE); SAME(kLinkInfiniBand, IBV_LINK_LAYER_INFINIBAND);
SAME(kLinkEthernet, IBV_LINK_LAYER_ETHERNET); SAME(kPortNeedsGrh, IBV_QPF_GRH_REQUIRED);
SAME(kReliableConnection, IBV_QPT_RC); SAME(kForkDisabled, IBV_FORK_DISABLED);
SAME(kLocalWrite, IBV_ACCESS_LOCAL_WRITE); SAME(kRemoteWrite, IBV_ACCESS_REMOTE_WRITE);
SAME(kRemoteRead, IBV_ACCESS_REMOTE_READ); SAME(kRelaxedOrdering, IBV_ACCESS_RELAXED_ORDERING);
SAME(kWrite, IBV_WR_RDMA_WRITE); SAME(kWriteWithImmediate, IBV_WR_RDMA_WRITE_WITH_IMM);
SAME(kRead, IBV_WR_RDMA_READ); SAME(kSignaled, IBV_SEND_SIGNALED); SAME(kInit, IBV_QPS_INIT);
SAME(kReadyToReceive, IBV_QPS_RTR); SAME(kReadyToSend, IBV_QPS_RTS); SAME(kError, IBV_QPS_ERR);
SAME(kDeviceFatal, IBV_EVENT_DEVICE_FATAL); SAME(kPortUp, IBV_EVENT_PORT_ACTIVE);
SAME(kPortDown, IBV_EVENT_PORT_ERR); SAME(kState, IBV_QP_STATE); SAME(kAccessFlags, IBV_QP_ACCESS_FLAGS);
SAME(kPkeyIndex, IBV_QP_PKEY_INDEX); SAME(kPort, IBV_QP_PORT); SAME(kAddressVector, IBV_QP_AV);
SAME(kPathMtu, IBV_QP_PATH_MTU); SAME(kTimeout, IBV_QP_TIMEOUT); SAME(kRetryCount, IBV_QP_RETRY_CNT);
SAME(kRnrRetry, IBV_QP_RNR_RETRY); SAME(kReceivePsn, IBV_QP_RQ_PSN);
SAME(kMostReads, IBV_QP_MAX_QP_RD_ATOMIC); SAME(kRnrTimer, IBV_QP_MIN_RNR_TIMER);
SAME(kSendPsn, IBV_QP_SQ_PSN); SAME(kMostPeerReads, IBV_QP_MAX_DEST_RD_ATOMIC);
SAME(kPeerQp, IBV_QP_DEST_QPN);
