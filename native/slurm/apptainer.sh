# Puts cw-task in front of a container's command (docs/internals/slurm.md). cw-task has Apptainer mount this file
# over /.singularity.d/env/01-base.sh, which has only comments. Apptainer's own shell reads it, and ends with `exec`.

# Apptainer does this itself for an image without such scripts, but has now found this one.
if test "$(echo /.singularity.d/env/*.sh)" = /.singularity.d/env/01-base.sh; then
    if test -f /environment; then
        source /environment
        export PATH="$(fixpath)"
    fi
    source /.inject-apptainer-env.sh
fi

exec() {
    if test $# = 0; then
        builtin exec
        return
    fi
    # Apptainer reports a missing program best. It can run the runscript of an image that has no shell.
    if test -n "${SLURM_CW_SNAPSHOT_OUTER:-}" && test -x /.singularity.d/actions/cw-task &&
        test -x "$(command -v "$1")" && { test "$1" != /.singularity.d/runscript || test -x /bin/sh; }; then
        builtin exec /.singularity.d/actions/cw-task "$@"
    else
        builtin exec "$@"
    fi
}
