"""Carries out the faults and the operator's commands of a plan."""

from __future__ import annotations

import json
import signal
from collections import Counter
from collections.abc import Callable, Sequence
from functools import partial

from tests.support.simulation import views
from tests.support.simulation.cluster import SimulatedCluster, document_of
from tests.support.simulation.job import JOB, Cause, job
from tests.support.simulation.network import network
from tests.support.simulation.plan import Episode, Fault, Trigger
from tests.support.simulation.repository import backend
from tests.support.simulation.safety import Intent, Safety
from tests.support.simulation.scheduler import Machine, Process, scheduler
from tests.support.simulation.store import store


class Faults:
    """Each public method with a `Fault` as its argument is a kind of fault."""

    def __init__(self, cluster: SimulatedCluster, safety: Safety) -> None:
        self._cluster = cluster
        self._safety = safety
        self._armed: dict[Trigger, int] = {}
        """How many more calls each trigger lets pass."""
        self._lasting: list[Callable[[], None]] = []
        """Ends each fault that has not ended."""
        self._troubles = Counter[Machine]()
        self._episode: Episode | None = None
        self._caller: Process | None = None
        self._stop_or_restore: Process | None = None
        self.commands: list[Process] = []
        """The operator's."""
        self.struck = Counter[str]()
        scheduler.on_call = self._on_call

    def begin(self, episode: Episode) -> None:
        self._episode = episode
        self._armed = {trigger: trigger.skip for trigger in episode.triggers}
        self._strike_all(episode.faults, None)

    def end_all(self) -> None:
        """End every fault, except the deaths that the job can do without."""
        self._episode = None
        self._armed.clear()
        network.loses_replies.clear()
        for end in list(self._lasting):
            end()

    def _on_call(self, process: Process, call: str) -> None:
        for trigger in list(self._armed):
            if process.role == trigger.role and call.startswith(trigger.call):
                self._armed[trigger] -= 1
                if self._armed[trigger] < 0:
                    del self._armed[trigger]
                    scheduler.note(f"is about to call: {call}", process)
                    self._strike_all(trigger.faults, process)

    def _strike_all(self, faults: Sequence[Fault], caller: Process | None) -> None:
        for fault in faults:
            strike = partial(self._strike, fault, caller, self._episode)
            if fault.delay:
                scheduler.after(fault.delay, strike)
            else:
                strike()

    def _strike(self, fault: Fault, caller: Process | None, episode: Episode) -> None:
        if episode is self._episode:
            self._caller = caller
            self.struck[fault.kind] += 1
            getattr(self, fault.kind)(fault)
            network.changed()

    def _machine(self, fault: Fault) -> Machine:
        if fault.target == "caller":
            return self._caller.machine
        cluster = self._cluster
        if fault.text:
            return next(machine for machine in (*cluster.nodes, *cluster.heads) if machine.name == fault.text)
        hosts = [tree.machine for tree in sorted(job.living(), key=lambda tree: tree.number)]
        fitting = {
            "job": hosts,
            "spare": self._spares(),
            "witness": [node for node in cluster.nodes[: cluster.setup.witnesses] if node not in hosts],
            "head": cluster.heads,
        }[fault.target] or cluster.nodes
        return fitting[fault.choice % len(fitting)]

    def _spares(self) -> list[Machine]:
        hosts = [tree.machine for tree in job.living()]
        return [node for node in self._cluster.nodes if node.up and node not in hosts]

    def _last(self, what: str, machine: Machine, seconds: float | None, undo: Callable[[], object]) -> None:
        """Note that a fault has begun, and end it after some seconds, or else with the episode."""

        def end() -> None:
            if end in self._lasting:
                self._lasting.remove(end)
                scheduler.note(f"end: {what}", "fault")
                self._troubles[machine] -= 1
                if not self._troubles[machine]:
                    self._safety.troubled_until[machine] = scheduler.now
                undo()
                network.changed()

        scheduler.note(what, "fault")
        self._troubles[machine] += 1
        self._safety.troubled_until[machine] = float("inf")
        self._lasting.append(end)
        if seconds is not None:
            scheduler.after(seconds, end)

    # -- machines -----------------------------------------------------------------------

    def reboot(self, fault: Fault) -> None:
        self._reboot(self._machine(fault), fault.seconds)

    def _reboot(self, machine: Machine, seconds: float | None) -> None:
        if machine.up:
            self._last(f"{machine.name} is off", machine, seconds, partial(self._cluster.power_on, machine))
            self._cluster.power_off(machine)

    def die_unconfirmed(self, fault: Fault) -> Machine:
        """A node dies for good, if the others are enough for the job and for a majority of witnesses."""
        cluster = self._cluster
        node = self._machine(fault)
        dead = sum(not other.up for other in cluster.nodes)
        if dead >= min(cluster.setup.witnesses // 2, len(cluster.nodes) - job.size):
            self._reboot(node, None)
        elif node.up:
            scheduler.note(f"{node.name} dies", "fault")
            self._troubles[node] += 1
            self._safety.troubled_until[node] = float("inf")
            cluster.power_off(node)
        return node

    def die(self, fault: Fault) -> None:
        node = self.die_unconfirmed(fault)
        scheduler.after(fault.seconds / 4, partial(self._cluster.confirm_death, node))

    def cut_off(self, fault: Fault) -> None:
        self._cut(self._machine(fault), None, fault.seconds)

    def cut_link(self, fault: Fault) -> None:
        """Only the management network fails: a node and a head can't reach each other."""
        heads = self._cluster.heads
        self._cut(self._machine(fault), heads[fault.choice % len(heads)], fault.seconds)

    def _cut(self, machine: Machine, other: Machine | None, seconds: float) -> None:
        network.cuts.append((machine, other))
        what = f"{machine.name} is cut off from {other.name if other else 'all'}"
        self._last(what, machine, seconds, partial(network.cuts.remove, (machine, other)))

    def delay(self, fault: Fault) -> None:
        machine = self._machine(fault)
        network.delays[machine] = (0.3, 1.2, 3.0)[fault.choice % 3]
        what = f"the messages of {machine.name} take {network.delays[machine]} s"
        self._last(what, machine, fault.seconds, partial(network.delays.pop, machine, None))

    def drain(self, fault: Fault) -> None:
        """The scheduler drains a node until the episode ends."""
        node = self._machine(fault)
        mark = self._cluster.drain_mark(node)
        mark.write_text("maintenance")
        self._last(f"{node.name} is drained", node, None, mark.unlink)

    def drain_unmigratable(self, fault: Fault) -> None:
        """As `drain`, but the policy must stop and restore the job."""
        self.drain(fault)
        job.migratable = False
        undo = partial(setattr, job, "migratable", True)
        self._last("the job can't be migrated live", self._machine(fault), None, undo)

    # -- processes ----------------------------------------------------------------------

    def crash(self, fault: Fault) -> None:
        """The caller is killed. For every other choice, the whole unit of a head goes with it."""
        caller = self._caller
        runner = self._cluster.daemon(caller.machine) if caller.machine in self._cluster.heads else None
        self._kill(caller, fault.seconds)
        if fault.choice % 2:
            self._kill(runner, fault.seconds)

    def restart_daemon(self, fault: Fault) -> None:
        self._kill(self._cluster.daemon(self._machine(fault)), fault.seconds)

    def _kill(self, process: Process | None, seconds: float) -> None:
        if process and process.alive:
            is_daemon = process.role in ("agent", "runner")
            restart = partial(self._cluster.start_daemon, process.machine) if is_daemon else lambda: None
            self._last(f"{process} is killed", process.machine, seconds if is_daemon else 0, restart)
            scheduler.end_process(process, -signal.SIGKILL)

    def interrupt(self, fault: Fault) -> None:
        """A command gets SIGTERM. Workers ignore that, and nobody sends it to a daemon by mistake."""
        if self._caller.role not in ("agent", "runner"):
            scheduler.note(f"{self._caller} gets SIGTERM", "fault")
            scheduler.send_signal(self._caller, signal.SIGTERM)

    def stall(self, fault: Fault) -> None:
        self._stall(self._caller, fault.seconds)

    def stall_daemon(self, fault: Fault) -> None:
        self._stall(self._cluster.daemon(self._machine(fault)), fault.seconds)

    def _stall(self, process: Process | None, seconds: float) -> None:
        if process and not process.stalled:
            process.stalled = True
            self._last(
                f"{process} is stopped", process.machine, seconds, partial(scheduler.end_stall, process)
            )

    def lose_reply(self, fault: Fault) -> None:
        scheduler.note(f"the next reply to {self._caller} is lost", "fault")
        network.loses_replies.append(self._caller)

    # -- the store, the repository and the job ------------------------------------------

    def store_away(self, fault: Fault) -> None:
        self._away(store.machine, fault.seconds)

    def repository_away(self, fault: Fault) -> None:
        self._away(backend.machine, fault.seconds * 2)

    def _away(self, service: Machine, seconds: float) -> None:
        if service.up:
            service.up = False
            self._last(f"the {service.name} is away", service, seconds, partial(setattr, service, "up", True))

    def damage_snapshot(self, fault: Fault) -> None:
        """The newest snapshot loses a chunk, if the running job has another one."""
        running = [tree.incarnation for tree in job.living() if tree.runs]
        last_two = self._safety.snapshots[-2:]
        usable = [snapshot for snapshot in last_two if snapshot.is_restorable]
        if len(usable) == 2 and all(snapshot.dumps[0].tree.incarnation in running for snapshot in usable):
            scheduler.note(f"{usable[1].id} loses a chunk", "fault")
            del backend.objects[usable[1].pages[fault.choice % job.size]]

    def finish(self, fault: Fault) -> None:
        """The training reaches its last step."""
        job.length = min(job.length, max((tree.step for tree in job.living()), default=0) + 2)

    def fail(self, fault: Fault) -> None:
        """A tree exits with an error of its own. Only a person may bring the job back."""
        self._safety.intent = Intent.EITHER
        machine = self._machine(fault)
        next(tree for tree in job.living() if tree.machine is machine).end(Cause.BUG, 3)

    def run_out_of_memory(self, fault: Fault) -> None:
        """The kernel kills a tree. That gives the same exit status as `take --stop`."""
        machine = self._machine(fault)
        next(tree for tree in job.living() if tree.machine is machine).end(Cause.BUG)

    def lack_file(self, fault: Fault) -> None:
        node = self._machine(fault)
        job.unfit_nodes.add(node.name)
        self._last(
            f"{node.name} lacks a file", node, fault.seconds, partial(job.unfit_nodes.remove, node.name)
        )

    def lose_record(self, fault: Fault) -> None:
        scheduler.note("the job's record is lost", "fault")
        self._cluster.record_file().unlink()

    def rewrite_as_older_release(self, fault: Fault) -> None:
        scheduler.note("an older release rewrites the job's record", "fault")
        path = self._cluster.record_file()
        unknown = ("kind", "should_run", "exit_code", "stopping", "awaits_lease")
        record = json.loads(path.read_text())
        path.write_text(json.dumps({name: value for name, value in record.items() if name not in unknown}))

    # -- the operator -------------------------------------------------------------------

    def command(self, choice: int, *words: str) -> Process | None:
        """Start a command on a head, unless that is off."""
        head = self._cluster.heads[choice % len(self._cluster.heads)]
        if not head.up:
            return None
        self.commands.append(self._cluster.start_command(head, [words[0], "--json", *words[1:]]))
        return self.commands[-1]

    def dead_nodes(self) -> list[str]:
        """Return the options that declare the nodes dead that are off."""
        return [word for node in self._cluster.nodes if not node.up for word in ("--assume-dead", node.name)]

    def type_command(self, fault: Fault) -> None:
        self.command(fault.choice, *fault.text.split())

    def recover_broken(self, fault: Fault) -> None:
        """The operator has a running job rolled back, so the end of its trees breaks no promise."""
        self._change_intent(lambda *_: Intent.RUN, fault.choice, *fault.text.split())

    def look(self, fault: Fault) -> None:
        """Put what the views say now into the transcript."""
        scheduler.start_process(Machine("", "127.77.2.2"), "look", lambda: views.note_all(self._cluster) or 0)

    def take(self, fault: Fault) -> None:
        self.command(fault.choice, "take", JOB)

    def recover(self, fault: Fault) -> None:
        self.command(fault.choice, "recover", JOB, "--proof-timeout", "20s")

    def migrate(self, fault: Fault, *more: str) -> Process | None:
        hosts = job.running_nodes()
        spares = self._spares()
        if not (hosts and spares):
            return None
        route = ["--from", hosts[fault.choice % len(hosts)], "--to", spares[fault.choice % len(spares)].name]
        return self.command(fault.choice, "migrate", JOB, *route, *more)

    def migrate_or_restart(self, fault: Fault) -> None:
        self._unable("migratable", self.migrate(fault, "--or-restart"))

    def _unable(self, ability: str, command: Process | None) -> None:
        if command:
            setattr(job, ability, False)
            command.at_exit.append(partial(setattr, job, ability, True))

    def take_and_stop_unrestorable(self, fault: Fault) -> None:
        self._unable("restorable", self.take_and_stop(fault))

    def take_and_stop(self, fault: Fault) -> Process | None:
        def outcome(command: Process, before: Intent) -> Intent:
            if command.status == 0:
                return Intent.STOPPED
            made = [snapshot for snapshot in self._safety.snapshots if snapshot.command is command]
            return Intent.EITHER if any(dump.restorable for new in made for dump in new.dumps[:1]) else before

        return self._change_intent(outcome, fault.choice, "take", JOB, "--stop")

    def stop(self, fault: Fault, *more: str) -> Process | None:
        def outcome(command: Process, _: Intent) -> Intent:
            if command.status != 0:
                return Intent.EITHER
            for tree in job.living():
                if tree.runs and tree.released and not any(maker.alive for maker in tree.incarnation.makers):
                    scheduler.fail(f"P10: `stop` has succeeded, and {tree} runs: {document_of(command)}")
            return Intent.STOPPED

        return self._change_intent(outcome, fault.choice, "stop", JOB, "--kill-after", "2s", *more)

    def restore(self, snapshot: str, nodes: Sequence[str]) -> Process | None:
        words = ["restore", snapshot, "--nodes", ",".join(nodes), *self.dead_nodes()]
        return self._change_intent(
            lambda command, _: Intent.EITHER if command.status else Intent.RUN, 0, *words
        )

    def _change_intent(
        self, outcome: Callable[[Process, Intent], Intent], choice: int, *words: str
    ) -> Process | None:
        """Run a command that stops or restores the job. An operator runs one of these at a time."""
        if self._stop_or_restore and self._stop_or_restore.alive:
            return None
        command = self._stop_or_restore = self.command(choice, *words)
        if command:
            before = self._safety.intent
            self._safety.intent = Intent.EITHER
            command.at_exit.append(lambda: setattr(self._safety, "intent", outcome(command, before)))
        return command
