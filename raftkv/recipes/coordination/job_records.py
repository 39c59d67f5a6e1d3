"""What the cluster remembers about a job: its keys, their format, and what they say about the job. No I/O.

A scheduled job keeps everything below `<name>/.schedule/`:

    leader/<lease>      the election
    done                the last scheduled time that must not run again
    record              a `Record`, as JSON; each new leader writes it
    runs/<number>       a `JobRun` and the fencing token of its leader, as JSON
    control/paused      exists while the job is paused; holds the time of the request
    control/requested   exists while a run on request is waiting; holds the time of the request

Only the first two decide whether a scheduled time has been done, and earlier releases know only those.

The election of a leader-only job is `<name>/<lease>`. etcd's clients would take a permanent key there for a leader that
never resigns, so its `record` and `runs/` are next to it, below `<name>.raftkv-job/`.

A job of a `JobGroup` is named `<group>/<job>`, and its `record` has a `plan`. It has only `record` and `runs/` of its
own. Its election is `<group>/.group/leader`, and its `control/` is `<group>/.group/control/<job>/`. There, the
keys `running/<fence>.<number>` reserve the job for the runs that a former leader is still finishing.

Readers ignore JSON members that they do not know.
"""

from __future__ import annotations

import json
from collections.abc import Sequence
from dataclasses import asdict, dataclass, replace
from datetime import UTC, datetime, timedelta
from typing import Any, Final, Literal, TypeAlias, TypeVar, get_args

from raftkv.client import ConfigError, KeyValue, Text
from raftkv.client.for_recipes import to_bytes
from raftkv.common.pickles import loads_older_pickles
from raftkv.recipes.coordination import owing, timetables
from raftkv.recipes.support.names import recipe_key_prefix

T = TypeVar("T")
Kind: TypeAlias = Literal["scheduled", "leader"]
Outcome: TypeAlias = Literal["running", "succeeded", "failed", "interrupted", "missed", "unknown"]
INFIXES: Final[dict[Kind, bytes]] = {"scheduled": b"/.schedule/", "leader": b".raftkv-job/"}
RUNS_MAX: Final = 50
ERROR_BYTES_MAX: Final = 600
OVERDUE_AFTER: Final = timedelta(seconds=60)  # allows for a failover, and for clocks that differ
ZONES_APART: Final = timedelta(hours=24)  # no time zone differs from UTC by more
RECOVERED_AFTER: Final = timedelta(seconds=60)  # a leader-only job that has run this long is over its last failure
DAMAGE: Final = (ValueError, TypeError, KeyError, OverflowError, RecursionError)
"""What the decoders raise."""


class JobFailed(Exception):
    """Raise this in a job to fail the run with exactly this error text, without the type or a traceback.

    If the text is long, the run record keeps its beginning and its end.
    """


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class JobRun:
    """The record of one run of a job, or of consecutive missed runs. All times are in UTC."""

    outcome: Outcome
    """`interrupted`: the process died, stopped or lost leadership. `missed`: the time passed without a run.
    `unknown`: the time was marked as done by a process that kept no record, or the record is damaged."""
    scheduled: datetime | None = None
    """The scheduled time, or the time of the request if `manual`. None for a leader-only job."""
    started: datetime | None = None
    runner: str = ""
    """The process that ran it: its `owner` or `value`, by default `HOST:PID`."""
    duration_s: float | None = None
    """None if the run has not ended, or if nobody could record its end."""
    error: str = ""
    """`Type: message`, shortened, or why the time was missed. It may contain any character."""
    manual: bool = False
    """Whether `run_now` requested it."""
    count: int = 1
    """How many consecutive times were missed, up to and including `scheduled`. Counting stops at 1000."""
    by_change: bool = False
    """Whether a change of the schedule has cancelled this `missed` time, which may lie ahead. It needs no attention."""


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class Job:
    """A `ScheduledTask`, `LeaderTask` or job of a `JobGroup`, as the cluster knew it at `as_of`. Times are in UTC."""

    name: bytes
    kind: Kind
    as_of: datetime
    """When it was read, by the reader's clock."""
    schedule: str = ""
    """For display, such as "every 60 s". Empty for a leader-only job, and if only earlier releases have run the job."""
    runner: str | None = None
    """The process that leads, or None. A process of an earlier release has no name, unless it was given one."""
    standby: tuple[str, ...] = ()
    """The other processes, in the order in which they would take over."""
    next_time: datetime | None = None
    """The first scheduled time that is not done; in the past if the job is late. None if paused or unknown."""
    paused: bool = False
    requested: bool = False
    """Whether a run that `run_now` requested is waiting."""
    running: JobRun | None = None
    history: tuple[JobRun, ...] = ()
    """The latest entries, newest first, without `running`. In a `JobGroup`, earlier runs may be in progress too."""
    fault: str = ""
    """What is wrong with the job's keys, or what they cannot tell, if anything."""
    retired: bool = False
    """Whether the leader of its `JobGroup` lacks the job. Another version of the application may still have it."""

    @property
    def name_text(self) -> str:
        """The name for display. Bytes that are not UTF-8 become escapes."""
        return self.name.decode(errors="backslashreplace")

    @property
    def attention(self) -> str | None:
        """Why somebody should look at this job, or None if all is well. It may quote an error text.

        A scheduled job needs attention if its last run failed, was interrupted or was missed. Runs that a change of the
        schedule has skipped do not count. The job also needs attention if it has no process and is not paused, or if
        its next run is more than 60 s overdue by this machine's clock.

        A leader-only job needs attention after a failed run, until the next run has lasted 60 s or has stopped without
        failing. It also needs attention if it has no process, unless its last run succeeded.

        Any job needs attention if it is `retired`, or if its state cannot be determined. The state is unknown if the
        job's records are damaged, if a role or quota has refused the records of a scheduled job, or if this machine
        lacks the job's time zone.
        """
        last = next((run for run in self.history if run.outcome != "running" and not run.by_change), None)
        reasons = [self.fault] if self.fault else []
        if self.kind == "scheduled":
            went_wrong = last is not None and last.outcome in ("failed", "interrupted", "missed")
            needs_process = not self.paused
        else:  # being interrupted is how such a job ordinarily moves to another process
            since = self.running.started if self.running else None
            recovered = since is not None and self.as_of - since > RECOVERED_AFTER
            went_wrong = last is not None and last.outcome == "failed" and not recovered
            needs_process = last is None or last.outcome != "succeeded"
        if self.retired:
            reasons.append("the active scheduler does not have this job")
        elif self.runner is None and needs_process:
            reasons.append("no process is left to run it")
        if self.next_time is not None and self.as_of - self.next_time > OVERDUE_AFTER:
            reasons.append(f"overdue since {self.next_time:%Y-%m-%d %H:%M:%S} UTC")
        if last is not None and went_wrong:
            verb = "failed" if last.outcome == "failed" else f"was {last.outcome}"
            reasons.append(f"the last run {verb}: {last.error}" if last.error else f"the last run {verb}")
        elif last is not None and last.outcome == "unknown":
            reasons.append("the outcome of the last run is unknown")
        return "; ".join(reasons) or None


@dataclass(frozen=True, slots=True)
class JobPlan:
    """What another scheduler intends for one of its jobs. See `JobGroup.publish`."""

    schedule: str
    """For display."""
    next_time: datetime | None = None
    paused: bool = False
    """Whether the scheduler itself has paused the job, which `Jobs.resume` cannot undo."""
    controllable: bool = True
    """If False, `Jobs` refuses to pause the job or to run it."""


@dataclass(frozen=True, slots=True)
class Record:
    """What a leader says about the job."""

    fence: int
    """The leader's fencing token."""
    schedule: timetables.Settings | None = None
    done: datetime | None = None
    """The scheduled times up to this one need no further entry in the history."""
    plan: JobPlan | None = None
    """Only for a job of a `JobGroup`."""
    retired: bool | None = None
    """See `Job.retired`."""
    skip_until: datetime | None = None
    kept: datetime | None = None
    """These two are the `owing.Ledger` that the last change of `schedule` has left."""


class JobKeys:
    """The keys of one job."""

    def __init__(self, name: Text, kind: Kind, *, grouped: bool = False) -> None:
        self.name: Final = to_bytes(name, "name")
        self.kind: Final = kind
        self.prefix: Final = recipe_key_prefix(name, "schedule") if kind == "scheduled" else self.name + INFIXES[kind]
        group, _, member = self.name.rpartition(b"/")
        shared = group + b"/.group/" if grouped else self.prefix
        self.election: Final = shared + b"leader" if kind == "scheduled" else self.name
        self.done: Final = self.prefix + b"done"
        self.record: Final = self.prefix + b"record"
        self.runs: Final = self.prefix + b"runs/"
        self.control: Final = shared + b"control/" + (member + b"/" if grouped else b"")
        self.paused: Final = self.control + b"paused"
        self.requested: Final = self.control + b"requested"
        self.reservations: Final = self.control + b"running/"

    def run(self, number: int) -> bytes:
        """Return the key of an entry in the history."""
        return self.runs + b"%012d" % number

    def number_of(self, key: bytes) -> int | None:
        """The inverse of `run`. Return None for any other key, which must not pass for the newest entry."""
        digits = key[len(self.runs) :]
        return int(digits) if key.startswith(self.runs) and len(digits) == 12 and digits.isdigit() else None


def job_of_key(key: bytes) -> tuple[bytes, Kind] | None:
    """Return the name and kind of the job whose existence `key` proves, if any."""
    if key.endswith((b"/.schedule/done", b"/.schedule/record")):
        return key.rpartition(INFIXES["scheduled"])[0], "scheduled"
    if key.endswith(INFIXES["leader"] + b"record"):
        return key.rpartition(INFIXES["leader"])[0], "leader"
    return None


def error_text(error: BaseException) -> str:
    """Return `Type: message`, shortened."""
    try:
        message = str(error)
    except Exception:  # noqa: BLE001 - the user's `__str__`
        message = ""
    parts = [message] if isinstance(error, JobFailed) and message else [type(error).__name__, message]
    return shortened(": ".join(filter(None, parts)))


def shortened(text: str, bytes_max: int = ERROR_BYTES_MAX) -> str:
    """Cut the middle out of a long text."""
    data = text.encode(errors="backslashreplace")
    if len(data) > bytes_max:
        data = data[: bytes_max // 3] + b" ... " + data[bytes_max // 3 + 5 - bytes_max :]
    return data.decode(errors="ignore")


def runner_text(value: bytes) -> str:
    """Return a candidate's value for display."""
    return shortened(value.decode(errors="backslashreplace"), 200)


def encode(what: Record | JobRun, **more: object) -> bytes:
    """Return the value of a `record` key or of an entry in `runs/`."""
    members = {name: value for name, value in asdict(what).items() if value not in (None, "")} | more
    if not members.get("by_change"):
        members.pop("by_change", None)
    return json.dumps(members, default=datetime.isoformat, ensure_ascii=False, separators=(",", ":")).encode()


def decode_time(text: str | bytes) -> datetime:
    """Parse a stored time."""
    return datetime.fromisoformat(text.decode() if isinstance(text, bytes) else text).astimezone(UTC)


def decode_settings(stored: object) -> timetables.Settings:
    """Convert the JSON object of a timetable."""
    types = {"every": float, "offset": float, "cron": str, "timezone": str}
    return timetables.Settings(**_members(_checked(stored, dict), types))


def decode_record(value: bytes) -> Record:
    """Parse the value of a `record` key."""
    members = _checked(json.loads(value), dict)
    schedule = None if (stored := members.get("schedule")) is None else decode_settings(stored)
    plan = None
    if (stored := members.get("plan")) is not None:
        types = {"schedule": str, "next_time": datetime, "paused": bool, "controllable": bool}
        plan = JobPlan(**_members(_checked(stored, dict), types))
    types = {"fence": int, "done": datetime, "retired": bool, "skip_until": datetime, "kept": datetime}
    return Record(schedule=schedule, plan=plan, **_members(members, types))


def plan_in(record: KeyValue | None) -> JobPlan | None:
    """Return the plan in a `record` key, if the job belongs to a `JobGroup`."""
    try:
        return None if record is None else decode_record(record.value).plan
    except DAMAGE:
        return None


def decode_run(item: KeyValue) -> tuple[JobRun, int]:
    """Parse an entry in `runs/`. Return the run and its leader's fencing token. Damage gives the outcome `unknown`."""
    types = {"outcome": str, "scheduled": datetime, "started": datetime, "runner": str, "duration_s": float}
    try:
        members = _checked(json.loads(item.value), dict)
        run = JobRun(**_members(members, types | {"error": str, "manual": bool, "count": int, "by_change": bool}))
        fence = _checked(members["fence"], int)
    except DAMAGE:
        return JobRun("unknown", error=f"the key {item.key!r} is damaged"), 0
    return (run if run.outcome in get_args(Outcome) else replace(run, outcome="unknown")), fence


def _checked(value: object, kind: type[T]) -> T:
    if not isinstance(value, kind):
        raise TypeError(value)
    return value


def _members(stored: dict[str, Any], types: dict[str, type]) -> dict[str, Any]:
    members: dict[str, Any] = {}
    for name, kind in types.items():
        if (value := stored.get(name)) is None:
            continue
        if kind is datetime:
            members[name] = decode_time(value)
        elif kind is float:
            members[name] = timedelta(seconds=value).total_seconds()  # refuses NaN and infinity
        else:
            members[name] = shortened(_checked(value, str)) if kind is str else _checked(value, kind)
    return members


def entry_for(not_run: owing.NotRun) -> JobRun:
    """Return the entry for times that are not run."""
    return JobRun("missed", not_run.scheduled, error=not_run.reason, count=not_run.number, by_change=not_run.by_change)


def unrecorded_run(done: datetime | None, record: Record | None, runs: Sequence[JobRun]) -> JobRun | None:
    """Return an entry for the time `done`, if the history does not account for it."""
    known = [record.done if record else None, *(run.scheduled for run in runs if not (run.manual or run.by_change))]
    if done is None or any(time is not None and time >= done for time in known):
        return None
    return JobRun("unknown", done)


def grouped_job_from(
    keys: JobKeys, plan: JobPlan, items: Sequence[KeyValue], candidates: Sequence[KeyValue], now: datetime
) -> Job:
    """Like `job_from` for a job of a `JobGroup`, whose runs may overlap. `items` includes the keys of `control/`."""
    present = {item.key: item for item in items}
    alive = {b"%d" % leader.create_revision for leader in candidates[:1]}
    alive |= {key[len(keys.reservations) :].partition(b".")[0] for key in present if key.startswith(keys.reservations)}
    stored = [decode_run(item) for item in reversed(items) if keys.number_of(item.key) is not None]
    runs = [
        replace(run, outcome="interrupted") if run.outcome == "running" and b"%d" % fence not in alive else run
        for run, fence in stored
    ]
    running = next((run for run in runs if run.outcome == "running"), None)
    retired = bool(decode_record(present[keys.record].value).retired)
    names = [] if retired else [runner_text(candidate.value) for candidate in candidates]
    paused = plan.paused or keys.paused in present
    return Job(
        keys.name,
        keys.kind,
        now,
        schedule=plan.schedule,
        runner=names[0] if names else None,
        standby=tuple(names[1:]),
        next_time=None if paused else plan.next_time,
        paused=paused,
        requested=keys.requested in present,
        running=running,
        history=tuple(run for run in runs if run is not running)[:RUNS_MAX],
        retired=retired,
    )


def job_from(keys: JobKeys, items: Sequence[KeyValue], candidates: Sequence[KeyValue], now: datetime) -> Job | None:
    """Interpret the keys below `keys.prefix`. `candidates` are those of the election, oldest first."""
    by_key = {item.key: item for item in items}
    if keys.record not in by_key and keys.done not in by_key:
        return None
    faults = []
    record = None
    done = None
    try:
        record = decode_record(by_key[keys.record].value) if keys.record in by_key else None
    except DAMAGE:
        faults.append(f"the key {keys.record!r} is damaged; the next process to lead replaces it")
    try:
        done = decode_time(by_key[keys.done].value) if keys.done in by_key else None
    except DAMAGE:
        faults.append(f"the key {keys.done!r} does not hold a time; delete it")

    leader_fence = candidates[0].create_revision if candidates else None
    stored = [decode_run(item) for item in items if keys.number_of(item.key) is not None]
    is_running = bool(stored) and stored[-1][0].outcome == "running" and stored[-1][1] == leader_fence
    running = stored.pop()[0] if is_running else None
    # A process that has lost leadership cannot write, so its last run still says "running".
    runs = [replace(run, outcome="interrupted") if run.outcome == "running" else run for run, _ in stored]
    paused = by_key.get(keys.paused)
    if (record is None or record.fence != leader_fence) and (unrecorded := unrecorded_run(done, record, runs)):
        runs.append(unrecorded)
        if paused and candidates and by_key[keys.done].mod_revision > max(paused.mod_revision, leader_fence or 0):
            faults.append("it is paused, but a process of an earlier release runs it anyway")

    next_time = None
    if record and record.schedule and done and not paused:
        times = [run.scheduled for run in (*runs, running) if run and run.scheduled and not run.manual]
        recorded = max([record.done or done, *times])
        if running and running.scheduled and not running.manual:
            done = max(done, running.scheduled)  # `at_least_once` marks it only afterwards
        try:
            if record.schedule.has_private_zone:
                in_utc = replace(record.schedule, timezone=None).timetable()
                if now - in_utc(max(done, record.skip_until or done) + ZONES_APART).next > ZONES_APART:
                    faults.append(f"it has not run since {done:%Y-%m-%d %H:%M:%S} UTC, so it is overdue")
            else:
                times_around = record.schedule.timetable()
                next_time = owing.Ledger(done, record.skip_until, record.kept).next(times_around)
                if recorded < done and now - times_around(recorded).next > OVERDUE_AFTER:
                    faults.append(f"its runs since {recorded:%Y-%m-%d %H:%M:%S} UTC were not recorded")
        except (ConfigError, StopIteration, *DAMAGE) as error:  # such as a time zone that this machine lacks
            faults.append(f"this machine cannot tell whether it is overdue: {error}")
    elif keys.kind == "scheduled" and not (faults or paused or (record and record.schedule)):
        faults.append("its schedule is not recorded, so it may be overdue")
    names = [runner_text(candidate.value) for candidate in candidates]
    return Job(
        keys.name,
        keys.kind,
        now,
        schedule=str(record.schedule) if record and record.schedule else "",
        runner=names[0] if names else None,
        standby=tuple(names[1:]),
        next_time=next_time,
        paused=paused is not None,
        requested=keys.requested in by_key,
        running=running,
        history=tuple(reversed(runs[-RUNS_MAX:])),
        fault="; ".join(faults),
    )
