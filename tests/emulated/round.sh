# Runs inside the machine: run, take, kill, restore.
export CW_SNAPSHOT_REPOSITORY=/root/repository
trap '[ $? = 0 ] || { find /var/lib/cw-snapshot -name "*.log" -exec tail -v -n 25 {} +; dmesg | tail; }' EXIT
# Debian's kernels have AppArmor, and without its files `doctor` fails.
mount -t securityfs securityfs /sys/kernel/security

cw() {
    echo "== $*"
    /opt/cw-snapshot/bin/cw-snapshot "$@"
}

# Both processes must find their state intact, and be in round $1.
prove() {
    rm -f answer.*
    touch ask.parent ask.child
    for _ in $(seq 300); do
        [ -e ask.parent ] || [ -e ask.child ] || break
        sleep 0.2
    done
    [ "$(cat answer.parent) $(cat answer.child)" = "$1 $1" ]
    echo "round $1 is right"
}

kill_job() {
    kill -9 $(pidof job) || true # the parent's end also ends the child
    while pidof job cw-init >/dev/null; do sleep 0.2; done
}

uname -rm
cw repo init
cw doctor || [ $? = 20 ] # warnings
cw run --job-id proof -- /usr/bin/job
prove 1
cw take proof --max-pause 60s
prove 2
kill_job
cw restore latest:proof
prove 2
