/* A libibverbs that does next to nothing, so that what is left is its caller's cost: one InfiniBand device whose
 * queue pairs reach each other within one process. A work request is complete when it has been posted. Only writes
 * below 4 KiB are copied: a transport's own messages, but not the payload.
 *
 * Posting and polling take no lock. So a completion queue has two rings: one for the requests of its own queue
 * pairs, and one for what their peers write. Objects are never freed. */
#define _GNU_SOURCE
#include <errno.h>
#include <infiniband/verbs.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <unistd.h>

#include "null_verbs.h"

#undef ibv_query_port
#undef ibv_reg_mr

#define NEW(type, ...) memcpy(malloc(sizeof(type)), &(type){__VA_ARGS__}, sizeof(type))
#define LOAD(x) __atomic_load_n(&(x), __ATOMIC_ACQUIRE)
#define STORE(x, value) __atomic_store_n(&(x), value, __ATOMIC_RELEASE)

enum { COPIED_BELOW = 4096, COMPLETIONS = 128, RECEIVES = 4096, PAIRS = 4096 };

struct ring {
	unsigned put, taken;
	struct ibv_wc entries[COMPLETIONS];
};

struct queue {
	struct ibv_cq cq;
	struct ring own, arrived;
};

struct pair {
	struct ibv_qp qp;
	struct pair *peer;
	unsigned posted, used;
	uint64_t receives[RECEIVES];
};

struct null_counts null_counts;
static struct pair *pairs[PAIRS];
static unsigned pair_count;
static struct ibv_device device = {.node_type = IBV_NODE_CA, .name = "null_0", .dev_name = "uverbs0"};

/* Field by field, here and in take(): a wide copy of what was just stored would stall the processor. */
static inline void complete(struct ring *ring, uint64_t id, int opcode, uint32_t length, uint32_t immediate,
			    uint32_t pair)
{
	volatile struct ibv_wc *to = &ring->entries[ring->put % COMPLETIONS];
	if (ring->put - LOAD(ring->taken) == COMPLETIONS)
		abort();
	to->wr_id = id, to->opcode = opcode, to->byte_len = length, to->imm_data = immediate, to->qp_num = pair;
	STORE(ring->put, ring->put + 1);
}

static int post_send(struct ibv_qp *qp, struct ibv_send_wr *wr, struct ibv_send_wr **bad)
{
	struct pair *peer = ((struct pair *)qp)->peer;
	for (null_counts.posts++; wr; wr = wr->next) {
		uint32_t length = wr->num_sge ? wr->sg_list->length : 0;
		int reads = wr->opcode == IBV_WR_RDMA_READ;
		null_counts.sends++;
		if (!reads && length && length < COPIED_BELOW)
			memcpy((void *)wr->wr.rdma.remote_addr, (void *)wr->sg_list->addr, length);
		if (wr->opcode == IBV_WR_RDMA_WRITE_WITH_IMM) {
			if (peer->used == LOAD(peer->posted))
				abort();
			complete(&((struct queue *)peer->qp.recv_cq)->arrived, peer->receives[peer->used++ % RECEIVES],
				 IBV_WC_RECV_RDMA_WITH_IMM, length, wr->imm_data, peer->qp.qp_num);
		}
		if (wr->send_flags & IBV_SEND_SIGNALED)
			complete(&((struct queue *)qp->send_cq)->own, wr->wr_id,
				 reads ? IBV_WC_RDMA_READ : IBV_WC_RDMA_WRITE, 0, 0, qp->qp_num);
	}
	return 0;
}

static int post_recv(struct ibv_qp *qp, struct ibv_recv_wr *wr, struct ibv_recv_wr **bad)
{
	struct pair *pair = (struct pair *)qp;
	for (; wr; wr = wr->next) {
		null_counts.receives++;
		pair->receives[pair->posted % RECEIVES] = wr->wr_id;
		STORE(pair->posted, pair->posted + 1);
	}
	return 0;
}

static inline int take(struct ring *ring, int found, int most, struct ibv_wc *to)
{
	for (; found < most && ring->taken != LOAD(ring->put); STORE(ring->taken, ring->taken + 1)) {
		volatile struct ibv_wc *from = &ring->entries[ring->taken % COMPLETIONS], *one = &to[found++];
		one->wr_id = from->wr_id, one->status = IBV_WC_SUCCESS, one->opcode = from->opcode;
		one->byte_len = from->byte_len, one->imm_data = from->imm_data, one->qp_num = from->qp_num;
	}
	return found;
}

static int poll_cq(struct ibv_cq *cq, int most, struct ibv_wc *to)
{
	struct queue *queue = (struct queue *)cq;
	null_counts.polls++;
	return take(&queue->arrived, take(&queue->own, 0, most, to), most, to);
}

struct ibv_device **ibv_get_device_list(int *count)
{
	static struct ibv_device *list[] = {&device, NULL};
	strncpy(device.ibdev_path, getenv("NULL_VERBS_SYSFS") ?: "", sizeof device.ibdev_path - 1);
	if (count)
		*count = 1;
	return list;
}

struct ibv_context *ibv_open_device(struct ibv_device *which)
{
	return NEW(struct ibv_context, .device = which, .async_fd = eventfd(0, EFD_CLOEXEC),
		   .ops = {.post_send = post_send, .post_recv = post_recv, .poll_cq = poll_cq});
}

/* There are no events: it blocks, unless its caller has told the descriptor not to. */
int ibv_get_async_event(struct ibv_context *context, struct ibv_async_event *event)
{
	eventfd_t never;
	return eventfd_read(context->async_fd, &never);
}

int ibv_query_device(struct ibv_context *context, struct ibv_device_attr *to)
{
	*to = (struct ibv_device_attr){.node_guid = 1, .sys_image_guid = 1, .max_qp = PAIRS, .max_qp_wr = 1 << 15,
				       .max_sge = 1, .max_cqe = 1 << 20, .max_qp_rd_atom = 16, .phys_port_cnt = 1};
	return 0;
}

int ibv_query_port(struct ibv_context *context, uint8_t port, struct _compat_ibv_port_attr *to)
{
	struct ibv_port_attr all = {.state = IBV_PORT_ACTIVE, .max_mtu = IBV_MTU_4096, .active_mtu = IBV_MTU_4096,
				    .gid_tbl_len = 1, .max_msg_sz = 1 << 30, .pkey_tbl_len = 1, .lid = 1,
				    .active_width = 2, .active_speed = 128, .link_layer = IBV_LINK_LAYER_INFINIBAND};
	memcpy(to, &all, offsetof(struct ibv_port_attr, port_cap_flags2));
	return 0;
}

int ibv_query_gid(struct ibv_context *context, uint8_t port, int index, union ibv_gid *to)
{
	*to = (union ibv_gid){.raw = {0xfe, 0x80, [15] = 1}};
	return 0;
}

struct ibv_mr *ibv_reg_mr(struct ibv_pd *pd, void *at, size_t length, int access)
{
	return NEW(struct ibv_mr, .context = pd->context, .pd = pd, .addr = at, .length = length, .lkey = 1, .rkey = 1);
}

struct ibv_mr *ibv_reg_mr_iova2(struct ibv_pd *pd, void *at, size_t length, uint64_t iova, unsigned access)
{
	return ibv_reg_mr(pd, at, length, access);
}

/* EBADF tells a transport that GPU memory can be registered, so that it flushes. */
struct ibv_mr *ibv_reg_dmabuf_mr(struct ibv_pd *pd, uint64_t offset, size_t length, uint64_t iova, int fd, int access)
{
	errno = EBADF;
	return fd < 0 ? NULL : ibv_reg_mr(pd, (void *)iova, length, access);
}

struct ibv_cq *ibv_create_cq(struct ibv_context *context, int size, void *user, struct ibv_comp_channel *channel,
			     int vector)
{
	return NEW(struct queue, .cq = {.context = context, .cq_context = user, .cqe = size});
}

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *with)
{
	unsigned number = __atomic_add_fetch(&pair_count, 1, __ATOMIC_RELAXED);
	if (number >= PAIRS)
		abort();
	pairs[number] = NEW(struct pair, .qp = {.context = pd->context, .qp_context = with->qp_context, .pd = pd,
						.send_cq = with->send_cq, .recv_cq = with->recv_cq, .qp_num = number,
						.qp_type = with->qp_type});
	return &pairs[number]->qp;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *to, int mask)
{
	if (mask & IBV_QP_DEST_QPN)
		((struct pair *)qp)->peer = pairs[to->dest_qp_num];
	if (mask & IBV_QP_STATE)
		qp->state = to->qp_state;
	return 0;
}

struct ibv_pd *ibv_alloc_pd(struct ibv_context *context) { return NEW(struct ibv_pd, .context = context); }
const char *ibv_get_device_name(struct ibv_device *which) { return which->name; }
const char *ibv_event_type_str(enum ibv_event_type type) { return "event"; }
enum ibv_fork_status ibv_is_fork_initialized(void) { return IBV_FORK_UNNEEDED; }
int ibv_query_qp(struct ibv_qp *qp, struct ibv_qp_attr *to, int mask, struct ibv_qp_init_attr *with) { return ENOSYS; }
int ibv_close_device(struct ibv_context *context) { return close(context->async_fd); }
void ibv_free_device_list(struct ibv_device **list) {}
void ibv_ack_async_event(struct ibv_async_event *event) {}
int ibv_fork_init(void) { return 0; }
int ibv_dealloc_pd(struct ibv_pd *pd) { return 0; }
int ibv_dereg_mr(struct ibv_mr *mr) { return 0; }
int ibv_destroy_cq(struct ibv_cq *cq) { return 0; }
int ibv_destroy_qp(struct ibv_qp *qp) { return 0; }
