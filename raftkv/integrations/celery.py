"""A scheduler for several instances of Celery beat: `celery beat -S raftkv`. See docs/build/celery.md.

The leader of a `JobGroup` claims each due entry by writing its new last run time, and only then sends it. An instance
campaigns only while its broker answers.
"""

from __future__ import annotations

import contextlib
import logging
import math
import threading
import time
from collections.abc import Callable, Iterator
from dataclasses import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final, NamedTuple

try:
    from celery import beat
    from kombu.exceptions import OperationalError
except ImportError as error:
    raise ImportError("raftkv.integrations.celery needs Celery: install raftkv with the extra `celery`") from error

from raftkv import Client, Closed, ConfigError, KeyValue, RaftkvError, Unavailable
from raftkv.integrations._beat_state import State
from raftkv.recipes.blocking import JobGroup, JobPlan

__all__ = ["Scheduler"]

LOG: Final = logging.getLogger("celery.beat.raftkv")  # below Celery's logger, which beat configures
TICK_MAX_S: Final = 1.0  # beat notices a request to stop only between ticks
RETRY_AFTER_REFUSAL_S: Final = 5.0
CLOSE_WAIT_S: Final = 5.0
PROBE_AFTER_S: Final = 2.0  # a broker that has not been heard from for this long must answer before the next claim
ABANDON_AFTER_S: Final = 60.0  # when a call that hangs is left behind for a new connection
STEP_ASIDE_EVERY_S: Final = 30.0  # at most, after sends that have failed for an unclear reason
RETIRED_S: Final = 7 * 86400  # how long the state of an entry stays that the leaders lack


class _Forecast(NamedTuple):
    basis: tuple[int, str]  # the revision of the entry's state, and its schedule
    time: datetime
    ask_at: datetime


class _Work(NamedTuple):
    name: str
    entry: Any  # None if it is not in this instance's schedule
    state: KeyValue | None
    is_due: bool


class _BrokerLost(Exception):
    """The text is the reason to resign."""


class _Sender(threading.Thread):
    """Beat's signal handlers raise SystemExit in its own thread, which must not come between a claim and its send."""

    waiting_since = math.inf  # for the broker
    run_number: int | None = None  # in the history, during a send
    error: Exception | None = None  # of the last send
    trouble = ""  # why this instance cannot work

    @contextlib.contextmanager
    def waiting_for_broker(self) -> Iterator[None]:
        self.waiting_since = time.monotonic()
        try:
            yield
        finally:
            self.waiting_since = math.inf


class Scheduler(beat.Scheduler):
    """A scheduler for Celery beat, of which several instances can run. One of them sends the tasks at a time.

    The schedule is `beat_schedule`, as usual. The time of each entry's last run is kept in the cluster, so that another
    instance can take over.

    ```python
    from celery import Celery

    app = Celery("shop")
    app.conf.beat_scheduler = "raftkv.integrations.celery:Scheduler"
    app.conf.beat_schedule = {"report": {"task": "report", "schedule": 3600}}
    ```

    The scheduler connects using the `RAFTKV_` variables, and reads these Celery settings:

    - `raftkv_name`: instances with the same name share a schedule. The default is `celery/APP`.
    - `raftkv_ttl`: the seconds until a dead or hung instance is replaced. The default is 10.
    - `raftkv_skip_after_change`: whether a changed crontab skips a run that would come soon after its last run, like
      `skip_after_change` of `ScheduledTask`. The default is True.

    If you remove an entry and add it again, the runs that were due before the new instance started are skipped. A
    rolling deployment is the exception: if the instance that lacked the entry was already running when the entry was
    first added, an overdue run is sent.
    """

    def __init__(self, app: Any, *args: Any, **kwargs: Any) -> None:
        self._name = app.conf.get("raftkv_name") or f"celery/{app.main or 'default'}"
        self._client = Client()  # connects at its first call, which a lazy instance never makes
        ttl = app.conf.get("raftkv_ttl", 10.0)
        try:
            self._group = JobGroup(self._client, self._name, ttl=ttl)
        except ConfigError as error:
            error.add_note("see the Celery settings raftkv_name and raftkv_ttl")
            raise
        self._ttl_s = ttl.total_seconds() if isinstance(ttl, timedelta) else float(ttl)
        self._skip_after_change = bool(app.conf.get("raftkv_skip_after_change", True))
        self._started_at = datetime.now(UTC)
        self._campaign: contextlib.ExitStack | None = None
        self._is_active = self._is_closed = False
        self._forecasts: dict[str, _Forecast] = {}
        self._retry_at: dict[str, float] = {}
        self._sender: _Sender | None = None
        self._step_aside_at = -math.inf
        self._heard_at = -math.inf  # when the broker last answered
        self._probe_at: float | None = -math.inf  # None while this instance campaigns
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
        if not self._is_ready():
            return 0
        states = self._group.states()
        if self._is_active != (states is not None):
            self._is_active = states is not None
            self._forecasts.clear()
            LOG.info("beat: %s for %s", "Active" if self._is_active else "Standing by", self._name)
        if states is None:
            self._group.wait(TICK_MAX_S)
            return 0

        entries = {str(name): entry for name, entry in self.schedule.items()}
        due = {name for name, entry in entries.items() if self._needs_claim(name, entry, states.get(name))}
        self._forecasts = {name: forecast for name, forecast in self._forecasts.items() if name in entries}
        times = {name: forecast.time for name, forecast in self._forecasts.items()}
        self._group.publish({name: JobPlan(_text(entry.schedule), times.get(name)) for name, entry in entries.items()})
        work = (
            due
            | set(self._group.requested())
            | {name for name in states.keys() - entries.keys() if self._must_retire(states[name])}
        )
        if names := sorted(name for name in work if self._retry_at.get(name, 0) <= time.monotonic()):
            self._start([_Work(name, entries.get(name), states.get(name), name in due) for name in names])
        else:
            now = datetime.now(UTC)
            delays = [(each.ask_at - now).total_seconds() for name, each in self._forecasts.items() if name not in due]
            self._group.wait(min(TICK_MAX_S, self.max_interval, *delays))
        return 0

    def apply_async(self, *args: Any, **kwargs: Any) -> Any:
        """Keep the error, which `apply_entry` only logs."""
        try:
            return super().apply_async(*args, **kwargs)
        except Exception as error:
            if isinstance(sender := threading.current_thread(), _Sender):
                sender.error = error
            raise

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

    def _is_ready(self) -> bool:
        """Wait a short while for the sender. Campaign if the broker answers, and resign if it does not."""
        if (sender := self._sender) is None:
            if self._probe_at is None:
                return True
            if time.monotonic() >= self._probe_at:
                self._start([])
            else:
                time.sleep(TICK_MAX_S)
            return False
        sender.join(TICK_MAX_S)
        is_alive = sender.is_alive()
        waited_s = time.monotonic() - sender.waiting_since
        if waited_s > self._ttl_s and not sender.trouble:
            sender.trouble = f"its broker has not answered for {self._ttl_s:g} s"
            if (run := sender.run_number) is not None:
                self._group.end(run, "failed", f"{sender.trouble}; the message may still arrive")
        if sender.trouble:
            self._group.resign(sender.trouble)
        if is_alive and not (sender.trouble and waited_s > ABANDON_AFTER_S):
            return False
        self._sender = None
        if sender.trouble:
            LOG.error("beat: This instance cannot be active for %s, because %s", self._name, sender.trouble)
            self._probe_at = time.monotonic() + (TICK_MAX_S if self._is_active else RETRY_AFTER_REFUSAL_S)
            self._is_active, self._heard_at = False, -math.inf
            self.__dict__.pop("producer", None)
            if (connection := self.__dict__.pop("connection", None)) is not None and not is_alive:
                connection.collect()  # `release` would wait for the broker
        elif self._probe_at is not None:
            LOG.info("beat: Standing by for %s", self._name)
            if self._campaign is None:
                self._campaign = contextlib.ExitStack()
                self._campaign.enter_context(self._group)
            self._group.campaign()
            self._probe_at = None
        return self._probe_at is None

    def _start(self, work: list[_Work]) -> None:
        sender = _Sender(target=lambda: self._serve_all(sender, work), name="raftkv-beat", daemon=True)
        sender.start()
        self._sender = sender

    def _must_retire(self, state: KeyValue) -> bool:
        """Return whether the state of an entry that this instance lacks has yet to say so."""
        stored = State.decode(state.value)
        return not state.lease or bool(stored and stored.is_awaited > stored.retired_by(self._started_at).is_awaited)

    def _needs_claim(self, name: str, entry: Any, state: KeyValue | None) -> bool:
        """Bring `entry` and its forecast up to date. Return whether it is due, or needs a new state."""
        if state is None or state.lease:
            return True
        now = datetime.now(UTC)
        basis = (state.mod_revision, repr(entry.schedule))
        known = self._forecasts.get(name)
        if known is not None and known.basis != basis:
            known = None
        if known is not None and now < known.ask_at:
            return False
        try:
            if (stored := State.decode(state.value)) is None or not stored.describes(entry):
                return True
            stored.copy_to(entry)
            is_due, delay_s = self.is_due(entry)
            then = now + timedelta(seconds=0 if is_due else self.max_interval if delay_s is None else delay_s)
        except Exception:
            LOG.exception("beat: Cannot calculate the next run of %s", name)
            since = known.time if known else now  # so that it becomes overdue
            self._forecasts[name] = _Forecast(basis, since, now + timedelta(seconds=self.max_interval))
            return False
        if not (is_due and known):  # a due entry keeps its time, so that it can become overdue
            shown = datetime.fromtimestamp(math.floor(then.timestamp() + 0.5), UTC)
            self._forecasts[name] = _Forecast(basis, shown, then)
        return bool(is_due)

    def _serve_all(self, sender: _Sender, work: list[_Work]) -> None:
        self.app.set_current()
        try:
            producer = self._connect(sender)
            for each in work:
                if self._is_closed or sender.trouble:
                    return
                try:
                    self._serve(sender, producer, *each)
                except (Closed, Unavailable, _BrokerLost):
                    raise
                except Exception as error:
                    LOG.error(
                        "beat: Cannot claim %s: %s", each.name, error, exc_info=not isinstance(error, RaftkvError)
                    )
                    self._retry_at[each.name] = time.monotonic() + RETRY_AFTER_REFUSAL_S
        except Closed:
            pass
        except Unavailable as error:
            LOG.warning("beat: %s waits for the cluster: %s", self._name, error)
            time.sleep(TICK_MAX_S)
        except _BrokerLost as error:
            sender.trouble = sender.trouble or str(error)

    def _connect(self, sender: _Sender) -> Any:
        """Return the producer. A connection that was cut in silence would only show in a send, after its claim."""
        try:
            with sender.waiting_for_broker():
                if time.monotonic() - self._heard_at > PROBE_AFTER_S:
                    with self.app.connection_for_write() as probe:
                        probe.ensure_connection(max_retries=len(probe.alt), interval_start=0, interval_step=0)
                        probe.channel().close()
                return self.producer
        except Exception as error:
            raise _BrokerLost(f"it cannot reach its broker: {error}") from error

    def _serve(
        self, sender: _Sender, producer: Any, name: str, entry: Any, state: KeyValue | None, is_due: bool
    ) -> None:
        group = self._group
        revision = state.mod_revision if state else 0
        stored = State.decode(state.value) if state else None
        if entry is None:  # another version of the application may have it
            assert state is not None
            value = stored.retired_by(self._started_at).encode() if stored else state.value
            group.claim(name, revision, value, ttl=RETIRED_S)
        elif state is None or stored is None:
            if state is not None:
                LOG.warning("beat: The key %r is damaged, so %s begins as a new entry", state.key, name)
            group.claim(name, revision, State.of_new(entry).encode())
        elif state.lease or not stored.describes(entry):
            adapted, not_run = stored.adapted_to(
                entry, self._started_at, is_retired=bool(state.lease), skip_after_change=self._skip_after_change
            )
            is_paused = bool(not_run) and group.is_paused(name)
            if group.claim(name, revision, adapted.encode()):
                for each in (each for each in not_run if each.by_change or not is_paused):
                    LOG.warning("beat: %s is not sent for %s: %s", name, each.scheduled, each.error)
                    group.note(name, each)
        else:
            stored.copy_to(entry)
            if name in group.requested() and group.claim_request(name):
                self._send(sender, producer, name, entry, None, lambda: group.request(name))
            if is_due and not sender.trouble:
                is_paused = group.is_paused(name)
                scheduled, missed = stored.owed(entry)
                claimed = stored.after_time(entry, scheduled, is_sent=not is_paused).encode()
                if group.claim(name, revision, claimed) and not is_paused:
                    if missed is not None:
                        group.note(name, missed)
                        stored = replace(stored, skip_until=missed.scheduled, kept=None)  # a retry adds no second entry
                    give_back = partial(self._give_back, name, claimed, stored.encode())
                    self._send(sender, producer, name, entry, scheduled or self._forecasts[name].time, give_back)

    def _send(
        self,
        sender: _Sender,
        producer: Any,
        name: str,
        entry: Any,
        scheduled: datetime | None,
        give_back: Callable[[], None],
    ) -> None:
        run = self._group.begin(name, scheduled or datetime.now(UTC), manual=scheduled is None)
        sender.run_number = run
        with sender.waiting_for_broker():
            self.apply_entry(entry, producer=producer)  # monitoring such as Sentry's hooks into it
        sender.run_number = None
        error, sender.error = sender.error, None
        if error is None:
            self._heard_at = time.monotonic()
            self._group.end(run)
            return
        self._group.end(run, "failed", error)
        if isinstance(cause := error.__context__, OperationalError):
            # If the broker has taken the message after all, this repeats it, just as Celery's own retries would.
            if entry.options.get("retry", self.app.conf.task_publish_retry):
                self._retry_at[name] = time.monotonic() + RETRY_AFTER_REFUSAL_S  # the other entries go first
                with contextlib.suppress(RaftkvError):
                    give_back()
            raise _BrokerLost(f"its broker has failed: {cause}")
        if time.monotonic() >= self._step_aside_at:  # the cause may be the entry, or this instance's transport
            self._step_aside_at = time.monotonic() + STEP_ASIDE_EVERY_S
            raise _BrokerLost(f"it cannot send {name}: {cause}")

    def _give_back(self, name: str, claimed: str, before: str) -> None:
        if (state := self._client.get(self._group.key(name), serializable=False)) and state.value == claimed.encode():
            self._group.claim(name, state.mod_revision, before)


def _text(schedule: object) -> str:
    if isinstance(every := getattr(schedule, "run_every", None), timedelta):
        return f"every {every.total_seconds():.10g} s"
    return repr(schedule).removeprefix("<").removesuffix(">")
