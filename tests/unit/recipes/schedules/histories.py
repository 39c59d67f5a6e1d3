"""Seeded histories of one scheduled job, in which processes start, stop and crash, and an operator controls the job.

A history is plain data. It does not depend on what the scheduler does, so any scheduler can play it.
"""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cache
from random import Random
from zoneinfo import ZoneInfo

# Every scheduled time is a multiple of this.
GRID = timedelta(minutes=30)
# An action begins this many seconds from a point of the grid. It takes a few seconds, and on no process's clock does it
# overlap a scheduled time or the end of the minute after that time.
ACTION_OFFSETS_S = (-40, 15, 130, 900)
SLOW_CLOCKS_S = (0, 0, 0, 45, 240)
# Celery beat forgets an entry after a week.
LENGTH_MAX = timedelta(days=6)
ACTIONS = 14
# Histories begin on a winter's day, or on the day before the clocks change in Berlin.
STARTS = [datetime(2027, month, day, tzinfo=UTC) for month, day in ((1, 12), (3, 27), (10, 30))]


@dataclass(frozen=True)
class Timetable:
    """The scheduled times of a job. It finds them by trying each point of the grid, and shares no product code."""

    minute: int
    hours: tuple[int, ...]
    zone: str = "UTC"
    # If this is set, `ScheduledTask` gets the timetable as an interval instead of a cron expression.
    every_h: int | None = None
    as_in_celery: bool = False

    def __repr__(self) -> str:
        return f"<{self.cron} {self.zone}>"

    @property
    def cron(self) -> str:
        return f"{self.minute} {'*' if len(self.hours) == 24 else ','.join(map(str, self.hours))} * * *"

    def __contains__(self, time: datetime) -> bool:
        return _is_on(self, time)

    def between(self, after: datetime, until: datetime) -> list[datetime]:
        """Return the scheduled times after `after`, up to and including `until`."""
        first = on_grid(after) + GRID
        return [time for n in range((until - first) // GRID + 1) if (time := first + n * GRID) in self]

    def latest(self, moment: datetime) -> datetime:
        return next(time for n in itertools.count() if (time := on_grid(moment) - n * GRID) in self)

    def next(self, moment: datetime) -> datetime:
        return next(time for n in itertools.count(1) if (time := on_grid(moment) + n * GRID) in self)

    def periods(self, moment: datetime) -> list[timedelta]:
        """The distances between its times in the days around `moment`."""
        times = self.between(moment - timedelta(days=2), moment + timedelta(days=2))
        return [later - earlier for earlier, later in itertools.pairwise(times)]


@cache
def _is_on(timetable: Timetable, time: datetime) -> bool:
    """Return whether `time` is a scheduled time of the timetable.

    In cron, a fixed time that a change of the clocks skips runs at the change, and a time that occurs twice runs once.
    Celery keeps the minute of a skipped time, and leaves out the repeated hour even for an hourly entry.
    """
    local = time.astimezone(zone := ZoneInfo(timetable.zone))
    if len(timetable.hours) == 24 and not timetable.as_in_celery:
        return local.minute == timetable.minute
    if local.utcoffset() > (time - 2 * GRID).astimezone(zone).utcoffset() and local.hour - 1 in timetable.hours:
        return local.minute == (timetable.minute if timetable.as_in_celery else 0)
    return local.minute == timetable.minute and local.hour in timetable.hours and not local.fold


def on_grid(moment: datetime) -> datetime:
    """Round `moment` down to a point of the grid."""
    return moment - (moment - STARTS[0]) % GRID


def every(hours: int, first: int = 0, minute: int = 0) -> Timetable:
    return Timetable(minute, tuple(range(first, 24, hours)), every_h=hours)


BERLIN = "Europe/Berlin"
# Within one family, the scheduled times coincide or are half a period apart.
FAMILIES = [
    [*(Timetable(0, hours) for hours in ((9,), (13,), (21,), (22,), (9, 21), (9, 13))), Timetable(0, (9,), BERLIN)],
    [every(1), every(1, 0, 30), every(2), every(2, 1), Timetable(30, tuple(range(24)), BERLIN)],
    [every(6), every(6, 3), every(6, 1), every(24, 9), Timetable(0, (1, 7, 13, 19), BERLIN)],
    [Timetable(30, (2,), BERLIN), Timetable(30, (1,)), Timetable(0, (9,), BERLIN), every(1, 0, 30)],
]


@dataclass(frozen=True)
class Process:
    """One scheduler process, whose clock is `slow` behind the true time."""

    name: str
    timetable: Timetable | None  # None for an instance of beat that lacks the entry
    slow: timedelta
    # Like all times of a history, this is the true time.
    started: datetime

    def __str__(self) -> str:
        return f"{self.name} {self.timetable}, {self.slow.seconds} s slow"


@dataclass(frozen=True)
class Step:
    """One event of a history."""

    at: datetime
    kind: str
    """start, stop, crash, pause, resume, request, remove; or due, when the leader's clock reaches one of its times."""
    process: Process | None
    # This is the process that leads after the step.
    leader: Process | None
    # If this is true, the run that is due lasts until the next step, which ends its process.
    hangs: bool = False


@dataclass(frozen=True)
class History:
    steps: list[Step]
    options: dict[str, bool]


def generate(seed: int, *, beat: bool) -> History:
    """Return the history of this seed, for Celery beat if `beat` is true, and otherwise for `ScheduledTask`."""
    random = Random(seed)
    family = random.choice([*FAMILIES, list(itertools.chain(*FAMILIES))])
    timetables = [replace(each, as_in_celery=beat) for each in random.sample(family, random.choice((2, 3)))]
    versions = [*timetables, None] if beat and random.random() < 0.5 else timetables
    slow_clocks_s = random.choice(((0,), SLOW_CLOCKS_S))
    options = {"skip_after_change": False} if random.random() < 0.15 else {}
    if not beat and random.random() < 0.3:
        options["at_least_once"] = True

    now = start = random.choice(STARTS) + random.randrange(48) * GRID + timedelta(minutes=15)
    steps: list[Step] = []
    # These are the candidates of the election, of which the first leads.
    queue: list[Process] = []
    version, is_paused, exists = timetables[0], False, False
    for number in range(ACTIONS):
        leader = queue[0] if queue else None
        is_served = leader is not None and leader.timetable is not None
        at = _next_moment(random, now, timetables, leader) if steps else now
        if at - start > LENGTH_MAX:
            break
        weights = {
            "start": (8, 6, 2, 0)[len(queue)],
            "stop": 3 * len(queue),
            "crash": len(queue),
            "pause": 0.5 * (exists and not is_paused and (is_served or not queue)),
            "resume": 4 * (is_paused and (is_served or not queue)),
            "request": 0.5 * is_served,
            "remove": 0.5 * (exists and not queue and not beat),
        }
        [kind], process = random.choices(list(weights), list(weights.values())), None
        if kind == "start":
            if steps and random.random() < 0.65:
                version = random.choice([each for each in versions if each != version])
            process = Process(f"p{number}", version, timedelta(seconds=random.choice(slow_clocks_s)), at)
            queue.append(process)
        elif kind in ("stop", "crash"):
            process = queue.pop(0 if random.random() < 0.85 else -1)
        is_paused = kind == "pause" or (is_paused and kind not in ("resume", "remove"))
        exists = kind != "remove"
        if is_served:
            for time in leader.timetable.between(now - leader.slow, at - leader.slow):
                hangs = not beat and process is leader and at - leader.slow - time < GRID / 2
                steps.append(Step(time + leader.slow, "due", leader, leader, hangs))
        steps.append(Step(now := at, kind, process, queue[0] if queue else None))
    if queue and (leader := queue[0]).timetable:
        for _ in range(2):
            now = leader.timetable.next(now - leader.slow) + leader.slow
            steps.append(Step(now, "due", leader, leader))
    return History(steps, options)


def _next_moment(random: Random, now: datetime, timetables: list[Timetable], leader: Process | None) -> datetime:
    """Choose the time of the next action: soon, or close to a scheduled time, or after a few scheduled times."""
    point = on_grid(now)
    if (choice := random.random()) > 0.45:
        timetable = random.choice(timetables)
        for _ in range(random.choice((1, 1, 1, 2, 3))):
            point = timetable.next(point)
        if choice > 0.8:
            point += random.randrange(8) * GRID
        if leader and leader.timetable:
            # More than three due times in a row would only make the test slower.
            point = min([point, *leader.timetable.between(now, point)[2:]])
    moments = [point + n * GRID + timedelta(seconds=each) for n in (0, 1, 2) for each in ACTION_OFFSETS_S]
    return random.choice([moment for moment in moments if moment > now][:4])
