"""Record a terminal session in which a policy heals a job, and draw the session as an SVG.

Bash runs each command exactly as the picture shows it, and the picture has all that the command printed.
The picture leaves out the set-up: the lab, the repository, the policy file and the undisturbed run.
"""

from __future__ import annotations

import os
import re
import shutil
import subprocess
import sys
import tempfile
from html import escape
from pathlib import Path

sys.path.insert(0, str(Path(__file__).parents[1] / "examples"))

from demo import BIN, TRAIN, Demo, DemoError, clean_up, end_on_signals, split

POLICY = """\
version: 1
policies:
  - name: heal
    selector: {job_id: train}
    schedule: {every: 10m, start_after: 20s, jitter: 0s}
    max_pause: 60s  # a busy machine must not fail the recording
    on_node_loss: recover
    recover: {lease: 30s}
"""
STEPS = 300
"""The default of train_ddp.py."""
PROMPT = "$ "
COLUMNS = 110
CHARACTER_WIDTH, LINE_HEIGHT, MARGIN = 8.5, 18, 16
"""In pixels, for a monospace font of 14 pixels."""
STYLE = """\
text { font: 14px ui-monospace, Menlo, Consolas, "DejaVu Sans Mono", monospace; }
text { fill: #c9d1d9; white-space: pre; }
.command { fill: #79c0ff; font-weight: bold; }
.comment { fill: #e3b341; font-weight: normal; }
.bad { fill: #ff7b72; }
.good { fill: #56d364; }
"""
COLOURS = {"bad": r"\bdown\b|killed|^n2 ", "good": r"\brunning\b|identical"}
"""The class of an output line that matches the pattern. The commands themselves print no colours."""


class SessionRecorder:
    """Runs command lines in the demo's folder, and keeps the lines that a terminal would show."""

    def __init__(self, demo: Demo) -> None:
        self.demo = demo
        self.environment = demo.environment | {"PATH": f"{BIN}:{os.environ['PATH']}"}
        self.lines: list[str] = []

    def show(self, *lines: str) -> None:
        self.lines += lines
        print(*lines, sep="\n")

    def run(self, command: str) -> str:
        """Run and show a command, and return its output. A command that fails ends the recording."""
        done = subprocess.run(
            ["bash", "-c", command],
            cwd=self.demo.folder,
            env=self.environment,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
            check=False,
        )
        self.show(PROMPT + command, *done.stdout.splitlines())
        if done.returncode:
            raise DemoError(f"{command}: exit status {done.returncode}")
        return done.stdout

    def start(self, command: str) -> subprocess.Popen[bytes]:
        """Show a command, and run it in the background. The command must redirect its own output."""
        self.show(f"{PROMPT}{command} &")
        return subprocess.Popen(["bash", "-c", f"exec {command}"], cwd=self.demo.folder, env=self.environment)


def record(demo: Demo) -> list[str]:
    """Return the lines of the session.

    :raises DemoError: the job did not heal, or its losses differ from those of the undisturbed run.
    """
    reference, out = demo.folder / "undisturbed", demo.folder / "healed"
    shutil.copy(TRAIN, demo.folder)
    (demo.folder / "heal.yaml").write_text(POLICY)
    (demo.folder / "heal.yaml").chmod(0o600)
    # Each node is a witness of the lease. With three, the status would warn of a second death.
    demo.command("lab", "up", "--node-count", "5", "--nic-count", "1", "--lab", demo.lab, show=False)
    demo.create_repository()
    train = "cw-snapshot run --job-id {} --nodes n1,n2 -- torchrun train_ddp.py --out {}"
    SessionRecorder(demo).run(train.format("undisturbed", reference.name))
    demo.wait("its end", reference, lambda: demo.ended(reference))
    demo.command("wait", "undisturbed", show=False)
    demo.command("rm-job", "undisturbed", show=False)

    terminal = SessionRecorder(demo)
    demo.unfinished.touch()
    terminal.run(f"{train.format('train', out.name)} --slow-while {demo.unfinished.name}")
    demo.wait("step 5", out, lambda: demo.step(out) >= 5)
    runner = terminal.start("cw-snapshot policy run heal.yaml 2>policy.log")
    try:
        kill_and_heal(terminal, out)
    except DemoError as error:
        raise DemoError(f"{error}\n== policy.log\n{(demo.folder / 'policy.log').read_text()}") from error
    finally:
        runner.terminate()
        runner.wait()
    demo.unfinished.unlink()
    demo.wait("its end", out, lambda: demo.ended(out))
    if not split(demo.lines(out))[1]:
        raise DemoError("the healed job did not go back to the step of a snapshot")
    # The steps between the snapshot and the kill are in the files twice. Both losses must be the same.
    terminal.run(
        "diff <(sort -u healed/losses.*) <(sort undisturbed/losses.*) && echo the losses are identical"
    )
    return terminal.lines


def kill_and_heal(terminal: SessionRecorder, out: Path) -> None:
    demo = terminal.demo
    log = demo.folder / "policy.log"

    def logged(pattern: str) -> None:
        def found() -> bool:
            return log.exists() and bool(re.search(pattern, log.read_text()))

        demo.wait(f"the policy to log {pattern!r}", out, found)

    logged("lease is armed")
    logged(r"\d{8}T\d{6}Z-")  # the id of the first snapshot
    later = demo.step(out) + 10
    demo.wait(f"step {later}", out, lambda: demo.step(out) >= later)
    terminal.run("cw-snapshot lab kill n2 --unconfirmed    # a virtual node loses its power, without notice")
    logged("recovering")
    if "job train is down" not in terminal.run("cw-snapshot cluster status"):
        raise DemoError("the status does not show the outage")
    logged(r"\(healed")
    status = terminal.run("cw-snapshot cluster status    # later: the policy has replaced n2 with a spare")
    if not re.search(r"(?m)^train +running", status):
        raise DemoError("the job has not healed")


def draw(lines: list[str]) -> str:
    """Return an SVG with one `text` element for each line."""
    width = round(max(COLUMNS, *map(len, lines)) * CHARACTER_WIDTH) + 2 * MARGIN
    texts, y = [], 0
    for line in lines:
        y += LINE_HEIGHT + (LINE_HEIGHT // 2 if line.startswith(PROMPT) else 0)
        texts.append(f'<text x="{MARGIN}" y="{y}">{coloured(line)}</text>\n')
    height = y + MARGIN
    return (
        f'<svg xmlns="http://www.w3.org/2000/svg" width="{width}" height="{height}" '
        f'viewBox="0 0 {width} {height}" xml:space="preserve">\n'
        "<title>A node is killed, the job heals, and the losses match</title>\n"
        f"<style>\n{STYLE}</style>\n"
        f'<rect width="{width}" height="{height}" rx="8" fill="#0d1117"/>\n{"".join(texts)}</svg>\n'
    )


def coloured(line: str) -> str:
    """Return the line as the content of a `text` element."""
    if line.startswith(PROMPT):
        command, mark, comment = line.partition("  # ")
        parts = [("command", command), ("comment", mark + comment)]
    else:
        parts = [(next((name for name in COLOURS if re.search(COLOURS[name], line)), "output"), line)]
    return "".join(f'<tspan class="{name}">{escape(text)}</tspan>' for name, text in parts if text)


def main(picture: Path) -> int:
    end_on_signals()
    # Not in /tmp: a take would warn that the job's files don't outlast a reboot.
    with tempfile.TemporaryDirectory(prefix="cw-demo.", dir="/var/tmp") as folder:
        demo = Demo(Path(folder), STEPS)
        try:
            picture.write_text(draw(record(demo)))
        except DemoError as error:
            print(f"recording failed: {error}", file=sys.stderr)
            return 1
        finally:
            clean_up(demo)
    return 0


if __name__ == "__main__":
    sys.exit(main(Path(sys.argv[1])))
