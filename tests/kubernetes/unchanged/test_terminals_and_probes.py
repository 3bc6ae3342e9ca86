"""Wrapped pods with `tty`, `stdin` or probes."""

from __future__ import annotations

import os
import subprocess
import tty

import pytest

from tests.support.kubernetes.cluster import until
from tests.support.kubernetes.deployment import name_of, on_node
from tests.support.kubernetes.disruptions import evict, uid_of
from tests.support.kubernetes.pods import node_of

pytestmark = [pytest.mark.root, pytest.mark.slow, pytest.mark.every_case, pytest.mark.timeout(900)]

# For each line of input, it says what it knows of its terminal.
_ANSWERS = """
import itertools, os, signal, sys, termios
signal.signal(signal.SIGINT, lambda *_: os.write(1, b"interrupted\\n"))
if os.isatty(0):
    settings = termios.tcgetattr(0)
    settings[3] &= ~termios.ECHO
    termios.tcsetattr(0, termios.TCSANOW, settings)
print("ready", file=open("/data/ready.log", "a"), flush=True)
for number, line in enumerate(sys.stdin):
    facts = [os.isatty(fd) for fd in range(3)]
    if os.isatty(0):
        os.close(os.open("/dev/tty", os.O_RDWR))
        facts += [os.tcgetpgrp(0) == os.getpgrp(), termios.tcgetattr(0)[3] & termios.ECHO]
    print(number, line.strip(), *facts, flush=True)
"""
# It needs some seconds to start, and is healthy until there is a file.
_SERVES = """
import http.server, os, time
print("started", file=open("/data/starts.log", "a"), flush=True)
time.sleep(4)
class Handler(http.server.BaseHTTPRequestHandler):
    def do_GET(self):
        self.send_response(500 if os.path.exists("/data/sick.log") else 200)
        self.end_headers()
    def log_message(self, *_):
        pass
http.server.HTTPServer((os.environ["POD_IP"], 8000), Handler).serve_forever()
"""


def submit(team, program, size=1, **fields):
    (team.data / "program.py").write_text(program)
    template = team.template(script="exec python3 /data/program.py")
    template["spec"]["containers"][0] |= fields
    team.submit("job", template, size)


def successor(team, pod):
    evict(team, pod)

    def resumed():
        pods = [other for other in team.pods("Running") if uid_of(other) != uid_of(pod)]
        return pods and all("goes on from" in team.kubectl("logs", name_of(new)) for new in pods) and pods

    return until("the job is resumed", resumed, 120)


def type_into(team, pod, keys, awaited):
    """Attach to a pod, and return its last line once that has the awaited text."""
    words = [*team.cluster.enter, "kubectl", "attach", "-it", "-n", team.name, name_of(pod)]
    keyboard, terminal = os.openpty()
    tty.setraw(terminal)
    with subprocess.Popen(words, stdin=terminal, env=team.cluster.environment) as client:
        try:
            os.write(keyboard, keys)
            until("it answers", lambda: awaited in team.kubectl("logs", "--tail=1", name_of(pod)), 60)
        finally:
            client.kill()
            os.close(keyboard)
            os.close(terminal)
    return team.kubectl("logs", "--tail=1", name_of(pod))


@pytest.mark.parametrize("has_terminal", [True, False], ids=["tty", "stdin"])
def test_a_job_has_its_twins_input_and_terminal_also_after_a_restore(labelled, has_terminal):
    twin, team = labelled(), labelled()
    twin.cluster.kubectl("label", "namespace", twin.name, "cw-snapshot/protect-")
    answers = []
    for tenant in (twin, team):
        submit(tenant, _ANSWERS, stdin=True, tty=has_terminal)
    for tenant in (twin, team):
        tenant.written("ready.log")
        (pod,) = until("it runs", lambda: tenant.pods("Running"))  # noqa: B023
        answers.append([])
        for word in ("first", "second", "third"):
            if tenant is team and word != "first":
                team.wait_for_adoption()
                (pod,) = successor(team, pod)
            answers[-1].append(type_into(tenant, pod, f"{word}\n".encode(), word))
            if has_terminal:
                type_into(tenant, pod, b"\x03", "interrupted")
    assert answers[0] == answers[1]
    facts = "True True True True 0" if has_terminal else "False False False"
    assert answers[0][2].strip() == f"2 third {facts}"


def test_probes_are_those_of_the_job_except_while_we_stop_it(labelled):
    team = labelled()
    strict = {"periodSeconds": 1, "failureThreshold": 3}
    probes = {
        "startupProbe": strict | {"tcpSocket": {"port": "web"}, "failureThreshold": 20},
        "livenessProbe": strict | {"httpGet": {"port": 8000, "path": "/health"}},
        "readinessProbe": strict | {"exec": {"command": ["sh", "-c", "test ! -e /data/busy.log"]}},
    }
    submit(team, _SERVES, 2, ports=[{"name": "web", "containerPort": 8000}], **probes)

    def readiness():
        return [pod["status"]["containerStatuses"][0]["ready"] for pod in team.pods("Running")]

    until("it is ready", lambda: readiness() == [True, True])
    team.wait_for_adoption()
    first, second = team.all_pods()
    for _ in range(2):
        on_node(team.cluster, node_of(first), "take", "job/llama", "-n", team.name)

    # The other pod has no job for much longer than its liveness probe allows.
    team.cluster.kubectl("cordon", "-l", "agent")
    evict(team, first)
    until("the other pod waits", lambda: "waiting" in team.kubectl("logs", name_of(second)), 120)
    with pytest.raises(AssertionError, match="in vain"):
        until("it is unready", lambda: True not in readiness(), 15)
    team.cluster.kubectl("uncordon", "-l", "agent")
    until("it is resumed", lambda: "goes on from" in team.kubectl("logs", name_of(second)), 120)
    assert (team.data / "starts.log").read_text() == "started\n" * 2
    assert "Liveness" not in team.events("Unhealthy")

    (team.data / "busy.log").touch()
    until("it is unready", lambda: readiness() == [False, False], 60)
    (team.data / "sick.log").touch()
    until("it starts anew", lambda: (team.data / "starts.log").read_text().count("\n") > 2, 120)
