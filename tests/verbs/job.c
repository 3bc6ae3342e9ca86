/* Uses verbs as NCCL does: loads them by name, keeps its devices open with threads waiting for their events, reads
 * LIDs once and GIDs for each connection.
 *
 *   job LIBCWVERBS STEP...      the steps are in `step`; NAME=VALUE changes the environment
 *   job LIBNCCL STEP...         with libcwnccl.so preloaded, which loads libcwverbs.so */
#define _GNU_SOURCE
#include <dirent.h>
#include <dlfcn.h>
#include <infiniband/mlx5dv.h>
#include <malloc.h>
#include <semaphore.h>
#include <stdio.h>
#include <stdlib.h>
#include <sys/wait.h>
#include <unistd.h>

#define CHECK(x) ((x) ? (void)0 : (printf("FAILED in line %d: %s (%m)\n", __LINE__, #x), exit(1)))
#define IBV(name) ((__typeof__(&ibv_##name))dlvsym(verbs, "ibv_" #name, "IBVERBS_1.1"))
enum { ACCESS = IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE, WORDS = 4096 };

static void *verbs;
static sem_t events;
static int nics, first_fds;
static struct nic {
	struct ibv_context *context;
	struct ibv_port_attr port;
	union ibv_gid *cached; /* with CACHE=static or heap, as NCCL 2.31 and newer */
} nic[2];
static union ibv_gid static_gids[2];

struct end {
	struct nic *nic;
	struct ibv_pd *pd;
	struct ibv_cq *cq;
	struct ibv_qp *qp;
	struct ibv_mr *mr;
	union ibv_gid gid;
	int gid_index, data[WORDS];
};

int ncclGetVersion(int *version)
{
	*version = atoi(getenv("VERSION") ?: "23007");
	return 0;
}

static int count_fds(void)
{
	int count = 0;
	DIR *folder = opendir("/proc/self/fd");
	while (readdir(folder))
		count++;
	closedir(folder);
	return count;
}

static void check_closed(void)
{
	char line[4096];
	CHECK(count_fds() == first_fds);
	FILE *maps = fopen("/proc/self/maps", "r");
	while (fgets(line, sizeof line, maps))
		CHECK(!strstr(line, "/uverbs"));
	fclose(maps);
}

static bool on_roce(const struct nic *n)
{
	return n->port.link_layer == IBV_LINK_LAYER_ETHERNET;
}

static void *wait_for_events(void *of_nic)
{
	struct nic *n = of_nic;
	for (struct ibv_async_event event;; sem_post(&events)) {
		CHECK(IBV(get_async_event)(n->context, &event) == 0);
		if (event.event_type == IBV_EVENT_GID_CHANGE && on_roce(n) && n->cached)
			usleep(20000), CHECK(IBV(query_gid)(n->context, 1, 1, n->cached) == 0);
		IBV(ack_async_event)(&event);
	}
	return NULL;
}

static void open_devices(void)
{
	CHECK(verbs = dlopen(getenv("NCCL_IBVERBS_LIB"), RTLD_NOW));
	CHECK(IBV(fork_init)() == 0);
	struct ibv_device **list = IBV(get_device_list)(&nics);
	CHECK(nics == 1 || nics == 2);
	CHECK(IBV(close_device)(IBV(open_device)(list[0])) == 0); /* as with a device that is not wanted */
	for (struct nic *n = nic; n < nic + nics; n++) {
		pthread_t thread;
		CHECK(n->context = IBV(open_device)(list[n - nic]));
		CHECK(verbs_get_ctx_op(n->context, query_port)->query_port(n->context, 1, &n->port, sizeof n->port) == 0);
		if (getenv("CACHE")) {
			n->cached = strcmp(getenv("CACHE"), "heap") ? &static_gids[n - nic] : malloc(sizeof *n->cached);
			CHECK(IBV(query_gid)(n->context, 1, on_roce(n), n->cached) == 0);
		}
		for (int i = 0; i < 2; i++)
			CHECK(pthread_create(&thread, NULL, wait_for_events, n) == 0);
	}
	IBV(free_device_list)(list);
}

static void create(struct end *end)
{
	struct ibv_context *context = end->nic->context;
	end->gid_index = end->nic->port.link_layer == IBV_LINK_LAYER_ETHERNET;
	CHECK(end->pd = IBV(alloc_pd)(context));
	if (end->nic->cached)
		end->gid = *end->nic->cached;
	else
		CHECK(IBV(query_gid)(context, 1, end->gid_index, &end->gid) == 0);
	CHECK(!strcmp(IBV(get_device_name)(context->device), end->pd->context->device->name));
	CHECK(end->cq = IBV(create_cq)(context, 4, NULL, NULL, 0));
	CHECK(end->mr = IBV(reg_mr)(end->pd, end->data, sizeof end->data, ACCESS));
	struct ibv_qp_init_attr init = {NULL, end->cq, end->cq, .cap = {1, 1, 1, 1, 0}, .qp_type = IBV_QPT_RC};
	CHECK(end->qp = IBV(create_qp)(end->pd, &init));
}

static void move_to(struct end *end, struct ibv_qp_attr *attr, enum ibv_qp_state state, int mask)
{
	attr->qp_state = state;
	CHECK(IBV(modify_qp)(end->qp, attr, IBV_QP_STATE | mask) == 0);
}

static void connect_to(struct end *end, const struct end *peer)
{
	struct ibv_qp_attr attr = {.port_num = 1, .qp_access_flags = ACCESS, .timeout = 18, .retry_cnt = 6};
	attr.path_mtu = end->nic->port.active_mtu;
	attr.dest_qp_num = peer->qp->qp_num;
	attr.ah_attr = (struct ibv_ah_attr){.dlid = peer->nic->port.lid, .port_num = 1};
	bool routed = end->gid.raw[7] != peer->gid.raw[7];
	if (end->gid_index || routed || end->nic->port.flags & IBV_QPF_GRH_REQUIRED) {
		attr.ah_attr.is_global = 1;
		attr.ah_attr.grh = (struct ibv_global_route){peer->gid, .sgid_index = end->gid_index, .hop_limit = 9};
	}
	if (routed)
		attr.ah_attr.dlid = peer->gid.raw[5];
	move_to(end, &attr, IBV_QPS_INIT, IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS);
	move_to(end, &attr, IBV_QPS_RTR, IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN |
					 IBV_QP_MAX_DEST_RD_ATOMIC | IBV_QP_MIN_RNR_TIMER);
	move_to(end, &attr, IBV_QPS_RTS, IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_SQ_PSN |
					 IBV_QP_MAX_QP_RD_ATOMIC);
}

static void destroy(struct end *end)
{
	CHECK(!IBV(destroy_qp)(end->qp) && !IBV(dereg_mr)(end->mr));
	CHECK(!IBV(destroy_cq)(end->cq) && !IBV(dealloc_pd)(end->pd));
}

static void write_to(struct end *from, struct end *to)
{
	static int round;
	round++;
	for (int i = 0; i < WORDS; i++)
		from->data[i] = round * i;
	struct ibv_sge piece = {(uintptr_t)from->data, sizeof from->data, from->mr->lkey};
	struct ibv_send_wr *bad, work = {.sg_list = &piece, 1, IBV_WR_RDMA_WRITE, IBV_SEND_SIGNALED};
	work.wr.rdma.remote_addr = (uintptr_t)to->data;
	work.wr.rdma.rkey = to->mr->rkey;
	CHECK(ibv_post_send(from->qp, &work, &bad) == 0);
	struct ibv_wc done;
	while (ibv_poll_cq(from->cq, 1, &done) == 0)
		usleep(1000);
	CHECK(done.status == IBV_WC_SUCCESS && !memcmp(from->data, to->data, sizeof to->data));
	printf("round %d\n", round);
}

static void step(char *name)
{
	static struct end *a, *b;
	char why[200];
	int status;
	if (name[0] == '!') {
		CHECK(system(name + 1) == 0);
	} else if (strchr(name, '=')) {
		putenv(name);
	} else if (!strcmp(name, "open")) {
		open_devices();
	} else if (!strcmp(name, "connect")) {
		/* Pages of their own: a forked child may lack registered ones. */
		a = pvalloc(sizeof *a), b = pvalloc(sizeof *b);
		a->nic = nic, b->nic = nic + nics - 1;
		create(a), create(b), connect_to(a, b), connect_to(b, a);
	} else if (!strcmp(name, "write")) {
		write_to(a, b);
	} else if (!strcmp(name, "destroy")) {
		destroy(a), destroy(b);
	} else if (!strcmp(name, "down") || !strcmp(name, "up")) {
		int (*call)(char *, size_t) = dlsym(verbs, name[0] == 'd' ? "cw_verbs_down" : "cw_verbs_up");
		if (call(why, sizeof why))
			printf("%s: %s\n", name, why);
	} else if (!strcmp(name, "closed")) {
		check_closed();
	} else if (!strcmp(name, "fork")) {
		if (fork() == 0)
			check_closed(), _exit(0);
		CHECK(wait(&status) > 0 && status == 0);
	} else if (!strcmp(name, "event")) {
		CHECK(sem_wait(&events) == 0);
	} else if (!strcmp(name, "mlx5")) {
		void *mlx5 = dlopen("libmlx5.so", RTLD_NOW) ?: dlopen("libmlx5.so.1", RTLD_NOW);
		__typeof__(&mlx5dv_query_device) query = dlvsym(mlx5, "mlx5dv_query_device", "MLX5_1.0");
		printf("mlx5 %d\n", query(nic->context, &(struct mlx5dv_context){0}));
	} else if (!strcmp(name, "features")) {
		CHECK(!dlvsym(verbs, "ibv_query_port_speed", "IBVERBS_1.16") && !dlerror());
		CHECK(!dlvsym(verbs, "ibv_reg_dmabuf_mr", "IBVERBS_1.12"));
		CHECK(nic->port.port_cap_flags2 == 7); /* only the extended query tells it */
	} else {
		CHECK(!strcmp(name, "pause") && fclose(fopen("paused", "w")) == 0);
		while (access("paused", F_OK) == 0)
			usleep(50000);
	}
}

/* Returns whether libcwverbs.so is in use afterwards. */
static int init_communicator(void)
{
	struct id { char bytes[128]; } id;
	int (*get_id)(struct id *) = dlsym(RTLD_DEFAULT, "ncclGetUniqueId");
	int (*init)(void **, int, struct id, int) = dlsym(RTLD_DEFAULT, "ncclCommInitRank");
	CHECK(get_id(&id) == 0 && init(&(void *){NULL}, 1, id, 0) == 0);
	return getenv("NCCL_IBVERBS_LIB") != NULL;
}

int main(int argc, char **argv)
{
	setlinebuf(stdout);
	sem_init(&events, 0, 0);
	first_fds = count_fds();
	void *library = dlopen(argv[1], RTLD_NOW | (strstr(argv[1], "libnccl") ? RTLD_GLOBAL : 0));
	int (*choose)(void *) = dlsym(library, "cw_verbs_choose");
	int chosen = choose ? choose(dlopen(getenv("NEWER_NCCL"), RTLD_NOW)) : init_communicator();
	printf("%s %s\n", atoi(getenv("NCCL_IB_DISABLE") ?: "0") ? "off" : "on", chosen ? "with us" : "without us");
	for (int i = 2; i < argc; i++)
		step(argv[i]);
}
