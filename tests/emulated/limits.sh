# Runs inside the machine: jobs behind cw-standby in containers with limits, as Kubernetes sets them on cgroup v2.
export CW_SNAPSHOT_REPOSITORY=/root/repository CW_SNAPSHOT_MAX_PAUSE=300s
trap '[ $? = 0 ] || { podman logs --tail 20 box; tail -n 30 said agent.log; dmesg | grep -i -e oom -e killed; }' EXIT
GROUPS=/sys/fs/cgroup
WHOLE=--cgroup-conf=memory.oom.group=1

mount -o remount,nsdelegate $GROUPS
echo "+cpu +memory +pids" >$GROUPS/cgroup.subtree_control
mkdir -p $GROUPS/agent /etc/containers /var/tmp /image/tmp /image/etc
printf '[engine]\ncgroup_manager="cgroupfs"\nevents_logger="none"\n' >/etc/containers/containers.conf
printf '[storage]\ndriver="vfs"\nrunroot="/run/storage"\ngraphroot="/var/storage"\n' >/etc/containers/storage.conf
cp /usr/bin/busybox /image/sleep

# Our programs run as in an agent's pod: in a group and a cgroup namespace of their own.
in_pod() {
    sh -c 'echo $$ >$0/agent/cgroup.procs && exec /usr/bin/unshare --cgroup "$@"' $GROUPS "$@"
}

# cw STATUS ARGUMENTS: the command must exit with STATUS. Its output is in the file `said`.
cw() {
    wanted=$1 status=0
    shift
    echo "== $*"
    in_pod /opt/cw-snapshot/bin/cw-snapshot "$@" >said 2>&1 || status=$?
    cat said
    [ $status = "$wanted" ]
}

said() { grep -q -e "$1" said; }
never_said() { [ "$(grep -c -e "$1" said)" = 0 ]; }

eventually() {
    for _ in $(seq 600); do
        if "$@"; then return; fi
        sleep 0.5
    done
    echo "never: $*"
    false
}

# box OPTIONS COMMAND: a new container in place of the last one.
box() {
    options=$1
    shift
    echo "== container $options $*"
    podman rm -f -i -t 0 box >/dev/null
    rm -f log
    id=$(podman run -d --name box --network=host --cgroupns=private --user 1000 --stop-timeout 600 $options \
        --log-driver k8s-file --log-opt path=/root/log -v /opt/cws:/cws:ro --rootfs /image "$@")
    group=$GROUPS/libpod_parent/libpod-$id
}

# job OPTIONS ID ARGUMENTS
job() {
    options=$1 name=$2
    shift 2
    box "$options" /cws/cw-standby --job-id "$name" --on-signal TERM --grace 500s -- /writer "$@"
}

rounds() { sed -n 's/.* round //p' log; }
beyond() { [ "$(rounds | wc -l)" -gt "$1" ] || [ ! -d "$group" ]; }
goes_on() {
    eventually beyond $(($(rounds | wc -l) + 2))
    [ -d "$group" ]
}
counted() { grep -qx "$2" "$group/$1"; }
exits_with() {
    status=$(podman wait box)
    cut -d ' ' -f 4- log | grep -v '^round' | tee said
    [ "$status" = "$1" ]
}

grep cgroup /proc/mounts
cw 0 repo init
in_pod /opt/cw-snapshot/bin/cw-snapshot agent --standby-dir /opt/cws >agent.log 2>&1 &
eventually grep -q ready agent.log

echo "### more than half of the limit, and the kernel would kill the whole group"
job "--memory 92m --pids-limit 50 $WHOLE" big 48
goes_on
counted memory.oom.group 1
cw 0 take big --plan
said "of pages, stored in the pause to stay within"
more=$(sed -n 's/.*raise that limit by at least \([0-9]*\) MiB.*/\1/p' said)
cw 0 take big
said "the pause is longer"
goes_on
counted memory.events "oom 0"

echo "### with the limit that was proposed, the pause is short"
echo $((92 + more + 1))M >"$group/memory.max"
cw 0 take big
never_said "the pause is longer"
goes_on
counted memory.events "oom 0"

echo "### a notice"
echo 92M >"$group/memory.max"
podman stop box
exits_with 75
reached=$(rounds | tail -n 1)

echo "### containers that are too small"
job "--memory 40m $WHOLE" big 48
exits_with 3
said "needs at least 5[0-9] MiB of memory"
job "--memory 92m --pids-limit 3 $WHOLE" big 48
exits_with 3
said "higher pids limit"

echo "### a container that the kernel kills during the restore"
box "--memory 92m $WHOLE" /sleep 9999
is_entered() { [ "$(cat "$group/pids.current")" -gt 1 ]; }
{ eventually is_entered && echo 24M >"$group/memory.max"; } &
cw 3 restore latest:big --into box
said "ran out of memory during the restore"
exits_with 137

echo "### a restore under the old limits, and a take of the restored job"
job "--memory 92m --pids-limit 50 $WHOLE" big 48
goes_on
[ "$(rounds | head -n 1)" = $((reached + 1)) ]
[ "$(cat "$group/memory.current")" -gt $((48 << 20)) ]
cw 0 take big
said "the pause is longer"
goes_on
counted memory.events "oom 0"

echo "### without memory.oom.group, shadows that outgrow the limit unexpectedly cost one snapshot"
job "--memory 180m" loose 128 0 0
goes_on
cw 5 take loose
said "memory"
goes_on
cw 0 take loose
said "The job rewrites much of its memory"
goes_on

echo "### a job that needs all of pids.max"
job "--pids-limit 9" forks 4 6
goes_on
cw 0 take forks
said "count in pids.max"
goes_on
counted pids.events "max 0"
