#!/usr/bin/env bash
# One node, as pid 1 of its own namespaces: node.sh NUMBER NODES
# The working directory is the node's folder. The kubelet sees no other process or cgroup of this machine.
set -euo pipefail
hostname "n$1"
ip link set lo up
ip address add "10.91.0.$1/24" dev eth0
ip link set eth0 up
ip route add 10.93.0.0/24 via 10.91.0.254
for other in $(seq "$2"); do
    [ "$other" = "$1" ] || ip route add "10.92.$other.0/24" via "10.91.0.$other"
done

# The node has these folders for itself. The checkout and its Python stay in sight, should they lie there.
for folder in var/lib var/log opt; do
    mkdir -p "$folder"
    while read -r path; do
        [[ $path != /$folder/* ]] || { mkdir -p ".$path" && mount --bind "$path" ".$path"; }
    done <kept
    mount --rbind "$folder" "/$folder"
done
mount -t tmpfs -o mode=755 run /run
mount -t tmpfs shm /dev/shm

# Mounted anew, each hierarchy has this node's cgroup as its root.
hierarchies=$(grep ' /sys/fs/cgroup' /proc/mounts)
umount --lazy /sys
mount -t sysfs sysfs /sys
while read -r source target type options _; do
    mkdir -p "$target"
    mount -t "$type" -o "$options,rw" "$source" "$target"
done <<<"$hierarchies"
if [ -e /sys/fs/cgroup/cgroup.controllers ]; then
    sed -E 's/\w+/+&/g' /sys/fs/cgroup/cgroup.controllers >/sys/fs/cgroup/cgroup.subtree_control
fi

# The kubelet insists on these machine-wide values. It reads copies, and protectKernelDefaults forbids writing.
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
    copy=$(mktemp -p /run)
    echo "${setting#*=}" >"$copy"
    mount --bind -o ro "$copy" "/proc/sys/${setting%=*}"
done
mount --make-rshared /

containerd --config containerd.toml &>containerd.log &
until ctr version &>/dev/null; do sleep 1; done
for image in ../images/*; do ctr --namespace k8s.io images import "$image"; done
kubelet --config kubelet.json --kubeconfig "$KUBECONFIG" --node-ip "10.91.0.$1" &>kubelet.log &
wait
