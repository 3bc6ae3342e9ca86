#!/usr/bin/env bash
# The control plane, as pid 1 of new pid, mount and network namespaces: control.sh NODES [API SERVER OPTIONS]
# The working directory is the cluster's folder. The network has no route to anywhere else.
set -euo pipefail
mount -t tmpfs -o mode=755 run /run
ip link set lo up
# Without an address of its own, the bridge would lose n1's when n1 is powered off.
ip link add switch address 02:00:00:00:00:fe type bridge
ip address add 10.91.0.254/24 dev switch
ip link set switch up

mkdir -m 700 /run/etcd
etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 \
    --advertise-client-urls http://127.0.0.1:2379 &>etcd.log &
# No kube-proxy runs, so the API server has its service's address and port itself, and calls webhooks at their pods.
ip address add 10.93.0.1/32 dev switch
kube-apiserver --etcd-servers http://127.0.0.1:2379 --service-cluster-ip-range 10.93.0.0/24 \
    --advertise-address 10.91.0.254 --secure-port 443 --tls-cert-file pki/api.pem --tls-private-key-file pki/api.key \
    --service-account-key-file pki/api.pem --service-account-signing-key-file pki/api.key \
    --service-account-issuer https://kubernetes.default.svc --token-auth-file tokens.csv \
    --enable-aggregator-routing "${@:2}" \
    --authorization-mode RBAC --allow-privileged --kubelet-preferred-address-types InternalIP &>apiserver.log &
until kubectl get --raw /readyz &>/dev/null; do sleep 2; done
common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
kube-controller-manager "${common[@]}" --root-ca-file pki/ca.pem --node-monitor-grace-period 10m &>controllers.log &
# The scheduler can miss that a pod's claim was bound, and would try that pod again only after five minutes.
kube-scheduler "${common[@]}" --pod-max-in-unschedulable-pods-duration 15s &>scheduler.log &
ip address add 10.93.0.10/32 dev switch
coredns &>coredns.log &

# boot NUMBER NODES: run a node until it is killed.
boot() {
    ip netns add "n$1"
    ip link add "n$1" address "02:00:00:00:00:0$1" type veth peer eth0 address "02:00:00:00:01:0$1" netns "n$1"
    ip link set "n$1" master switch up
    (
        cd "n$1"
        while read -r cgroup; do echo 0 >"$cgroup/daemons/cgroup.procs"; done <cgroups
        exec nsenter --net="/run/netns/n$1" --cgroup="/run/cgroup-n$1" unshare --pid --fork --mount-proc --uts --ipc \
            setsid bash "$(dirname "$0")/node.sh" "$1" "$2"
    ) || true
    ip link delete "n$1"
    ip netns delete "n$1"
}

for number in $(seq "$1"); do
    ip route add "10.92.$number.0/24" via "10.91.0.$number"
    # A cgroup namespace has its root where its maker is. It is made once and kept, since in version 2 no process
    # can enter the node's own cgroup after the first boot.
    touch "/run/cgroup-n$number"
    (
        while read -r cgroup; do echo 0 >"$cgroup/cgroup.procs"; done <"n$number/cgroups"
        exec unshare --cgroup="/run/cgroup-n$number" true
    )
    while true; do
        boot "$number" "$1"
        until rm "n$number/power-on" 2>/dev/null; do sleep 1; done
    done &
done
wait
