// Drives the stand-in from host a to host b through plain verbs. Usage: checks NAME; the status is 0 if it holds.
#include <infiniband/verbs.h>
#include <poll.h>
#include <sys/wait.h>

#include <cassert>
#include <filesystem>
#include <fstream>
#include <map>
#include <string>

#include "fabric.h"

constexpr size_t SIZE = 2 << 20;
constexpr int ACCESS = IBV_ACCESS_LOCAL_WRITE | IBV_ACCESS_REMOTE_WRITE | IBV_ACCESS_REMOTE_READ;

struct Address {
  ibv_gid gid;
  uint32_t lid, qpn, key;
  uint64_t memory;
};

struct End {
  ibv_context* context;
  ibv_pd* pd;
  ibv_cq* cq;
  ibv_mr* mr;
  ibv_qp* qp;
  char* memory = static_cast<char*>(calloc(SIZE, 1));
  Address address{}, peer{};
  bool roce;

  explicit End(const char* host, int device = 0) {
    setenv("RDMA_FABRIC_HOST", host, 1);
    ibv_device** list = ibv_get_device_list(nullptr);
    context = ibv_open_device(list[device]);
    ibv_free_device_list(list);
    pd = ibv_alloc_pd(context), cq = ibv_create_cq(context, 8, nullptr, nullptr, 0);
    mr = ibv_reg_mr(pd, memory, SIZE, ACCESS);
    ibv_qp_init_attr init{nullptr, cq, cq, nullptr, {4, 4, 1, 1, 0}, IBV_QPT_RC, 0};
    qp = ibv_create_qp(pd, &init);
    ibv_port_attr port;
    ibv_query_port(context, 1, &port);
    roce = port.link_layer == IBV_LINK_LAYER_ETHERNET;
    address = {{}, port.lid, qp->qp_num, mr->rkey, uintptr_t(memory)};
    ibv_query_gid(context, 1, 3, &address.gid);
  }

  ~End() {
    assert(!ibv_destroy_qp(qp) && !ibv_dereg_mr(mr) && !ibv_destroy_cq(cq) && !ibv_dealloc_pd(pd));
    ibv_close_device(context);
  }

  void connect(Address to, uint8_t timeout = 12) {
    peer = to;
    ibv_qp_attr attr{};
    attr.port_num = attr.ah_attr.port_num = 1, attr.qp_access_flags = ACCESS, attr.path_mtu = IBV_MTU_4096;
    attr.dest_qp_num = to.qpn, attr.ah_attr.dlid = to.lid, attr.ah_attr.is_global = roce;
    attr.ah_attr.grh.dgid = to.gid, attr.ah_attr.grh.sgid_index = 3, attr.sq_psn = attr.rq_psn = 0xfffff0;
    attr.timeout = timeout, attr.retry_cnt = attr.rnr_retry = 7, attr.max_rd_atomic = attr.max_dest_rd_atomic = 1;
    for (auto [state, mask] : std::map<ibv_qp_state, int>{
             {IBV_QPS_INIT, IBV_QP_PKEY_INDEX | IBV_QP_PORT | IBV_QP_ACCESS_FLAGS},
             {IBV_QPS_RTR, IBV_QP_AV | IBV_QP_PATH_MTU | IBV_QP_DEST_QPN | IBV_QP_RQ_PSN | IBV_QP_MAX_DEST_RD_ATOMIC |
                               IBV_QP_MIN_RNR_TIMER},
             {IBV_QPS_RTS, IBV_QP_TIMEOUT | IBV_QP_RETRY_CNT | IBV_QP_RNR_RETRY | IBV_QP_SQ_PSN | IBV_QP_MAX_QP_RD_ATOMIC}}) {
      attr.qp_state = state;
      assert(!ibv_modify_qp(qp, &attr, mask | IBV_QP_STATE));
    }
  }

  int post(uint32_t size, ibv_wr_opcode opcode = IBV_WR_RDMA_WRITE) {
    ibv_sge piece{uintptr_t(memory), size, mr->lkey};
    ibv_send_wr wr{}, *bad;
    wr.sg_list = &piece, wr.num_sge = 1, wr.opcode = opcode, wr.send_flags = IBV_SEND_SIGNALED, wr.imm_data = 41;
    wr.wr.rdma = {peer.memory, peer.key};
    return ibv_post_send(qp, &wr, &bad);
  }

  void expect() {
    ibv_recv_wr wr{}, *bad;
    assert(!ibv_post_recv(qp, &wr, &bad));
  }

  ibv_wc wait() {
    ibv_wc wc;
    while (!ibv_poll_cq(cq, 1, &wc)) usleep(100);
    return wc;
  }

  ibv_wc_status write(uint32_t size = 8) { return assert(!post(size)), wait().status; }

  ibv_event_type event() {
    ibv_async_event event;
    assert(!ibv_get_async_event(context, &event));
    ibv_ack_async_event(&event);
    return event.event_type;
  }
};

struct Pair {
  End a{"a"}, b;
  explicit Pair(int rail = 0, int timeout = 12) : b("b", rail) { a.connect(b.address, timeout), b.connect(a.address, timeout); }
};

template <typename Condition>
void until(Condition holds) {
  while (!holds()) usleep(200);
}

size_t entries(const char* folder) { return std::distance(std::filesystem::directory_iterator(folder), {}); }

void between_processes() {
  int ends[2];
  socketpair(AF_UNIX, SOCK_SEQPACKET, 0, ends);
  size_t descriptors = entries("/proc/self/fd");
  bool sender = fork();
  {
    End end(sender ? "a" : "b");
    Address peer;
    auto meet = [&] { assert(write(ends[sender], &end.address, sizeof peer) > 0 && read(ends[sender], &peer, sizeof peer) > 0); };
    meet(), end.connect(peer, 16), end.expect(), meet();
    if (sender) {
      for (size_t i = 0; i < SIZE; i++) end.memory[i] = i % 251;
      assert(!end.post(SIZE - 3, IBV_WR_RDMA_WRITE_WITH_IMM) && !end.wait().status);
    } else {
      ibv_wc wc = end.wait();
      assert(!wc.status && wc.byte_len == SIZE - 3 && wc.imm_data == 41);
      for (size_t i = 0; i < SIZE; i++) assert(end.memory[i] == char(i < SIZE - 3 ? i % 251 : 0));
    }
    meet();
  }
  until([] { return entries("/proc/self/task") == 1; });
  assert(entries("/proc/self/fd") == descriptors);
  std::ifstream maps("/proc/self/maps");
  for (std::string line; getline(maps, line);) assert(line.find("/state") == line.npos);
  int status = 0;
  if (sender) wait(&status);
  assert(!status);
}

const std::map<std::string, void (*)()> CHECKS = {
    {"between_processes", between_processes},
    {"under_loss", [] { fabric_set("b/*", "rx_loss", 1), fabric_set("a/*", "tx_duplicates", 20), between_processes(); }},
    {"retransmission_reads_again", [] {
       Pair p(0, 16);
       fabric_set("a/*", "tx_loss", 100);
       p.a.post(8);
       until([] { return fabric_get("a/*", "dropped"); });
       p.a.memory[0] = 7, fabric_mend("*");
       assert(!p.a.wait().status && p.b.memory[0] == 7);
     }},
    {"lost_acknowledgements", [] {
       Pair p(0, 8);
       fabric_set("b/*", "tx_ack_loss", 100), p.a.memory[0] = 7;
       assert(p.a.write() == IBV_WC_RETRY_EXC_ERR && p.b.memory[0] == 7 && p.a.write() == IBV_WC_WR_FLUSH_ERR);
     }},
    {"late_packets_land", [] {
       End b("b");
       {
         End a("a");
         a.connect(b.address), b.connect(a.address);
         fabric_set("a/*", "tx_delay_ms", 50), a.memory[0] = 7, a.post(8);
         until([] { return fabric_get("a/*", "tx_packets"); });
       }
       until([&] { return *static_cast<volatile char*>(b.memory) == 7; });
     }},
    {"rails_are_apart", [] { assert(Pair(1, 8).a.write() == IBV_WC_RETRY_EXC_ERR), fabric_set("*", "routed", 1), assert(!Pair(1).a.write()); }},
    {"spine", [] {
       Pair old(0, 8);
       fabric_set("a/*", "spine", 1);
       assert(old.a.write() == IBV_WC_RETRY_EXC_ERR && !Pair().a.write());
     }},
    {"cable", [] {
       Pair p(0, 8);
       fabric_set("b/mlx5_0", "down", 1);
       pollfd other{p.a.context->async_fd, POLLIN, 0};
       assert(p.b.event() == IBV_EVENT_PORT_ERR && p.a.write() == IBV_WC_RETRY_EXC_ERR && !poll(&other, 1, 0));
       fabric_mend("*");
       assert(p.b.event() == IBV_EVENT_PORT_ACTIVE);
     }},
    {"fatal", [] {
       Pair p;
       fabric_set("a/mlx5_0", "fatal", 1), fabric_mend("*");
       assert(p.a.event() == IBV_EVENT_DEVICE_FATAL && p.a.post(8) == EIO && !Pair().a.write());
     }},
    {"read_and_reorder", [] {
       Pair p;
       fabric_set("*", "reorder", 1), memset(p.a.memory, 7, 20000);
       assert(!p.a.write(20000) && !memcmp(p.a.memory, p.b.memory, SIZE));
       memset(p.b.memory, 9, 10000);
       assert(!p.a.post(10000, IBV_WR_RDMA_READ) && !p.a.wait().status && !memcmp(p.a.memory, p.b.memory, SIZE));
     }},
    {"misuse", [] {
       Pair key, bounds, p;
       key.a.peer.key = key.a.mr->rkey, bounds.a.peer.memory += SIZE - 4;
       assert(key.a.write() == IBV_WC_REM_ACCESS_ERR && bounds.a.write() == IBV_WC_REM_ACCESS_ERR);
       p.a.post(8, IBV_WR_RDMA_WRITE_WITH_IMM);
       until([] { return fabric_get("*", "missing_receives"); });
       p.b.expect();
       assert(!p.a.wait().status);
       for (int i = 0; i < 5; i++) assert(p.a.post(8) == (i < 4 ? 0 : ENOMEM));
       ibv_qp_attr attr{};
       attr.qp_state = IBV_QPS_RTR;
       assert(ibv_modify_qp(p.a.qp, &attr, IBV_QP_STATE) == EINVAL);
     }},
};

int main(int, char** argv) {
  alarm(100);
  CHECKS.at(argv[1])();
}
