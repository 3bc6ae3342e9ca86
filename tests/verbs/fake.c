/* A libibverbs and libmlx5 with two InfiniBand devices, which soft-RoCE can't provide. Variables describe the host.
 * A queue pair accepts only its peer's exact address. Every opened device reports one event. */
#define _GNU_SOURCE
#include <assert.h>
#include <fcntl.h>
#include <infiniband/mlx5dv.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/eventfd.h>
#include <sys/mman.h>
#include <unistd.h>

#define NEW(type, ...) memcpy(malloc(sizeof(type)), &(type){__VA_ARGS__}, sizeof(type))

struct opened {
	struct verbs_context verbs;
	struct ibv_device device;
	void *doorbell;
};

static int host(const char *name, int otherwise)
{
	return getenv(name) ? atoi(getenv(name)) : otherwise;
}

static struct opened *own(struct ibv_context *context)
{
	struct opened *opened = (struct opened *)verbs_get_ctx(context);
	assert(context->device == &opened->device && fcntl(context->cmd_fd, F_GETFD) >= 0);
	return opened;
}

static int index_of(struct ibv_context *context) { return own(context)->device.name[5] - '0'; }
static int lid_of(int index) { return host(index ? "LID1" : "LID0", 300 + index); }

static union ibv_gid gid_of(int index)
{
	int subnet = host("ROUTED", 0) * (index + 1);
	return (union ibv_gid){{0xfe, 0x80, 0, host("PREFIX", 0), 0, 70 * subnet, 0, subnet, host("HOST", 1), index}};
}

static int query_port(struct ibv_context *context, uint8_t port, struct ibv_port_attr *attr, size_t size)
{
	struct ibv_port_attr all = {host("STATE", IBV_PORT_ACTIVE), .active_mtu = host("MTU", IBV_MTU_4096),
				    .gid_tbl_len = 1, .lid = lid_of(index_of(context)), .flags = host("GRH", 0),
				    .link_layer = host("LINK", IBV_LINK_LAYER_INFINIBAND), .port_cap_flags2 = 7};
	memcpy(attr, &all, size < sizeof all ? size : sizeof all);
	return 0;
}

static int post_send(struct ibv_qp *qp, struct ibv_send_wr *work, struct ibv_send_wr **bad)
{
	memcpy((void *)work->wr.rdma.remote_addr, (void *)work->sg_list->addr, work->sg_list->length);
	return 0;
}

static int poll_cq(struct ibv_cq *cq, int room, struct ibv_wc *done)
{
	done->status = IBV_WC_SUCCESS;
	return 1;
}

struct ibv_device **ibv_get_device_list(int *count)
{
	struct ibv_device **list = calloc(3, sizeof *list);
	for (int i = 0; i < host("DEVICES", 2); i++)
		sprintf((list[i] = calloc(1, sizeof **list))->name, "mlx5_%d", i ^ host("REVERSED", 0));
	if (count)
		*count = host("DEVICES", 2);
	return list;
}

struct ibv_context *ibv_open_device(struct ibv_device *device)
{
	if ((errno = host("ERRNO", 0)))
		return NULL;
	struct opened *opened = NEW(struct opened, .device = *device, .verbs.query_port = query_port);
	int fd = open("uverbs0", O_RDWR | O_CREAT | O_CLOEXEC, 0600);
	opened->doorbell = mmap(NULL, 1, PROT_READ, MAP_SHARED, fd, 0);
	opened->verbs.sz = sizeof opened->verbs;
	opened->verbs.context = (struct ibv_context){&opened->device, {.post_send = post_send, .poll_cq = poll_cq}, fd,
						     eventfd(1, EFD_CLOEXEC), .abi_compat = __VERBS_ABI_IS_EXTENDED};
	return &opened->verbs.context;
}

int ibv_close_device(struct ibv_context *context)
{
	struct opened *opened = own(context);
	munmap(opened->doorbell, 1), close(context->cmd_fd), close(context->async_fd);
	memset(opened, 0, sizeof *opened);
	return 0;
}

int ibv_modify_qp(struct ibv_qp *qp, struct ibv_qp_attr *attr, int mask)
{
	if (!(mask & IBV_QP_AV))
		return 0;
	struct ibv_ah_attr *to = &attr->ah_attr;
	union ibv_gid gid = gid_of(attr->dest_qp_num);
	bool roce = host("LINK", 0) == IBV_LINK_LAYER_ETHERNET;
	assert(roce || to->dlid == (gid.raw[5] ?: lid_of(attr->dest_qp_num)));
	assert(to->is_global == (roce || host("ROUTED", 0) || host("GRH", 0)));
	assert(!to->is_global || !memcmp(&to->grh.dgid, &gid, sizeof gid));
	return 0;
}

int ibv_query_device(struct ibv_context *context, struct ibv_device_attr *attr)
{
	*attr = (struct ibv_device_attr){.node_guid = 2 * host("HOST", 1) + index_of(context), .phys_port_cnt = 1};
	return 0;
}

int ibv_query_gid(struct ibv_context *context, uint8_t port, int index, union ibv_gid *gid)
{
	*gid = gid_of(index_of(context));
	return 0;
}

int ibv_get_async_event(struct ibv_context *context, struct ibv_async_event *event)
{
	event->event_type = IBV_EVENT_COMM_EST;
	return eventfd_read(context->async_fd, &(eventfd_t){0});
}

struct ibv_cq *ibv_create_cq(struct ibv_context *context, int size, void *user, struct ibv_comp_channel *c, int v)
{
	return NEW(struct ibv_cq, .context = &own(context)->verbs.context);
}

struct ibv_qp *ibv_create_qp(struct ibv_pd *pd, struct ibv_qp_init_attr *attr)
{
	return NEW(struct ibv_qp, pd->context, .qp_num = index_of(pd->context));
}

struct ibv_pd *ibv_alloc_pd(struct ibv_context *c) { return NEW(struct ibv_pd, .context = &own(c)->verbs.context); }
struct ibv_mr *(ibv_reg_mr)(struct ibv_pd *pd, void *at, size_t size, int how) { return NEW(struct ibv_mr, .pd = pd); }
int(ibv_query_port)(struct ibv_context *context, uint8_t port, struct _compat_ibv_port_attr *attr) { return ENOSYS; }
int mlx5dv_query_device(struct ibv_context *context, struct mlx5dv_context *attr) { return !own(context); }
const char *ibv_get_device_name(struct ibv_device *device) { return device->name; }
void ibv_free_device_list(struct ibv_device **list) { free(list[0]), free(list[1]), free(list); }
void ibv_ack_async_event(struct ibv_async_event *event) {}
int ibv_dealloc_pd(struct ibv_pd *pd) { return !own(pd->context); }
int ibv_destroy_cq(struct ibv_cq *cq) { return !own(cq->context); }
int ibv_destroy_qp(struct ibv_qp *qp) { return 0; }
int ibv_dereg_mr(struct ibv_mr *mr) { return 0; }
int ibv_fork_init(void) { return 0; }
