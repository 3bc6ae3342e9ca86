#!/usr/bin/env bash
# The control plane, as pid 1 of new pid, mount and network namespaces: control.sh NODES
# The working directory is the cluster's folder. The network has no route to anywhere else.
set -euo pipefail
mount -t tmpfs -o mode=755 run /run
ip link set lo up
ip link add switch type bridge
ip address add 10.91.0.254/24 dev switch
ip link set switch up

mkdir -m 700 /run/etcd
etcd --data-dir /run/etcd --listen-client-urls http://127.0.0.1:2379 \
    --advertise-client-urls http://127.0.0.1:2379 &>etcd.log &
# No kube-proxy runs, so the API server has its service's address and port itself.
ip address add 10.93.0.1/32 dev switch
kube-apiserver --etcd-servers http://127.0.0.1:2379 --service-cluster-ip-range 10.93.0.0/24 \
    --advertise-address 10.91.0.254 --secure-port 443 --tls-cert-file pki/api.pem --tls-private-key-file pki/api.key \
    --service-account-key-file pki/api.pem --service-account-signing-key-file pki/api.key \
    --service-account-issuer https://kubernetes.default.svc --token-auth-file tokens.csv \
    --authorization-mode RBAC --allow-privileged --kubelet-preferred-address-types InternalIP &>apiserver.log &
until kubectl get --raw /readyz &>/dev/null; do sleep 2; done
common=(--kubeconfig "$KUBECONFIG" --leader-elect=false --secure-port 0)
kube-controller-manager "${common[@]}" --root-ca-file pki/ca.pem --node-monitor-grace-period 10m &>controllers.log &
kube-scheduler "${common[@]}" &>scheduler.log &

for number in $(seq "$1"); do
    ip netns add "n$number"
    ip link add "n$number" type veth peer eth0 netns "n$number"
    ip link set "n$number" master switch up
    ip route add "10.92.$number.0/24" via "10.91.0.$number"
    (
        cd "n$number"
        while read -r cgroup; do echo 0 >"$cgroup/cgroup.procs"; done <cgroups
        exec nsenter --net="/run/netns/n$number" unshare --pid --fork --mount-proc --uts --ipc --cgroup \
            setsid bash "$(dirname "$0")/node.sh" "$number" "$1"
    ) &
done
wait
