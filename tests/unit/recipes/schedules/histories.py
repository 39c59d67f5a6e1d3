"""Seeded histories of one job. They do not depend on what the scheduler does, so any scheduler can play them."""

from __future__ import annotations

import itertools
from dataclasses import dataclass, replace
from datetime import UTC, datetime, timedelta
from functools import cache
from random import Random
from zoneinfo import ZoneInfo

GRID = timedelta(minutes=30)  # every scheduled time is a multiple of this
# Seconds from a point of the grid. By no clock does an action, which takes a few seconds, straddle a scheduled time or
# the minute after it.
ACTION_OFFSETS_S = (-40, 15, 130, 900)
SLOW_CLOCKS_S = (0, 0, 0, 45, 240)
LENGTH_MAX = timedelta(days=6)  # beat forgets an entry after a week
ACTIONS = 14
# A winter's day, and the days before the clocks change in Berlin.
STARTS = [datetime(2027, month, day, tzinfo=UTC) for month, day in ((1, 12), (3, 27), (10, 30))]


@dataclass(frozen=True)
class Timetable:
    """Finds its times by trying each point of the grid, and shares no code with the schedulers."""

    minute: int
    hours: tuple[int, ...]
    zone: str = "UTC"
    every_h: int | None = None  # if it is given to `ScheduledTask` as an interval
    as_in_celery: bool = False

    def __repr__(self) -> str:
        return f"<{self.cron} {self.zone}>"

    @property
    def cron(self) -> str:
        return f"{self.minute} {'*' if len(self.hours) == 24 else ','.join(map(str, self.hours))} * * *"

    def __contains__(self, time: datetime) -> bool:
        return _is_on(self, time)

    def between(self, after: datetime, until: datetime) -> list[datetime]:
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
    """In cron, a fixed time that the clocks skip follows the change, and one that they repeat counts once.

    Celery keeps the minute of a skipped time, and leaves out the repeated hour even for an hourly entry.
    """
    local = time.astimezone(zone := ZoneInfo(timetable.zone))
    if len(timetable.hours) == 24 and not timetable.as_in_celery:
        return local.minute == timetable.minute
    if local.utcoffset() > (time - 2 * GRID).astimezone(zone).utcoffset() and local.hour - 1 in timetable.hours:
        return local.minute == (timetable.minute if timetable.as_in_celery else 0)
    return local.minute == timetable.minute and local.hour in timetable.hours and not local.fold


def on_grid(moment: datetime) -> datetime:
    return moment - (moment - STARTS[0]) % GRID


def every(hours: int, first: int = 0, minute: int = 0) -> Timetable:
    return Timetable(minute, tuple(range(first, 24, hours)), every_h=hours)


BERLIN = "Europe/Berlin"
FAMILIES = [  # within one, times coincide or are half a period apart
    [*(Timetable(0, hours) for hours in ((9,), (13,), (21,), (22,), (9, 21), (9, 13))), Timetable(0, (9,), BERLIN)],
    [every(1), every(1, 0, 30), every(2), every(2, 1), Timetable(30, tuple(range(24)), BERLIN)],
    [every(6), every(6, 3), every(6, 1), every(24, 9), Timetable(0, (1, 7, 13, 19), BERLIN)],
    [Timetable(30, (2,), BERLIN), Timetable(30, (1,)), Timetable(0, (9,), BERLIN), every(1, 0, 30)],
]


@dataclass(frozen=True)
class Process:
    name: str
    timetable: Timetable | None  # None for an instance of beat that lacks the entry
    slow: timedelta
    started: datetime  # like all times of a history, by a clock that is right

    def __str__(self) -> str:
        return f"{self.name} {self.timetable}, {self.slow.seconds} s slow"


@dataclass(frozen=True)
class Step:
    at: datetime
    kind: str
    """start, stop, crash, pause, resume, request, remove; or due, when the leader's clock reaches one of its times."""
    process: Process | None
    leader: Process | None  # afterwards
    hangs: bool = False  # the run that is due lasts until the next step, which ends its process


@dataclass(frozen=True)
class History:
    steps: list[Step]
    options: dict[str, bool]


def generate(seed: int, *, beat: bool) -> History:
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
    queue: list[Process] = []  # of the election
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
    """Soon, or close to a scheduled time, or after a few of them."""
    point = on_grid(now)
    if (choice := random.random()) > 0.45:
        timetable = random.choice(timetables)
        for _ in range(random.choice((1, 1, 1, 2, 3))):
            point = timetable.next(point)
        if choice > 0.8:
            point += random.randrange(8) * GRID
        if leader and leader.timetable:
            point = min([point, *leader.timetable.between(now, point)[2:]])  # more would only cost time
    moments = [point + n * GRID + timedelta(seconds=each) for n in (0, 1, 2) for each in ACTION_OFFSETS_S]
    return random.choice([moment for moment in moments if moment > now][:4])
