"""A scheduler for several instances of Celery beat: `celery beat -S raftkv`. See docs/build/celery.md.

The leader of a `JobGroup` claims each due entry by writing its new last run time, and only then sends it. An entry's
state is JSON with the members `last_run_at`, `total_run_count` and `claim`, which is random.
"""

from __future__ import annotations

import contextlib
import json
import logging
import math
import threading
import time
import uuid
from datetime import UTC, datetime, timedelta
from typing import Any, Final, NamedTuple

try:
    from celery import beat
except ImportError as error:
    raise ImportError("raftkv.integrations.celery needs Celery: install raftkv with the extra `celery`") from error

from raftkv import Client, Closed, ConfigError, KeyValue, RaftkvError, Unavailable
from raftkv.recipes.blocking import JobGroup, JobPlan

__all__ = ["Scheduler"]

LOG: Final = logging.getLogger("celery.beat.raftkv")  # below Celery's logger, which beat configures
TICK_MAX_S: Final = 1.0  # beat notices a request to stop only between ticks
RETRY_AFTER_REFUSAL_S: Final = 5.0
CLOSE_WAIT_S: Final = 5.0


class _Forecast(NamedTuple):
    basis: tuple[int, str]  # the revision of the entry's state, and its schedule
    time: datetime | None  # None if the schedule cannot tell
    ask_at: datetime


class Scheduler(beat.Scheduler):
    """Sends the entries of `beat_schedule` from one of several instances, and keeps last run times in the cluster.

    It connects by the `RAFTKV_` variables. The application's settings `raftkv_name` (by default `celery/APP`) and
    `raftkv_ttl` (10 seconds) are the `name` and `ttl` of its `JobGroup`.
    """

    def __init__(self, app: Any, *args: Any, **kwargs: Any) -> None:
        self._name = app.conf.get("raftkv_name") or f"celery/{app.main or 'default'}"
        self._client = Client()  # connects at its first call, which a lazy instance never makes
        try:
            self._group = JobGroup(self._client, self._name, ttl=app.conf.get("raftkv_ttl", 10.0))
        except ConfigError as error:
            error.add_note("see the Celery settings raftkv_name and raftkv_ttl")
            raise
        self._campaign: contextlib.ExitStack | None = None
        self._is_active = self._is_closed = False
        self._forecasts: dict[str, _Forecast] = {}
        self._retry_at: dict[str, float] = {}
        self._sender: threading.Thread | None = None
        super().__init__(app, *args, **kwargs)

    @property
    def info(self) -> str:
        """A line for beat's banner."""
        return f"    . raftkv -> {self._name} at {','.join(self._client.endpoints)}"

    def setup_schedule(self) -> None:
        """Load the entries. The base class would drop Celery's own entry, which deletes expired results."""
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

    def tick(self, *_: object, **__: object) -> float:
        """Send what is due, or wait a short while. It waits here because beat's own sleep cannot be woken."""
        if self._is_closed:
            return TICK_MAX_S
        if self._campaign is None:
            LOG.info("beat: Standing by for %s", self._name)
            self._campaign = contextlib.ExitStack()
            self._campaign.enter_context(self._group)
        if self._sender is not None and self._sender.is_alive():
            self._sender.join(TICK_MAX_S)
            return 0
        states = self._group.states()
        if self._is_active != (states is not None):
            self._is_active = states is not None
            LOG.info("beat: %s for %s", "Active" if self._is_active else "Standing by", self._name)
        if states is None:
            self._group.wait(TICK_MAX_S)
            return 0

        entries = {str(name): entry for name, entry in self.schedule.items()}
        due = {name for name, entry in entries.items() if self._needs_claim(name, entry, states.get(name))}
        self._forecasts = {name: forecast for name, forecast in self._forecasts.items() if name in entries}
        times = {name: forecast.time for name, forecast in self._forecasts.items()}
        self._group.publish({name: JobPlan(_text(entry.schedule), times.get(name)) for name, entry in entries.items()})
        work = due | set(self._group.requested()) | (states.keys() - entries.keys())
        if names := sorted(name for name in work if self._retry_at.get(name, 0) <= time.monotonic()):
            producer = self.producer  # waits for the broker, before anything is claimed
            jobs = [(name, entries.get(name), states.get(name), name in due) for name in names]
            # Beat's signal handlers raise SystemExit in this thread, which must not come between a claim and its send.
            self._sender = threading.Thread(target=self._serve_all, args=(jobs, producer), daemon=True)
            self._sender.start()
        else:
            now = datetime.now(UTC)
            delays = [(each.ask_at - now).total_seconds() for name, each in self._forecasts.items() if name not in due]
            self._group.wait(min(TICK_MAX_S, self.max_interval, *delays))
        return 0

    def close(self) -> None:
        """Finish the send in progress, and hand over to another instance."""
        if self._is_closed:  # beat calls this in its signal handler, and again on its way out
            return
        self._is_closed = True
        if self._sender is not None and self._sender.is_alive():
            self._sender.join(CLOSE_WAIT_S)
        if self._campaign is not None:
            self._campaign.close()
        self._client.close()
        super().close()

    def _needs_claim(self, name: str, entry: Any, state: KeyValue | None) -> bool:
        """Bring `entry` and its forecast up to date. Return whether it is due, or has no usable state."""
        if state is None:
            return True
        now, basis = datetime.now(UTC), (state.mod_revision, repr(entry.schedule))
        known = self._forecasts.get(name)
        if known is not None and known.basis != basis:
            known = None
        if known is not None and now < known.ask_at:
            return False
        if not _restore(entry, state):
            return True
        try:
            is_due, delay_s = self.is_due(entry)
            then = now + timedelta(seconds=0 if is_due else self.max_interval if delay_s is None else delay_s)
        except Exception:
            LOG.exception("beat: Cannot calculate the next run of %s", name)
            self._forecasts[name] = _Forecast(basis, None, now + timedelta(seconds=self.max_interval))
            return False
        if not (is_due and known and known.time):  # a due entry keeps its time, so that it can become overdue
            shown = datetime.fromtimestamp(math.floor(then.timestamp() + 0.5), UTC)
            self._forecasts[name] = _Forecast(basis, shown, then)
        return bool(is_due)

    def _serve_all(self, jobs: list[tuple[str, Any, KeyValue | None, bool]], producer: Any) -> None:
        self.app.set_current()
        for name, entry, state, is_due in jobs:
            if self._is_closed:
                return
            try:
                self._serve(name, entry, state, is_due, producer)
            except Closed:
                return
            except Unavailable as error:
                LOG.warning("beat: %s waits for the cluster: %s", name, error)
                self._group.wait(TICK_MAX_S)
                return
            except Exception as error:
                LOG.error("beat: Cannot claim %s: %s", name, error, exc_info=not isinstance(error, RaftkvError))
                self._retry_at[name] = time.monotonic() + RETRY_AFTER_REFUSAL_S

    def _serve(self, name: str, entry: Any, state: KeyValue | None, is_due: bool, producer: Any) -> None:
        group, revision = self._group, state.mod_revision if state else 0
        if entry is None:  # it has left the schedule
            group.claim(name, revision, None)
        elif state is None or not _restore(entry, state):
            if state is not None:
                LOG.warning("beat: The key %r is damaged, so %s begins as a new entry", state.key, name)
            group.claim(name, revision, _state(entry, 0))
        else:
            if name in group.requested() and group.claim_request(name):
                self._send(name, entry, producer, None)
            if is_due:
                is_paused = group.is_paused(name)
                if (
                    group.claim(name, revision, _state(entry, entry.total_run_count + (not is_paused)))
                    and not is_paused
                ):
                    self._send(name, entry, producer, self._forecasts[name].time)

    def _send(self, name: str, entry: Any, producer: Any, scheduled: datetime | None) -> None:
        run = self._group.begin(name, scheduled or datetime.now(UTC), manual=scheduled is None)
        LOG.info("Scheduler: Sending due task %s (%s)", name, entry.task)
        try:
            self.apply_async(entry, producer=producer, advance=False)  # `apply_entry` would hide the error
        except Exception as error:
            LOG.exception("Message Error: %s", error)
            self._group.end(run, "failed", error)
        else:
            self._group.end(run)


def _state(entry: Any, count: int) -> str:
    """Return the state of an entry whose last run is now."""
    now = entry.schedule.maybe_make_aware(entry.default_now()).astimezone(UTC)
    return json.dumps({"last_run_at": now.isoformat(), "total_run_count": count, "claim": uuid.uuid4().hex})


def _restore(entry: Any, state: KeyValue) -> bool:
    """Copy a stored state into `entry`. Return False if it is damaged."""
    try:
        members = json.loads(state.value)
        # A crontab compares hours and days, so the time must be in the schedule's zone.
        zone = entry.default_now().tzinfo or entry.app.timezone
        entry.last_run_at = datetime.fromisoformat(members["last_run_at"]).astimezone(zone)
        entry.total_run_count = int(members["total_run_count"])
    except (ValueError, TypeError, KeyError, OverflowError, RecursionError):
        return False
    return True


def _text(schedule: object) -> str:
    if isinstance(every := getattr(schedule, "run_every", None), timedelta):
        return f"every {every.total_seconds():.10g} s"
    return repr(schedule).removeprefix("<").removesuffix(">")
