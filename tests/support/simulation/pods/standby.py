"""A wrapped pod's first process: native/standby/{standby,pod}.c with `--pod`. Methods are named as there.

Left out are `--entry-point`, migrations, and all signals but SIGTERM and a peer's notice.
"""

from __future__ import annotations

import os
import signal
from collections import deque
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from typing import Any, NoReturn

from tests.support.simulation.containers.sockets import PacketSocket
from tests.support.simulation.containers.standby import ROOT_PID, containers, listeners
from tests.support.simulation.job import Cause
from tests.support.simulation.pods.control_plane import Pod
from tests.support.simulation.scheduler import Machine, scheduler
from tests.support.simulation.twins.job import JobCopy, Rank

_TETHER_DESCRIPTOR = 5
_RETRY = 0.5
_RESTART = 30
_SUCCESS = 3
_FAILURE = 90
_REFUSED = 3
_DRIVER_AWAY = 120
_ANSWER = 15
_HURRIED_ANSWER = 3
_AGENT_AWAY = 10
_UNTOLD_LIMIT = 5
_ASK_AGAIN = 1
_OFFER_AGAIN = 2
_LONGEST_REST = 300
_WAIT = 600
_AGAIN = -1
_STARTS = ("wait", "run", "plain", "exec", "resume", "over")

drivers: dict[Machine, Callable[[PacketSocket], None]] = {}
"""What accepts a connection to driver.sock, on each node whose driver listens."""


@dataclass
class _Start:
    answer: str = "wait"
    is_unasked: bool = False
    began: float = 0
    heard: float = 0
    next: float = 0


@dataclass
class _Offer:
    agent: PacketSocket | None = None
    is_recorded: bool = False
    is_done: bool = False
    has_complained: bool = False
    began: float = 0
    next: float = 0
    rest: float = 0


@dataclass
class _Stop:
    came: float = 0
    next: float = 0
    agent_seen: float = 0
    delivered: float = 0
    limit: float = 0
    grace: float = 0
    has_drivers_word: bool = False
    returns: bool = False


@dataclass
class _Notice:
    is_open: bool = False
    agent: PacketSocket | None = None
    came: float = 0
    next_try: float = 0


def _is_readable(socket: PacketSocket | None) -> bool:
    return socket is not None and bool(socket.messages or socket._peer_is_done)


class PodStandby:
    """One container of a wrapped pod. `twins/trees.py` restores into it as into any other.

    :param start_command: starts the pod's command as a tree.
    """

    def __init__(self, pod: Pod, copy: JobCopy, proc: Path, start_command: Callable[[], Rank]) -> None:
        self.pod = pod
        self.copy = copy
        self.memfds: list[str] = []
        self.machine = pod.machine
        self.trees: list[Rank] = []
        self.child: Rank | None = None
        self.offered_tether: PacketSocket | None = None
        self.process = scheduler.new_process(pod.machine, "standby")
        self._start_command = start_command
        _, *options = container = pod.document["spec"]["containers"][0]["command"]
        separator = options.index("--")
        own = dict(option.removeprefix("--").split("=") for option in options[:separator])
        self._own_grace = float(own["pod"].removesuffix("s"))
        self._grace = float(own["grace"].removesuffix("s"))
        self._own_fields = [f"{name}={value}" for name, value in own.items()]
        self._own_fields.append("withholds-exit=")
        self._own_fields += [f"command={word}" for word in container[separator + 2 :]]
        self._drivers_fields: list[str] = []
        self._stay = self._is_excused = False
        self._sockets: list[PacketSocket] = []
        self._signals: deque[int] = deque()
        self._tether: PacketSocket | None = None
        self._notes: PacketSocket | None = None
        self._arrivals: PacketSocket | None = None
        self._status: int | None = None
        """The job's, as of wait(2)."""
        self._early_notice = 0
        self._early_notice_came = 0.0
        self._cut_short = 0
        self._give_up = 0.0
        self._expecting = self._restored = self._leaving = self._saved = self._known = False
        self._start = _Start()
        self._offer = _Offer()
        self._stop = _Stop()
        self._notice = _Notice()
        self._folder = proc / str(self.process.pid)
        self._folder.mkdir(parents=True)
        (self._folder / "environ").write_text("PATH=/bin")
        containers[self.process.pid] = self
        self.process.handlers = dict.fromkeys((signal.SIGTERM, signal.SIGPWR), self._queue_signal)
        self.process.at_exit.append(self._end_everything)
        self._thread = scheduler.start_thread(lambda: self._exit(self._serve_pod()), self.process)

    @property
    def alive(self) -> bool:
        return self.process.alive

    # -- the kernel ---------------------------------------------------------------------

    def _queue_signal(self, number: int, _frame: object = None) -> None:
        if number not in self._signals:
            self._signals.append(number)
        scheduler.wake(self._thread)

    def _poll(self, seconds: float, *sockets: PacketSocket | None, signals: bool = True) -> bool:
        deadline = scheduler.now + seconds
        while not ((signals and self._signals) or any(map(_is_readable, sockets))):
            if scheduler.now >= deadline:
                return False
            for socket in filter(None, sockets):
                socket._waiters[:] = [self._thread]
            scheduler.block(deadline - scheduler.now)
        return True

    def _end_everything(self) -> None:
        """The kernel kills a pid namespace with its pid 1, so no cw-init writes a status."""
        for tree in self.trees:
            tree.end(Cause.CONTAINER if self.machine.up else Cause.NODE)
        for socket in list(self._sockets):
            self._close(socket)

    def _exit(self, code: int) -> NoReturn:
        scheduler.end_process(self.process, code)
        scheduler.block(None)
        raise AssertionError

    def _close(self, socket: PacketSocket | None) -> None:
        if socket:
            self._sockets.remove(socket)
            socket.close()

    # -- agent.c ------------------------------------------------------------------------

    def _send_request(self, request: str, number: float, to: Any = listeners) -> PacketSocket | None:
        if self.machine not in to:
            return None
        ours, theirs = PacketSocket.pair()
        self._sockets.append(ours)
        fields = (f"1 {request} {int(number)}", *self._own_fields, *self._drivers_fields)
        ours.put("".join(f"{field}\0" for field in fields).encode())
        to[self.machine](theirs)
        return ours

    def _receive(self, socket: PacketSocket) -> str:
        word = socket.recv().decode()
        self._log(word)
        return word

    def _log(self, word: str) -> None:
        if word.startswith("note "):
            self.copy.tell(word)
        for line in word.removeprefix("note ").splitlines():
            scheduler.note(line if word.startswith("note ") else f"<- {line}", self.process)

    # -- pod.c --------------------------------------------------------------------------

    def _ask(self, question: str, number: float, seconds: float) -> tuple[str, list[str]]:
        """Return the driver's answer, or "" if there is none, and the items before it."""
        driver = self._send_request(question, number, drivers)
        answer = ""
        items = []
        while driver and not answer and self._poll(seconds, driver, signals=False):
            word = driver.recv().decode()
            if not word:
                break
            if word.startswith("note "):
                self._log(word)
            elif word.startswith("item "):
                items.append(word.removeprefix("item "))
            else:
                answer = word
        self._close(driver)
        scheduler.note_detail(f"{question}? {answer}", self.process)
        return answer, items

    def _ask_patiently(self, question: str) -> str:
        deadline = scheduler.now + _ANSWER
        while True:
            answer, _ = self._ask(question, 0, max(0, deadline - scheduler.now))
            if answer or scheduler.now + _ASK_AGAIN >= deadline:
                return answer
            self._poll(_ASK_AGAIN, signals=False)

    def _begin_wait(self) -> None:
        start = self._start
        start.answer = "wait"
        start.began = start.heard = start.next = scheduler.now

    def _pod_start(self) -> str:
        start = self._start
        if start.answer not in ("wait", "resume") or scheduler.now < start.next:
            return start.answer
        answer, items = self._ask("start", scheduler.now - start.began, _ANSWER)
        name, _, rest = answer.partition(" ")
        start.next = scheduler.now + float(rest or 0)
        if name in _STARTS:
            start.heard = scheduler.now
            start.answer = name
            if name != "wait":
                options = [item.removeprefix("--") for item in items if item.startswith("--")]
                self._drivers_fields = [option if "=" in option else f"{option}=" for option in options]
                self._stay = "stay" in options
                self._is_excused = "excused" in options
        elif not self._drivers_fields and scheduler.now > start.heard + _DRIVER_AWAY:
            start.answer = "plain"
            start.is_unasked = True
        return start.answer

    def _read_agents_answers(self) -> None:
        offer = self._offer
        while _is_readable(offer.agent):
            word = self._receive(offer.agent)
            if word:
                offer.is_recorded |= word == "recorded"
                offer.is_done |= word == "done"
                offer.has_complained = True
                continue
            self._close(offer.agent)
            offer.agent = None
            offer.rest = 2 * offer.rest + _OFFER_AGAIN if offer.rest < _LONGEST_REST / 2 else _LONGEST_REST
            offer.next = scheduler.now + offer.rest

    def _pod_offer(self) -> None:
        start = self._start
        offer = self._offer
        if start.is_unasked and scheduler.now > start.next:
            start.is_unasked = not self._ask("started", 0, _HURRIED_ANSWER)[0]
            start.next = scheduler.now + _ANSWER
        if start.answer != "run" or not self.child:
            return
        offer.began = offer.began or scheduler.now
        self._read_agents_answers()
        if offer.is_done or self._stop.came:
            return
        if not offer.agent and scheduler.now >= offer.next:
            offer.agent = self._send_request("adopt", ROOT_PID)
            offer.next = scheduler.now + _OFFER_AGAIN
        patience = _DRIVER_AWAY if offer.agent else _AGENT_AWAY
        if not offer.has_complained and scheduler.now > offer.began + patience:
            offer.has_complained = True
            self._ask("no-agent", 0, 0)

    def _end_offer(self) -> bool:
        self._read_agents_answers()
        is_recorded = self._offer.is_recorded
        self._close(self._offer.agent)
        self._offer = _Offer()
        return is_recorded

    def _is_protected(self) -> bool:
        return self._start.answer != "plain" and (self._start.answer != "run" or self._offer.is_recorded)

    def _holds_signal(self, number: int, *, has_agent: bool) -> bool:
        stop = self._stop
        asked = scheduler.now
        if not stop.came:
            stop.came = stop.agent_seen = asked
            stop.limit = asked + _UNTOLD_LIMIT
            self._drivers_fields.append(f"signal={number:d}")
        if has_agent:
            stop.agent_seen = asked
        left = stop.limit - asked
        if stop.delivered or not self._is_protected() or left <= 0 or asked > stop.agent_seen + _AGENT_AWAY:
            return False
        if asked < stop.next:
            return True
        answer, _ = self._ask("term", asked - stop.came, min(left, _HURRIED_ANSWER))
        word, *numbers = answer.split() or [""]
        rest = 1.0
        if numbers:
            rest, limit, stop.grace = map(float, numbers)
            stop.limit = scheduler.now + limit
            stop.has_drivers_word = True
            stop.returns = word != "pass"
        stop.next = scheduler.now + rest
        return word in ("", "hold") and scheduler.now < stop.limit

    def _rest(self) -> float:
        stop = self._stop
        if not stop.came or stop.delivered:
            return _RETRY
        return min(_RETRY, max(0.0, min(stop.next, stop.limit) - scheduler.now) + 0.001)

    def _returns(self) -> bool:
        stop = self._stop
        if not self._is_protected() or not (stop.delivered or self._stay):
            return False
        answer = self._ask("exit", 0, _HURRIED_ANSWER)[0] if stop.delivered else self._ask_patiently("exit")
        if answer:
            return answer == "return"
        return bool(stop.came or stop.delivered) and (stop.returns or not stop.has_drivers_word)

    # -- standby.c ----------------------------------------------------------------------

    def _exit_code(self) -> int:
        return 128 + os.WTERMSIG(self._status) if os.WIFSIGNALED(self._status) else self._status >> 8

    def _next_signal(self) -> int:
        number = self._signals.popleft() if self._signals else 0
        if self.child and not self.child.alive:
            status = self.child.process.status
            self._status = -status if status < 0 else status << 8
            self.child = None
        return 0 if number == signal.SIGCHLD else number

    def _await_ready(self, agent: PacketSocket | None, seconds: float | None) -> bool:
        if seconds is not None:
            return self._poll(seconds, agent)
        while not self._poll(_RETRY, agent):
            if self._pod_start() != "resume" if self._arrivals else scheduler.now > self._give_up:
                return False
        return True

    def _await(self, agent: PacketSocket | None, seconds: float | None = None) -> str:
        while self._await_ready(agent, seconds):
            if _is_readable(agent):
                return self._receive(agent)
            number = self._next_signal()
            asks_to_end = number == signal.SIGTERM
            self._leaving |= asks_to_end
            if not number or self._status is not None:
                continue
            self._early_notice = number
            self._early_notice_came = scheduler.now
            if asks_to_end and self._arrivals and self._arrivals.messages:
                self._cut_short = number
                self._expecting = True
                return ""
            if asks_to_end:
                self._exit(128 + number)
        return ""

    def _follow_agent(self, agent: PacketSocket) -> None:
        while word := self._await(agent):
            if word.startswith("refused ") or word == "fork":
                self._await(None, _REFUSED)
                return
            if word.startswith("restored "):
                self._restored = True
                return
            self._expecting |= word == "expect"

    def _try_to_begin(self) -> bool:
        tether, self.offered_tether = PacketSocket.pair()
        self._sockets += [tether, self.offered_tether]
        agent = self._send_request("begin", _TETHER_DESCRIPTOR)
        self._arrivals = tether
        if agent:
            self._follow_agent(agent)
        self._arrivals = None
        if self._restored and not self._notes:
            self._notes = agent
        else:
            self._close(agent)
        self._close(self.offered_tether)
        self.offered_tether = None
        if tether.messages:
            self._tether = tether
        else:
            self._close(tether)
        return self._tether is not None

    def _pass_on(self, number: int) -> None:
        for tree in self.trees:
            if tree.alive:
                scheduler.send_signal(tree.process, number)

    def _read_tether(self) -> None:
        word, *numbers = self._tether.recv().split() or [b""]
        if not word:
            self._close(self._tether)
            self._tether = None
        elif word == b"exit":
            self._status = int(numbers[1]) or int(numbers[0]) << 8
        else:  # `begin`: what came before was a restore that failed
            self._status = None

    def _retry_notice(self) -> None:
        notice = self._notice
        notice.next_try = scheduler.now + _RETRY
        notice.is_open = notice.next_try < notice.came + self._grace

    def _send_notice(self) -> None:
        self._notice.agent = self._send_request("notice", scheduler.now - self._notice.came)
        if not self._notice.agent:
            self._retry_notice()

    def _read_answer(self) -> None:
        notice = self._notice
        word = self._receive(notice.agent)
        if word.startswith("hold ") and self._stop.came and not self._stop.has_drivers_word:
            self._stop.limit = scheduler.now + float(word.split()[1])
        if word == "done":
            notice.is_open = False
        if word:
            return
        self._close(notice.agent)
        notice.agent = None
        if notice.is_open and (self.child or self._tether):
            self._retry_notice()

    def _tend_pod(self, withheld: int) -> None:
        notice = self._notice
        self._pod_offer()
        if self._stop.delivered and scheduler.now > self._stop.delivered + (
            self._stop.grace or self._own_grace
        ):
            self._exit(128 + signal.SIGKILL)
        if withheld and not self._holds_signal(withheld, has_agent=notice.agent is not None):
            self._close(notice.agent)
            notice.agent = None
            notice.is_open = False

    def _supervise(self) -> None:
        notice = self._notice
        withheld = 0
        while self.child or self._tether or notice.agent:
            self._poll(self._rest(), self._tether, notice.agent, self._notes)
            if _is_readable(self._notes) and not self._receive(self._notes):
                self._close(self._notes)
                self._notes = None
            if _is_readable(self._tether):
                self._read_tether()
            number = self._next_signal()
            self._leaving |= number == signal.SIGTERM
            if _is_readable(notice.agent):
                self._read_answer()
            if number == signal.SIGTERM:
                withheld = number
            if number and not notice.is_open and not notice.agent:
                notice.is_open = True
                notice.came = notice.next_try = scheduler.now
            self._tend_pod(withheld)
            if notice.is_open and not notice.agent and scheduler.now >= notice.next_try:
                self._send_notice()
            if withheld and not notice.is_open and not notice.agent:
                if self.child or self._tether:
                    self._stop.delivered = self._stop.delivered or scheduler.now
                    self.memfds = ["cw-terminating"]
                self._pass_on(withheld)
                withheld = 0
        self._close(self._notes)
        self._notes = None

    def _report_end(self, code: int) -> int:
        is_killed = self._status == signal.SIGKILL
        in_doubt = self._expecting and not self._restored
        deadline = scheduler.now + (_WAIT if in_doubt else _RESTART)
        silent = 0
        while True:
            agent = self._send_request("ended", self._status)
            is_heard = is_answered = False
            while word := agent and self._await(agent):
                is_heard = True
                if word.startswith("exit "):
                    code = int(word.split()[1])
                self._saved |= word == "saved"
                self._known |= word == "has-run"
                if word == "judging":
                    self._give_up = scheduler.now + _FAILURE
                in_doubt &= not self._known
                may_stay = not self._leaving or self._cut_short
                if (word == "again" and may_stay) or (word == "none" and in_doubt):
                    code = _AGAIN
                is_answered |= word in ("again", "none") or word.startswith(("exit ", "refused "))
            self._close(agent)
            silent = silent + 1 if agent and not is_heard else 0
            is_worth_waiting = is_killed or (self._stay and self._status and not self._leaving)
            if is_answered or not is_worth_waiting or silent == 2 or scheduler.now > deadline:
                return code
            self._await(None, _RETRY)

    def _await_pods_job(self) -> str:
        self._status = None
        self._restored = self._notice.is_open = False
        self._early_notice = 0
        while True:
            how = self._pod_start()
            self._expecting = how == "resume"
            if how != "wait" and (how != "resume" or self._try_to_begin()):
                return how
            left = self._start.next - scheduler.now
            self._await(None, left + 0.001 if 0 < left < _RETRY else _RETRY)

    def _start_in_pod(self) -> None:
        self.child = self._start_command()
        self.child.process.at_exit.append(lambda: self._queue_signal(signal.SIGCHLD))
        self.trees.append(self.child)

    def _ended_for_restore(self, *, returns: bool) -> bool:
        if not self._end_offer() and not self._expecting:
            return False
        if self._leaving:
            self._drivers_fields.append("leaving=")
        if returns:
            self._drivers_fields.append("returns=")
        may_stay = not self._leaving and (returns or (self._status and (self._stay or self._expecting)))
        self._give_up = scheduler.now + (_FAILURE if self._status == signal.SIGKILL or may_stay else _SUCCESS)
        return self._report_end(0) == _AGAIN

    def _serve_pod(self) -> int:
        failure = 0
        self._begin_wait()
        while True:
            how = self._await_pods_job()
            if how == "over" or (how != "resume" and failure and not self._is_excused):
                return failure if failure and not self._is_excused else 128 + signal.SIGTERM
            if how != "resume":
                failure = 0
                self._start_in_pod()
            is_recent = self._early_notice and scheduler.now < self._early_notice_came + _RESTART
            if self._cut_short or is_recent:
                self._queue_signal(self._cut_short or self._early_notice)
            self._supervise()
            has_run = how != "resume" or self._restored
            restore_was_cut_off = not has_run and self._status is None
            if self._status is None:
                self._status = int(signal.SIGKILL)
            self._saved = self._known = False
            returns = os.WIFEXITED(self._status) and self._returns()
            stays = restore_was_cut_off or self._ended_for_restore(returns=returns)
            if self._leaving:
                is_hidden = self._saved or stays or (returns and self._exit_code() <= 1)
                return 128 + signal.SIGTERM if is_hidden else self._exit_code()
            if returns and not stays:
                return self._exit_code() or 128 + signal.SIGTERM
            if not stays:
                is_own_end = self._known or not self._status or not self._stay
                if is_own_end and self._start.answer != "plain":
                    self._ask_patiently("ended")
                return self._exit_code()
            if has_run or self._known:
                failure = 0 if self._saved else self._exit_code()
                self._begin_wait()
