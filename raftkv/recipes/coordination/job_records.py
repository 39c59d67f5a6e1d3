"""The keys in which the cluster stores a job, their format, and their interpretation. This module does no I/O.

A scheduled job keeps everything below `<name>/.schedule/`:

    leader/<lease>      the election
    done                the last scheduled time that must not run again
    record              a `Record`, as JSON; each new leader writes it
    runs/<number>       a `JobRun` and the fencing token of its leader, as JSON
    control/paused      exists while the job is paused; holds the time of the request
    control/requested   exists while a run on request is waiting; holds the time of the request

Only `leader/` and `done` decide whether a scheduled time has been done.

The election of a leader-only job is `<name>/<lease>`. etcd's clients would mistake a permanent key under `<name>/` for
a leader that never resigns, so the job's `record` and `runs/` are below `<name>.raftkv-job/` instead.

A job of a `JobGroup` is named `<group>/<job>`, and its `record` has a `plan`. It has only `record` and `runs/` of its
own. Its election is `<group>/.group/leader`, and its `control/` is `<group>/.group/control/<job>/`. Under that prefix,
the keys `running/<fence>.<number>` reserve the job for the runs that a former leader is still finishing.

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
from raftkv.recipes.coordination import owing, restores, timetables
from raftkv.recipes.support.names import recipe_key_prefix

T = TypeVar("T")
Kind: TypeAlias = Literal["scheduled", "leader"]
Outcome: TypeAlias = Literal["running", "succeeded", "failed", "interrupted", "missed", "unknown"]
INFIXES: Final[dict[Kind, bytes]] = {"scheduled": b"/.schedule/", "leader": b".raftkv-job/"}
RUNS_MAX: Final = 50
ERROR_BYTES_MAX: Final = 600
# A job counts as overdue once its next run is this late. The margin allows for a failover and for clocks that differ.
OVERDUE_AFTER: Final = timedelta(seconds=60)
# An upper bound on the difference between any time zone and UTC.
ZONES_APART: Final = timedelta(hours=24)
# Once the current run of a leader-only job has lasted this long, the job's last failure no longer needs attention.
RECOVERED_AFTER: Final = timedelta(seconds=60)
DAMAGE: Final = (ValueError, TypeError, KeyError, OverflowError, RecursionError)
"""The exceptions that `decode_time`, `decode_settings` and `decode_record` raise if a stored value is damaged."""


class JobFailed(Exception):
    """Raise this in a job to fail the run with exactly this error text, without the type or a traceback.

    If the text is long, the run record keeps its beginning and its end.
    """


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class JobRun:
    """The record of one run of a job, or of consecutive missed runs. All times are in UTC."""

    outcome: Outcome
    """How the run has ended, or `running`. The less obvious values are:

    - `interrupted`: the process died, stopped or lost leadership during the run.
    - `missed`: the scheduled time passed without a run.
    - `unknown`: the time was marked as done by a process that kept no run record, or the run record is damaged.
    """
    scheduled: datetime | None = None
    """The scheduled time, or the time of the request if `manual`. None for a leader-only job."""
    started: datetime | None = None
    runner: str = ""
    """The name of the process that ran the job: its task's `owner` or `value` argument, by default `HOST:PID`."""
    duration_s: float | None = None
    """The run's duration in seconds. None if the run has not ended, or if no process could record its end."""
    error: str = ""
    """The run's error as a shortened `Type: message`, or the reason for a missed run. It may contain any character."""
    manual: bool = False
    """Whether the run was requested with `Jobs.run_now`."""
    count: int = 1
    """How many consecutive times were missed, up to and including `scheduled`. Counting stops at 1000."""
    by_change: bool = False
    """Whether this `missed` run was skipped because the schedule has changed.

    Its scheduled time may be in the future. Such a run needs no attention.
    """


@loads_older_pickles
@dataclass(frozen=True, slots=True)
class Job:
    """The state of a `ScheduledTask`, a `LeaderTask` or a job of a `JobGroup` at the time `as_of`. Times are in UTC."""

    name: bytes
    kind: Kind
    as_of: datetime
    """The time at which this state was read from the cluster, by the reader's clock."""
    schedule: str = ""
    """The schedule as text for display, such as "every 60 s".

    It is empty for a leader-only job, and for a job that has no record of its schedule.
    """
    runner: str | None = None
    """The name of the process that leads the job, or None if there is no such process."""
    standby: tuple[str, ...] = ()
    """The names of the processes that stand by, in the order in which they would take over from the leader."""
    next_time: datetime | None = None
    """The first scheduled time that is not done yet, or None if the job is paused or the time is unknown.

    The time is in the past if the job is late.
    """
    paused: bool = False
    requested: bool = False
    """Whether a run that `run_now` requested is waiting."""
    running: JobRun | None = None
    history: tuple[JobRun, ...] = ()
    """The latest run records, newest first, except for the run in `running`.

    For a job of a `JobGroup`, some of these runs may still be in progress too.
    """
    fault: str = ""
    """A description of what is wrong with the job's keys, or of what cannot be determined from them, or else ""."""
    retired: bool = False
    """Whether the job belongs to a `JobGroup` whose current leader does not have this job.

    Another version of the application may still have the job.
    """

    @property
    def name_text(self) -> str:
        """The job's name as text for display. Bytes that are not valid UTF-8 are shown as backslash escapes."""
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
        else:
            # An interrupted run needs no attention, because that is how a leader-only job normally moves to another
            # process.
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
    """The schedule and status of one job of another scheduler, which `JobGroup.publish` passes on to `Jobs`."""

    schedule: str
    """The schedule as text for display, such as "every hour"."""
    next_time: datetime | None = None
    paused: bool = False
    """Whether the scheduler itself has paused the job, which `Jobs.resume` cannot undo."""
    controllable: bool = True
    """If False, `Jobs` refuses to pause the job or to run it."""


@dataclass(frozen=True, slots=True)
class Record:
    """The value of a job's `record` key, in which the leader describes the job."""

    fence: int
    """The leader's fencing token."""
    schedule: timetables.Settings | None = None
    done: datetime | None = None
    """The scheduled times up to this time need no further run record."""
    plan: JobPlan | None = None
    """The plan that the job's scheduler has published. Only a job of a `JobGroup` has a plan."""
    retired: bool | None = None
    """Whether the job is missing from the jobs that its `JobGroup`'s leader has published; see `Job.retired`."""
    skip_until: datetime | None = None
    kept: datetime | None = None
    """After a change of `schedule`, the scheduled times up to `skip_until` are skipped, except for `kept`.

    `skip_until` and `kept` are copied from the `owing.Ledger` that resulted from the last change.
    """


class JobKeys:
    """The names of the keys and key prefixes under which one job is stored."""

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
        """Return the key of the run record with this number."""
        return self.runs + b"%012d" % number

    def number_of(self, key: bytes) -> int | None:
        """Return the number of the run record with this key, or None if `key` is not the key of a run record.

        A stray key under `runs/` must not be mistaken for the newest run record.
        """
        digits = key[len(self.runs) :]
        return int(digits) if key.startswith(self.runs) and len(digits) == 12 and digits.isdigit() else None


def job_of_key(key: bytes) -> tuple[bytes, Kind] | None:
    """Return the name and kind of the job if `key` is a job's `record` or `done` key, and otherwise None."""
    if key.endswith((b"/.schedule/done", b"/.schedule/record")):
        return key.rpartition(INFIXES["scheduled"])[0], "scheduled"
    if key.endswith(INFIXES["leader"] + b"record"):
        return key.rpartition(INFIXES["leader"])[0], "leader"
    return None


def error_text(error: BaseException) -> str:
    """Return the error as `Type: message`, shortened if it is long. A `JobFailed` gives only its message."""
    try:
        message = str(error)
        if isinstance(error, BaseExceptionGroup):
            message = f"{error.message}: {'; '.join(map(error_text, error.exceptions))}"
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
    """Return the value of an election candidate's key as shortened text for display."""
    return shortened(value.decode(errors="backslashreplace"), 200)


def encode(what: Record | JobRun, **more: object) -> bytes:
    """Encode `what` as JSON, for a `record` key or a key under `runs/`. `more` holds additional JSON members."""
    members = {name: value for name, value in asdict(what).items() if value not in (None, "")} | more
    if not members.get("by_change"):
        members.pop("by_change", None)
    return json.dumps(members, default=datetime.isoformat, ensure_ascii=False, separators=(",", ":")).encode()


def decode_time(text: str | bytes) -> datetime:
    """Parse a stored time."""
    return datetime.fromisoformat(text.decode() if isinstance(text, bytes) else text).astimezone(UTC)


def decode_settings(stored: object) -> timetables.Settings:
    """Convert the stored JSON object of a schedule to `timetables.Settings`."""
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
    """Parse a key under `runs/`, and return the run and its leader's fencing token.

    If the value is damaged, return a run with the outcome `unknown`.
    """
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
            # The conversion through `timedelta` rejects NaN and infinity.
            members[name] = timedelta(seconds=value).total_seconds()
        else:
            members[name] = shortened(_checked(value, str)) if kind is str else _checked(value, kind)
    return members


def entry_for(not_run: owing.NotRun) -> JobRun:
    """Return the `missed` run record for consecutive scheduled times that are not run."""
    return JobRun("missed", not_run.scheduled, error=not_run.reason, count=not_run.number, by_change=not_run.by_change)


def missed_request(request: KeyValue, restored_at: datetime | None) -> JobRun | None:
    """Return a `missed` run record if the request from `Jobs.run_now` was made before the restore at `restored_at`."""
    try:
        time = decode_time(request.value)
    except DAMAGE:
        return None
    if restored_at is None or time > restored_at:
        return None
    return JobRun("missed", time, error=restores.REASON, manual=True)


def unrecorded_run(done: datetime | None, record: Record | None, runs: Sequence[JobRun]) -> JobRun | None:
    """Return an `unknown` run record for the scheduled time `done`, unless `record` or `runs` covers that time."""
    known = [record.done if record else None, *(run.scheduled for run in runs if not (run.manual or run.by_change))]
    if done is None or any(time is not None and time >= done for time in known):
        return None
    return JobRun("unknown", done)


def grouped_job_from(
    keys: JobKeys, plan: JobPlan, items: Sequence[KeyValue], candidates: Sequence[KeyValue], now: datetime
) -> Job:
    """Build the `Job` for a job of a `JobGroup` from its stored keys. Unlike in `job_from`, runs may overlap.

    `items` includes the keys under `control/`.
    """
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
    """Build a `Job` from `items`, the keys below `keys.prefix`. Return None if the job does not exist.

    `candidates` are the keys of the job's election, oldest first.
    """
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
    # Report any other run that still says "running" as interrupted. Its process has lost the leadership, and so could
    # not record the run's end.
    runs = [replace(run, outcome="interrupted") if run.outcome == "running" else run for run, _ in stored]
    paused = by_key.get(keys.paused)
    if (record is None or record.fence != leader_fence) and (unrecorded := unrecorded_run(done, record, runs)):
        runs.append(unrecorded)

    next_time = None
    if record and record.schedule and done and not paused:
        times = [run.scheduled for run in (*runs, running) if run and run.scheduled and not run.manual]
        recorded = max([record.done or done, *times])
        if running and running.scheduled and not running.manual:
            # Count the current run as done. With `at_least_once`, the key `done` is written only after the run has
            # ended.
            done = max(done, running.scheduled)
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
        except (ConfigError, StopIteration, *DAMAGE) as error:
            # The job's next time cannot be computed, for example because this machine lacks the job's time zone.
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
