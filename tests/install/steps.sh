# What a new user does. For any POSIX shell, with `set -e`.
export CW_SNAPSHOT_REPOSITORY=/var/snapshots
mkdir -p /var/job
cd /var/job

# Wait until the job makes its folder `alive` again.
advances() {
    rm -rf alive
    tries=0
    until [ -d alive ]; do
        [ $((tries += 1)) -lt 120 ] || { cw-snapshot logs job; return 1; }
        sleep 1
    done
}

start() {
    cw-snapshot run --job-id job --nproc-per-node 1 "$@" -- sh -c "env >environment; ${JOB:-exec perl /tests/job.pl}"
    advances
}

take_stop_restore() {
    cw-snapshot repo init
    cw-snapshot doctor || [ $? = 20 ]
    cw-snapshot take job
    cw-snapshot stop job
    rm environment
    cw-snapshot restore latest:job
    advances
    [ ! -e environment ] # it did not start over
}
