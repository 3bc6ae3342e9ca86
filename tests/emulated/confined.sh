# Runs inside the machine: a job behind cw-standby, confined as a current Kubernetes node confines a pod.
# The caller sets PATH, ARCHIVE (the image) and APPARMOR (Debian's package, unpacked).
export CW_SNAPSHOT_REPOSITORY=/root/repository CW_SNAPSHOT_MAX_PAUSE=300s
trap '[ $? = 0 ] || tail -n 40 *.log' EXIT
CGROUPS=/sys/fs/cgroup
JOB='
import itertools, os, re, time
for step in itertools.count():
    label = open("/proc/self/attr/apparmor/current").read().strip()
    seccomp = re.search(r"Seccomp:\s(.)", open("/proc/self/status").read())[1]
    cgroup = open("/proc/self/cgroup").read().strip()
    print(f"step {step}: {label}, seccomp {seccomp}, cgroup {cgroup}, uid {os.getuid()}", flush=True)
    time.sleep(1)
'

eventually() {
    for _ in $(seq 600); do
        if "$@" >/dev/null 2>&1; then return; fi
        sleep 0.5
    done
    echo "never: $*"
    false
}

has_steps_or_has_ended() { [ "$(grep -c ^step "$1.log")" -ge 3 ] || ! kill -0 "$2"; }

# Start the container NAME, let its job make steps, and stop it. It exits with 75 only if the job was saved.
start_and_save() {
    : | ctr run --rm --user 1000:1000 --seccomp --apparmor-default-profile cri-containerd.apparmor.d \
        --with-ns cgroup: --cgroup "/pods/$1" --memory-limit 500000000 \
        --mount type=cgroup,src=cgroup,dst=/sys/fs/cgroup,options=ro \
        --mount type=bind,src=/opt/cws,dst=/cws,options=rbind:ro localhost/training:1 "$1" \
        /cws/cw-standby --job-id llama --on-signal TERM --grace 600s -- python3 -c "$JOB" >"$1.log" 2>&1 &
    client=$! status=0
    eventually has_steps_or_has_ended "$1" $client
    ctr tasks kill --signal TERM "$1"
    wait $client || status=$?
    cat "$1.log"
    [ $status = 75 ]
}

mount -o remount,nsdelegate $CGROUPS
echo "+cpu +memory +pids" >$CGROUPS/cgroup.subtree_control
mount -t securityfs securityfs /sys/kernel/security
cp -a "$APPARMOR"/etc/apparmor.d /etc

containerd --config /dev/null --log-level warn >containerd.log 2>&1 &
eventually ctr version
ctr images import --local "$ARCHIVE"

# As in its pod, the agent has a cgroup and a cgroup namespace of its own.
cw-snapshot repo init
mkdir -p $CGROUPS/agent /opt
sh -c 'echo $$ >$0/agent/cgroup.procs && exec /usr/bin/unshare --cgroup cw-snapshot agent --standby-dir /opt/cws' \
    $CGROUPS >agent.log 2>&1 &
eventually test -x /opt/cws/cw-standby

start_and_save first
start_and_save second
start_and_save third
dmesg | grep apparmor=
