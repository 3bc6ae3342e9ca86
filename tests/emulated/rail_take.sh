# Runs inside the machine, after rails.sh: a job that talks over RDMA is taken, and restored onto new devices.
export CW_SNAPSHOT_REPOSITORY=/root/repository CWSNAP_NET_TRANSPORT=rdma
trap '[ $? = 0 ] || find /var/lib/cw-snapshot -name "*.log" -exec tail -v -n 25 {} +' EXIT

cw() {
    echo "== $*"
    /opt/cw-snapshot/bin/cw-snapshot "$@"
}

tell() {
    /opt/cw-snapshot/libexec/python3 -c '
import sys
from cw_snapshot.snapshot.gpu.nccl.plugin_control import request
assert all(request(int(pid), sys.argv[1]) for pid in sys.argv[2:])' "$1" $(pidof traffic)
}

held() { # descriptors and mappings of RDMA devices
    for pid in $(pidof traffic); do ls -l /proc/$pid/fd; cat /proc/$pid/maps; done | grep -c infiniband || true
}

flows_on() { # RAIL...
    counters=$(for rail; do echo /sys/class/net/b$rail/statistics/rx_bytes; done)
    sleep 1
    before=$(($(cat $counters | tr '\n' +)0))
    sleep 1
    [ $(($(cat $counters | tr '\n' +)0 - before)) -gt 50000 ]
    echo "traffic flows on $*"
}

messages() { od -An -td8 -j8 -N8 /tmp/board; }

cat >job <<'END'
options="messages=0 largest=4000 pause=15000 wait=1000 log=1"
NCCL_IB_HCA==b0,b1,b2 CWSNAP_NET_IFNAME==b0,b1,b2 /traffic /plugin.so receive /tmp $options &
NCCL_IB_HCA==a0,a1,a2 CWSNAP_NET_IFNAME==a0,a1,a2 /traffic /plugin.so send /tmp $options >/dev/null
wait $!
END
cw repo init
cw run --job-id talk -- /usr/bin/sh -e job
flows_on 0
[ "$(held)" != 0 ]

tell quiesce
[ "$(held)" = 0 ]
tell resume
flows_on 0
$ip link set sa0 down
flows_on 1 2
$ip link set sa0 up

tell quiesce
[ "$(held)" = 0 ]
cw take talk --stop --max-pause 60s
while pidof traffic cw-init >/dev/null; do sleep 0.2; done
for nic in a0 a1 a2 b0 b1 b2; do rdma link delete $nic; done
for nic in b2 b1 b0 a2 a1 a0; do rdma link add $nic type rxe netdev $nic; done
cw restore latest:talk
# Soft-RoCE starts each send by write(2), which the kernel allows only to threads that share the credentials of the one
# that opened the device. criu gives each thread its own. So only the plugin's thread can send now, by switching
# paths again and again. Real NICs start a send without a system call.
before=$(messages)
tell resume
$ip link set sa0 down
sleep 3
[ $(($(messages) - before)) -gt 100 ]

printf '\1' | dd of=/tmp/board conv=notrunc
cw wait talk
cat /var/lib/cw-snapshot/jobs/talk/0/output.log
