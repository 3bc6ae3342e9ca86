"""P15: batch scripts do the same with the plugin as without it, whatever state the agents are in."""

# ruff: noqa: E501 (batch scripts)
from __future__ import annotations

import re
import signal

import pytest

pytestmark = [pytest.mark.root, pytest.mark.lab, pytest.mark.slow]

SIGNALS = """
import os, signal, subprocess, sys, time
wanted = {signal.SIGUSR1, signal.SIGTERM, signal.SIGHUP, signal.SIGRTMIN + 2}
signal.pthread_sigmask(signal.SIG_BLOCK, wanted)
child = os.fork()
if child:
    subprocess.run(sys.argv[1], shell=True, start_new_session=True)
got = []
while info := signal.sigtimedwait(wanted, 6 if not got else 1):
    got.append(info.si_signo)
if child:
    os.wait()
print("parent" if child else "child", got, flush=True)
"""
"""Runs a command, and prints which signals it and its child get."""
PMI = """
import os
fd = int(os.environ["PMI_FD"])
os.write(fd, b"cmd=init pmi_version=1 pmi_subversion=1\\n")
print(os.read(fd, 200))
"""
SUBMITIT = """
import operator, submitit
executor = submitit.SlurmExecutor("submitit")
executor.update_parameters(time=5, partition="main", stderr_to_stdout=True)
print(executor.submit(operator.mul, 6, 7).result())
"""
DESCRIPTORS = """
import os, socket, stat
for fd in sorted(map(int, os.listdir("/proc/self/fd"))):
    if os.path.lexists(f"/proc/self/fd/{fd}"):  # the listing's own is closed by now
        is_socket = stat.S_ISSOCK(os.fstat(fd).st_mode)
        listens = is_socket and socket.socket(fileno=os.dup(fd)).getsockopt(socket.SOL_SOCKET, socket.SO_ACCEPTCONN)
        print(f"{fd} listens" if listens else fd)
"""
TWO = "#SBATCH -N2\n"
SCRIPTS = {
    "exit": "echo out; echo err >&2; exit 7",
    "statuses like ours": 'for code in 3 4 75 137; do srun sh -c "exit $code"; echo $?; done; exit 75',
    "crash of a task": "ulimit -c 0; srun sh -c 'kill -SEGV $$'; echo $?",
    "crash of the script": "ulimit -c 0; kill -ABRT $$",
    "killed task": "srun sh -c 'kill -KILL $$'",
    "missing program": "srun no-such-program; echo $?; srun ./count.py; echo $?",
    "relative program": "mkdir -p bin; printf '#!/bin/sh\\necho $0' >bin/x; chmod +x bin/x; srun ./bin/x; srun bin/x",
    "odd arguments": "srun printf '[%s]' '' 'a b' $'\\n' '*' é $'\\xff' -- $(seq 3000) | cksum",
    "argv0": "srun sh -c 'echo $0'",
    "pipe": f"{TWO}set -o pipefail; srun sh -c 'echo $SLURM_PROCID' | sort | tee piped.log",
    "closed pipe": "srun sh -c 'yes | head -n 1'; yes | head -n 1; echo ${PIPESTATUS[@]}",
    "stdin": "seq 50000 | srun cksum; srun cat; srun cat <<<here; cat",
    "input file": "#SBATCH --input=count.py\ncksum",
    "substitution": "word=$(srun echo inner); echo got $word",
    "much output": "srun seq 300000 | cksum",
    "labels": f"{TWO}srun --label echo x | sort",
    "output of each task": f"{TWO}srun --output=task-%t.txt printenv SLURM_PROCID; cat task-?.txt",
    "unbuffered": "srun -u sh -c 'test -t 1; echo $?'",
    "exit trap": "set -e; trap 'echo cleaning $?' EXIT; srun false; echo never",
    "background steps": "#SBATCH -N1 -n2\nsrun -Q -n1 --exact sh -c 'sleep 1; exit 2' 2>&- & srun -Q -n1 --exact true; wait $!",
    "orphan": "(sleep 1; touch orphan) & disown; srun sh -c '(sleep 600 >&- 2>&- &)'; sleep 2; ls orphan",
    "kill 0": "trap 'echo trapped' TERM; sleep 600 & sleep 1; kill 0; wait; sleep 1",
    "kill on bad exit": f"{TWO}srun -K sh -c '[ $SLURM_PROCID = 0 ] && sleep 600; exit 6' 2>&-; [ $? != 0 ]",
    "signal to a step": 'srun python3 signals.py "scancel -s USR1 $SLURM_JOB_ID"',
    "real-time signal": 'srun python3 signals.py "scancel -s 36 $SLURM_JOB_ID"',
    "SIGTERM to a step": 'srun python3 signals.py "scancel -s TERM $SLURM_JOB_ID.0"',
    "signal to the script": 'exec python3 signals.py "scancel --batch -s HUP $SLURM_JOB_ID"',
    "signal to all": 'exec python3 signals.py "scancel --full -s 36 $SLURM_JOB_ID"',
    "scancel": "trap 'echo trapped; exit 3' TERM; scancel $SLURM_JOB_ID; sleep 600 & wait",
    "pgrep": "srun sh -c 'pgrep -fc \"only-[h]ere-$SLURM_JOB_ID\"; exit' only-here-$SLURM_JOB_ID",
    "limits": "ulimit -n 333 -s 4444; umask 027; srun sh -c 'cat /proc/self/limits; umask; nice'",
    "inherited": "srun grep -E '^(Sig[BI]|NoNew|Cap|[UG]id|Groups|Cpus_a)' /proc/self/status",
    "descriptors": "srun python3 descriptors.py; srun --mpi=none python3 descriptors.py",
    "variables": "srun env -0 | cut -zd= -f1 | tr '\\0' '\\n' | grep -vE 'SLURM_CW_SNAPSHOT|CWSNAP_ADDED|APPTAINER_MOUNT' | sort",
    "no export": "#SBATCH --export=NIL\nSRUN /bin/echo bare",
    "task prolog": "printf '#!/bin/sh\\necho export A=b' >prolog; chmod +x prolog; srun --task-prolog=$PWD/prolog printenv A",
    "setuid": "./id -u; srun ./id -u",
    "cgroups": "srun cat /proc/self/cgroup",
    "PMI": "srun --mpi=pmi2 python3 pmi.py; SLURM_MPI_TYPE=pmi2 srun python3 pmi.py",
    "multi-prog": "#SBATCH -n2\nprintf '0 echo a\\n1 echo b\\n' >multi; srun --multi-prog multi | sort",
    "heterogeneous step": f"{TWO}srun -N1 -n1 echo a : -N1 -n1 echo b | sort",
    "submitit": "PYTHON submits.py 2>&1 | tail -n 1",
    "adopted": "srun sh -c 'sleep 8; exit 4'; echo $?; sleep 8; exit 5",
}


def run_all(site):
    """Return what each script has printed, and what Slurm has recorded of it."""
    site.new_home()
    programs = {"signals.py": SIGNALS, "pmi.py": PMI, "submits.py": SUBMITIT, "descriptors.py": DESCRIPTORS}
    for name, text in programs.items():
        (site.home / name).write_text(text)
    site.type(f"install -m 4755 /usr/bin/id {site.home}/id")
    jobs = {
        name: site.submit(
            script.replace("PYTHON", str(site.python)).replace("SRUN", f"{site.slurm.bin}/srun")
        )
        for name, script in SCRIPTS.items()
    }
    site.wait("all have ended", lambda: not site.slurm.run("squeue", "-h"), 400)
    results = {}
    for name, job in jobs.items():
        text = site.output(job).replace(str(site.home), "~").replace(job, "JOB")
        text = re.sub(r"(?<![a-z])n[123]\b|\d{4}-\d\d-\d\dT[\d:]+", "*", text)
        # Slurm may record the job's end before that of its last step, unless the script goes on for a while.
        of_steps = r"DerivedExitCode=\S+ " if name == "adopted" else ""
        accounted = re.findall(
            rf"JobId={job} .*JobState=(\S+).* ({of_steps}ExitCode=\S+)",
            (site.slurm.folder / "completed").read_text(),
        )
        assert accounted
        # srun prints a task's end and its last output in either order.
        lines = sorted(text.splitlines(keepends=True), key=lambda line: line.startswith("srun: "))
        results[name] = ("".join(lines), accounted)
    return results


@pytest.fixture(scope="module")
def without_plugin(shared_site):
    shared_site.plug(False)
    results = run_all(shared_site)
    shared_site.plug(True)
    print(*results.items(), sep="\n")
    assert results["submitit"][0] == "42\n"
    assert results["signal to all"][0].split() == ["child", "[36]", "parent", "[36]"]
    assert results["heterogeneous step"][0] == "a\nb\n"
    # The one difference that is meant: our wrapper closes the listening socket that Slurm's PMIx plugin leaks.
    descriptors, accounted = results["descriptors"]
    results["descriptors"] = (re.sub(r"\d+ listens\n", "", descriptors), accounted)
    return results


@pytest.mark.parametrize(
    "number", [signal.SIGCONT, signal.SIGKILL, signal.SIGSTOP], ids=["works", "dead", "hangs"]
)
def test_with_an_agent_that(site, without_plugin, number):
    for node in site.nodes:
        site.signal_unit(node, "cw-snapshot-agent", number)
    wrapped = site.submit("srun sh -c 'cat /proc/$PPID/comm'")
    site.finish(wrapped)
    assert site.output(wrapped) == "cw-reaper\n"
    results = run_all(site)
    differing = [name for name in SCRIPTS if results[name] != without_plugin[name]]
    assert not differing, "\n".join(f"{results[name]}\n{without_plugin[name]}" for name in differing)
