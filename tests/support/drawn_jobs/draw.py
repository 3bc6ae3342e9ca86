"""What a seed chooses: a job's program, the lines before it, its handler, and what others do meanwhile.

Paths are below a case's folder. `work` is the working folder, which all nodes share, and `node` is a node's
own disk. An event strikes at a position in the program, so it finds the job and its twin at the same point.
"""

from __future__ import annotations

import random
from collections.abc import Callable, Sequence
from dataclasses import dataclass, field, replace
from posixpath import basename
from typing import Any

Operation = tuple[str, ...]
Operations = list[Operation]
WORK = "work"
STAGE = "node/stage"
"""A local folder that the job gets as an argument."""
SHARED_TMPDIR = "node/tmp"
BATCH_ID = "4711"
PRIVATE_TMPDIR = f"node/job-{BATCH_ID}"
NEIGHBOURS_FOLDER = "work/runs/seed-28"
INPUTS = ("work/config.yaml", "work/notes.txt", "work/train.py", "work/data/input.dat", "work/out/old.csv")
"""They exist before the job is submitted."""
HARMLESS = ("train.log", "train.py", "wandb", "__pycache__", "checkpoints")
"""The names at and below which files may differ. The test shares no rule with the product."""
_ROUNDS = 4


@dataclass(frozen=True)
class Stop:
    """One interruption. The job is taken at `take_at`, and ends at `end_at`."""

    take_at: int | None
    """None if it ends before its next take."""
    end_at: int
    is_save: bool = False
    """Whether the take ends it, and its handler runs. Otherwise it works on, and dies."""
    before_pause: int = 0
    """How many operations it does between the take's beginning and the pause."""
    after_pause: int = 0
    """The same, between the pause and the take's end."""
    has_new_node: bool = False
    before_take: Operations = field(default_factory=list)
    """The neighbour's operations, like the next three."""
    before_end: Operations = field(default_factory=list)
    in_queue: Operations = field(default_factory=list)
    at_restart: Operations = field(default_factory=list)
    edits: Operations = field(default_factory=list)
    """The owner's, in the queue."""


@dataclass(frozen=True)
class Case:
    seed: int
    program: Operations
    arguments: list[str]
    tmpdir: str
    is_by_hand: bool
    """Whether it is restored without a scheduler. Then its script runs only before a start from the top."""
    script: Operations
    """The lines before `srun`, or an init container."""
    handler: Operations
    stops: list[Stop]
    neighbours_arguments: list[str] | None = None
    """None if we don't know of the neighbour."""
    neighbours_end: Operations = field(default_factory=list)
    must_resume: bool = False

    def __str__(self) -> str:
        facts = {name: value for name, value in vars(self).items() if name not in ("program", "stops")}
        lines = [f"{name}: {value}" for name, value in facts.items() if value]
        stops = ({name: value for name, value in vars(stop).items() if value} for stop in self.stops)
        lines += (f"stop: {stop}" for stop in stops)
        lines += (f"{position:4} {' '.join(operation)}" for position, operation in enumerate(self.program))
        return "\n".join(lines)


@dataclass(frozen=True)
class _Habit:
    """What a job does with one file: at its first round, in each round, and at its end."""

    each: Callable[[int], Operations]
    first: Sequence[Operation] = ()
    last: Sequence[Operation] = ()


def _held(path: str, mode: str, *verbs: str) -> _Habit:
    return _Habit(lambda _: [(verb, path) for verb in verbs], [("open", path, mode)], [("close", path)])


def _closed_habits(path: str) -> list[_Habit]:
    name = basename(path)
    draft = f"{path}.tmp"
    return [
        _Habit(lambda _: [("append", path)]),
        _Habit(lambda _: [("append", path)], [("rewrite", path, "header\n")]),
        _Habit(lambda _: [("update", path)]),
        _Habit(lambda _: [("update", path), ("backdate", path)]),
        _Habit(lambda _: [("load", path), ("rewrite", draft), ("rename", draft, name)]),
        _Habit(lambda _: [("gather", path), ("rename", path, f"{name}-old.dat"), ("rewrite", path)]),
        _Habit(lambda n: [("gather", path), ("rewrite", f"{path}-{n}.dat")]),
        _Habit(
            lambda n: [("rewrite", f"{path}-{n}.dat"), ("gather", path), ("delete", f"{path}-{n - 1}.dat")]
        ),
        _Habit(lambda _: [("rewrite", path), ("load", path), ("delete", path)]),
        _Habit(lambda _: [], [("rewrite", path)]),
        _Habit(lambda _: [], [("rewrite", path), ("backdate", path)]),
        _Habit(lambda n: [("claim", f"{path}-{n}")]),
        _Habit(lambda n: [("load", path), ("rewrite", f"{path}-{n}"), ("link", path, f"{name}-{n}")]),
    ]


def _open_habits(path: str) -> list[_Habit]:
    draft = f"{path}.tmp"

    def write_and_rename(opened: str, name: str) -> Operations:
        return [("open", opened, "w"), ("write", opened), ("close", opened), ("rename", opened, name)]

    return [
        _held(path, "a", "write"),
        _held(path, "w", "write"),
        _held(path, "r+", "overwrite"),
        _held(path, "w", "empty", "write", "write"),
        _Habit(lambda _: [("open", path, "a"), ("write", path), ("write", path), ("close", path)]),
        _Habit(lambda _: [("load", path), *write_and_rename(draft, basename(path))]),
        _Habit(lambda n: write_and_rename(path, f"{basename(path)}-{n}.dat")),
    ]


def _guarded_habits(path: str, mode: str) -> list[_Habit]:
    lock = f"{path}.lock"
    database = f"{path}.db"
    connect = ("connect", database, mode)
    transaction = [("insert", database), ("commit", database)]
    return [
        _Habit(lambda _: [("lock", lock), ("load", path), ("rewrite", path), ("close", lock)]),
        _Habit(lambda _: [("update", path)], [("lock", lock)], [("close", lock)]),
        _Habit(lambda _: transaction, [connect], [("disconnect", database)]),
        _Habit(lambda _: [connect, *transaction, ("disconnect", database)]),
    ]


def _harmless_habits() -> list[_Habit]:
    def checkpoint(n: int) -> Operations:
        folder = "work/checkpoints/checkpoint-"
        return [("rewrite", f"{folder}{n}/model.pt"), ("delete", f"{folder}{n - 2}")]

    return [
        _held("work/train.log", "a", "write"),
        _Habit(lambda _: [("append", "work/out/train.log")]),
        _held("work/wandb/run-1/run.wandb", "w", "write"),
        _Habit(lambda n: [("rewrite", f"work/wandb/run-1/files/summary-{n % 2}.json")]),
        _Habit(lambda n: [("rewrite", f"work/__pycache__/module{n}.pyc")]),
        _Habit(checkpoint),
        _held("work/data/input.dat", "r", "read"),
    ]


def _program(chance: random.Random, habits: Sequence[_Habit], read_at_end: Sequence[str]) -> Operations:
    first_rounds = [chance.choice((0, 0, 0, 1, 2)) for _ in habits]
    program: Operations = [("load", "work/config.yaml")]
    for n in range(_ROUNDS):
        for habit, first_round in zip(habits, first_rounds, strict=True):
            program += habit.first if n == first_round else ()
            program += habit.each(n) if n >= first_round else ()
        program.append(("load", "work/data/input.dat"))
    program += (operation for habit in habits for operation in habit.last)
    program += ((verb, path) for path in read_at_end for verb in ("load", "gather"))
    return [*program, ("rewrite", "work/result.txt")]


def _stops(chance: random.Random, length: int) -> list[Stop]:
    def taken(earliest: int) -> Stop:
        take_at = chance.randint(earliest, earliest + (length - earliest) * chance.choice((1, 3, 3)) // 4)
        lost = chance.choice((0, 0, 1, 2, 3, 5, 9))
        end_at = min(take_at + lost, length)
        return Stop(
            take_at,
            end_at,
            is_save=end_at == take_at,
            before_pause=min(take_at - earliest, chance.choice((0, 1, 2, 3))),
            after_pause=min(end_at - take_at, chance.choice((0, 1, 2, 3))),
            has_new_node=chance.random() < 0.4,
        )

    length -= 1
    first = taken(1)
    kind = chance.random()
    if kind < 0.2:
        return [first, taken(first.end_at)]
    if kind < 0.3:
        return [
            first,
            Stop(None, min(first.take_at + chance.randint(0, 6), length), has_new_node=kind < 0.24),
        ]
    return [first]


def _some(chance: random.Random, choices: Sequence[Operations], share: float) -> Operations:
    """Return none of the choices; or, in that share of the calls, one or two."""
    count = chance.choice((1, 1, 2)) if chance.random() < share else 0
    return [operation for choice in chance.sample(choices, min(count, len(choices))) for operation in choice]


_HARMLESS_LINES = [
    [("rewrite", "work/train.log", "")],
    [("rewrite", "work/settings.json", "the same")],
    [("claim", "work/out")],
]
_HARMLESS_EDITS = [
    [("rewrite", "work/train.py")],
    [("append", "work/notes.txt")],
    [("rewrite", "work/config.yaml.new"), ("rename", "work/config.yaml.new", "config.yaml")],
    [("rewrite", "work/plots/loss.png")],
]


def _output_option(folder: str) -> list[str]:
    return [] if folder == WORK else ["--output_dir", folder.removeprefix(f"{WORK}/")]


def _with_neighbour(chance: random.Random, case: Case, choices: Sequence[Operations], share: float) -> Case:
    moments = ("before_take", "before_end", "in_queue", "at_restart")
    stops = [
        replace(stop, **{when: _some(chance, choices, share) for when in moments}) for stop in case.stops
    ]
    return replace(case, stops=stops)


def _harmless_case(chance: random.Random, plain: Case) -> Case:
    """Draw a job that has to resume: it writes harmless files, and perhaps some that we put back."""
    habits = chance.sample(_harmless_habits(), chance.randint(1, 4))
    has_neighbour = chance.random() < 0.4
    temporary = f"{PRIVATE_TMPDIR}/spool"
    if not has_neighbour and chance.random() < 0.5:
        habits.append(_held("work/rows.csv", chance.choice("aw"), "write"))
    if chance.random() < 0.4:
        habits.append(chance.choice(_closed_habits(temporary)))
    # These files are open before the first take.
    opening = [operation for habit in habits for operation in habit.first]
    program = [*opening, *_program(chance, [replace(habit, first=()) for habit in habits], [temporary])]
    rounds_end = len(program) - len(opening) - sum(len(habit.last) for habit in habits) - 3
    stops = [
        replace(stop, take_at=stop.take_at and stop.take_at + len(opening), end_at=stop.end_at + len(opening))
        for stop in _stops(chance, rounds_end)
    ]
    # At a later stop, a file that was edited in an earlier queue may as well be one that the job writes.
    stops[-1] = replace(stops[-1], edits=_some(chance, _HARMLESS_EDITS, 0.6))
    case = replace(
        plain,
        program=program,
        tmpdir=PRIVATE_TMPDIR,
        script=_some(chance, _HARMLESS_LINES, 0.5),
        handler=_some(chance, [[("rewrite", "work/checkpoints/last.ckpt")], [("delete", temporary)]], 0.5),
        stops=stops,
        must_resume=True,
    )
    if not has_neighbour:
        return case
    case = replace(case, neighbours_arguments=_output_option(NEIGHBOURS_FOLDER))
    choices = [[("append", f"{NEIGHBOURS_FOLDER}/rows.csv")], [("append", "work/other/train.log")]]
    return _with_neighbour(chance, case, choices, 0.6)


def _any_case(chance: random.Random, plain: Case) -> Case:
    folders = [WORK, WORK, WORK, "work/out", "work/out", "work/runs/seed-27/deep", STAGE]
    folders += [plain.tmpdir, f"{plain.tmpdir}/tmpk3x9q2ab"]
    names = chance.sample(["rows.csv", "state.json", "spool", "old.csv"], chance.choice((1, 1, 1, 1, 2, 3)))
    paths = [f"{chance.choice(folders)}/{name}" for name in names]
    habits = chance.sample(_harmless_habits(), chance.randint(0, 1))
    for path in paths:
        guarded = _guarded_habits(path, chance.choice(("DELETE", "WAL")))
        habits.append(chance.choice(chance.choice((_closed_habits(path), _open_habits(path), guarded))))
    staged = f"{STAGE}/input.dat"
    program = _program(chance, habits, [staged, *paths])

    path = chance.choice(paths)
    lines = [
        *_HARMLESS_LINES,
        [("rewrite", path, "")],
        [("rewrite", path, "header\n")],
        [("delete", path)],
        [("rename", path, "previous")],
        [("append", path)],
        [("delete", "work/out")],
        [("rewrite", "work/config.yaml")],
        [("rewrite", staged, "staged")],
    ]
    handlers = [[("delete", path)], [("append", path)], [("write", path)], [("update", path)]]
    handlers += [[("rewrite", "work/interrupted")], [("delete", STAGE)], [("delete", plain.tmpdir)]]
    shared = [path for path in paths if path.startswith(WORK)]
    edits = [*_HARMLESS_EDITS, [("delete", "work/notes.txt")], [("append", "work/data/input.dat")]]
    edits += ([(verb, path)] for path in shared[:1] for verb in ("append", "append", "rewrite", "delete"))
    case = replace(
        plain,
        program=program,
        script=_some(chance, lines, 0.5),
        handler=_some(chance, handlers, 0.4),
        stops=[replace(stop, edits=_some(chance, edits, 0.3)) for stop in _stops(chance, len(program))],
    )
    return _with_any_neighbour(chance, case, shared) if chance.random() < 0.45 else case


def _with_any_neighbour(chance: random.Random, case: Case, shared: Sequence[str]) -> Case:
    """Add a neighbour. If we know it, it writes only where its working folder and its arguments say."""
    folder = chance.choice((WORK, WORK, "work/out", NEIGHBOURS_FOLDER))
    # What the script empties or deletes, the neighbour loses beside the twin too.
    folder = WORK if ("delete", folder) in case.script else folder
    shared = [path for path in shared if all(not path.startswith(line[1]) for line in case.script)]
    choices = [[("append", f"{folder}/theirs.csv")], [("rewrite", f"{folder}/theirs/part.dat")]]
    if chance.random() < 0.5:
        case = replace(case, neighbours_arguments=_output_option(folder))
        shared = [path for path in shared if path.rpartition("/")[0] in (WORK, folder)]
    if not shared:
        return _with_neighbour(chance, case, choices, 0.4)
    path = shared[0]
    verbs = {verb for verb, target, *_ in case.program if target.startswith(path)}
    # A neighbour that held such a file open would write on into the deleted one, beside the twin too.
    is_deleted = ("delete", path) in (*case.handler, *(edit for stop in case.stops for edit in stop.edits))
    if "lock" in verbs:
        choices.append([("lock", f"{path}.lock"), ("update", path), ("close", f"{path}.lock")])
    elif "connect" in verbs:
        connect = next(step for step in case.program if step[0] == "connect" and step[1].startswith(path))
        choices.append([connect, *((verb, connect[1]) for verb in ("insert", "commit", "disconnect"))])
    elif ("open", path, "a") in case.program and chance.random() < 0.4 and not is_deleted:
        case = _with_neighbour(chance, case, [[("write", path)]], 0.3)
        first = replace(case.stops[0], before_take=[("open", path, "a"), *case.stops[0].before_take])
        return replace(case, stops=[first, *case.stops[1:]], neighbours_end=[("write", path)])
    else:
        choices.append([("append", path)])
    return _with_neighbour(chance, case, chance.choice((choices, choices[2:], choices[2:])), 0.3)


def plain_case(program: Operations, *stops: Stop, **facts: Any) -> Case:
    """Return a case that is written by hand. At its end, the job writes what it has read."""
    program = [*program, ("rewrite", "work/result.txt")]
    arguments = ["--stage", f"../{STAGE}"]
    return replace(Case(0, program, arguments, SHARED_TMPDIR, False, [], [], list(stops)), **facts)


def draw(seed: int) -> Case:
    chance = random.Random(f"files {seed}")  # noqa: S311
    arguments = ["--stage", f"../{STAGE}", *chance.choice(([], [], ["--output_dir", "out"]))]
    tmpdir = chance.choice((PRIVATE_TMPDIR, SHARED_TMPDIR))
    plain = Case(seed, [], arguments, tmpdir, chance.random() < 0.25, script=[], handler=[], stops=[])
    case = _harmless_case(chance, plain) if chance.random() < 0.2 else _any_case(chance, plain)
    # `take --stop` kills a job, so only a scheduler lets a handler run.
    return replace(case, handler=[]) if case.is_by_hand else case
