"""A scheduler for several instances of Celery beat: `celery beat -S raftkv`. See docs/build/celery.md.

The instances elect a leader through a `JobGroup`. The leader *claims* each due entry by storing its new last run time,
and only then sends the task. An instance takes part in the election only while its broker responds.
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

from raftkv.common.extras import install_advice

try:
    from celery import beat
    from kombu.exceptions import OperationalError
except ImportError as error:
    raise ImportError(f"{__name__} needs Celery. {install_advice('celery')}") from error

from raftkv import Client, Closed, ConfigError, KeyValue, RaftkvError, Unavailable
from raftkv.integrations._beat_state import State
from raftkv.recipes.blocking import JobGroup, JobPlan

__all__ = ["Scheduler"]

# This logger is a child of Celery's logger, which beat configures.
LOG: Final = logging.getLogger("celery.beat.raftkv")
# The longest wait within one `tick`. It is short because beat notices a request to stop only between ticks.
TICK_MAX_S: Final = 1.0
RETRY_AFTER_REFUSAL_S: Final = 5.0
CLOSE_WAIT_S: Final = 5.0
# If no send has succeeded for this long, the scheduler tests the broker with a new connection before it claims an
# entry.
PROBE_AFTER_S: Final = 2.0
# If a call to the broker hangs for this long, the scheduler abandons the call and opens a new connection.
ABANDON_AFTER_S: Final = 60.0
# An instance resigns as leader when sending a task fails for an unclear reason, but at most once in this interval.
STEP_ASIDE_EVERY_S: Final = 30.0
# The time for which the cluster keeps the state of an entry that is missing from the active instance's schedule.
RETIRED_S: Final = 7 * 86400


class _Forecast(NamedTuple):
    # The revision of the entry's stored state and the `repr` of its schedule. The forecast of the entry's next run is
    # valid only while both are unchanged.
    basis: tuple[int, str]
    time: datetime
    ask_at: datetime


class _Work(NamedTuple):
    name: str
    # Celery's schedule entry, or None if this instance's schedule has no entry with this name.
    entry: Any
    state: KeyValue | None
    is_due: bool


class _BrokerLost(Exception):
    """This instance cannot send to its broker and must resign as leader. The exception's message gives the reason."""


class _Sender(threading.Thread):
    """The thread that claims due entries and sends their tasks to the broker.

    This work needs its own thread because beat's signal handlers raise SystemExit in beat's thread. That exception must
    not occur between claiming an entry and sending it.
    """

    # The `time.monotonic()` at which the current call to the broker began, or infinity if there is no such call.
    waiting_since = math.inf
    # During a send, the number that `JobGroup.begin` returned for the run. Otherwise None.
    run_number: int | None = None
    # The error that the last send raised, if any.
    error: Exception | None = None
    # The reason why this instance cannot send tasks and must resign, or "" if there is no problem.
    trouble = ""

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

    After a restore, the runs that were due before it are recorded as missed, because they may have been sent.
    """

    def __init__(self, app: Any, *args: Any, **kwargs: Any) -> None:
        self._name = app.conf.get("raftkv_name") or f"celery/{app.main or 'default'}"
        # The client connects only at its first call. A scheduler that Celery creates with `lazy=True` makes no calls,
        # so it never connects.
        self._client = Client()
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
        # The `time.monotonic()` at which the broker last accepted a message.
        self._heard_at = -math.inf
        # The `time.monotonic()` at which to test the broker next. It is None while this instance takes part in the
        # election.
        self._probe_at: float | None = -math.inf
        super().__init__(app, *args, **kwargs)

    @property
    def info(self) -> str:
        """The line that describes this scheduler in the banner that beat prints at startup."""
        return f"    . raftkv -> {self._name} at {','.join(self._client.endpoints)}"

    def setup_schedule(self) -> None:
        """Load the entries of `beat_schedule`, and then add Celery's default entry, which deletes expired results.

        The base class would drop that default entry.
        """
        self.merge_inplace(self.app.conf.beat_schedule)
        self.install_default_entries(self.schedule)

    def tick(self, *_: object, **__: object) -> float:
        """Start sending the entries that are due, or wait briefly if none is due.

        This method does the waiting itself, because beat's own sleep between ticks cannot be interrupted.
        """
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
        """Send an entry's task, and save any error for the sending thread, because `apply_entry` only logs errors."""
        try:
            return super().apply_async(*args, **kwargs)
        except Exception as error:
            if isinstance(sender := threading.current_thread(), _Sender):
                sender.error = error
            raise

    def close(self) -> None:
        """Wait briefly for a send that is in progress, and then let another instance take over."""
        # Beat calls `close` twice: in its signal handler, and again when it exits.
        if self._is_closed:
            return
        self._is_closed = True
        if self._sender is not None and self._sender.is_alive():
            self._sender.join(CLOSE_WAIT_S)
        if self._campaign is not None:
            self._campaign.close()
        self._client.close()
        super().close()

    def _is_ready(self) -> bool:
        """Return whether `tick` may look for due entries now. If the sender thread is busy, wait briefly for it.

        This also joins the leader election when the broker responds, and resigns when it does not.
        """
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
                # Use `collect` to free the connection, because `release` would wait for the broker.
                connection.collect()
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
        """Return whether the stored state of an entry that is missing from this instance's schedule must be rewritten.

        That is the case if the state is not yet attached to the lease that makes it expire. It is also the case if this
        instance must clear the state's `is_awaited` flag, so that the entry counts as removed on purpose.
        """
        stored = State.decode(state.value)
        return not state.lease or bool(stored and stored.is_awaited > stored.retired_by(self._started_at).is_awaited)

    def _needs_claim(self, name: str, entry: Any, state: KeyValue | None) -> bool:
        """Return whether the entry is due, or its stored state must be created or replaced.

        This also updates `entry` from the stored state, and refreshes the forecast of its next run.
        """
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
            # The next run time cannot be calculated. Keep the previous forecast of that time, so that the entry is
            # eventually shown as overdue.
            since = known.time if known else now
            self._forecasts[name] = _Forecast(basis, since, now + timedelta(seconds=self.max_interval))
            return False
        # A due entry keeps its previously forecast time, so that it is shown as overdue if it is not sent.
        if not (is_due and known):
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
                except Closed, Unavailable, _BrokerLost:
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
        """Return Celery's producer, after testing the broker unless it has accepted a message recently.

        Without the test, a silently broken connection would be noticed only by a send, when the entry is already
        claimed.
        """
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
        if stored is not None:
            stored = replace(stored, claim_revision=stored.claim_revision or revision)
        if entry is None:
            # This instance does not have the entry, but another version of the application may. So keep the entry's
            # state for `RETIRED_S` instead of deleting it.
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
            if is_due and not sender.trouble and not self._skip_after_restore(name, entry, stored, revision):
                is_paused = group.is_paused(name)
                scheduled, missed = stored.owed(entry)
                claimed = stored.after_time(entry, scheduled, is_sent=not is_paused).encode()
                if group.claim(name, revision, claimed) and not is_paused:
                    if missed is not None:
                        group.note(name, missed)
                        # If the send fails and this state is restored, the retry must not record the same missed runs
                        # again.
                        stored = replace(stored, skip_until=missed.scheduled, kept=None)
                    give_back = partial(self._give_back, name, claimed, stored.encode())
                    self._send(sender, producer, name, entry, scheduled or self._forecasts[name].time, give_back)

    def _skip_after_restore(self, name: str, entry: Any, stored: State, revision: int) -> bool:
        """Claim the entry's runs that were due before a restore, and record them as missed. Return whether any was."""
        restored_at = self._group.restore_time(stored.claim_revision or revision)
        if restored_at is None or (skipped := stored.after_restore(entry, restored_at)) is None:
            return False
        state, missed = skipped
        is_paused = self._group.is_paused(name)
        if self._group.claim(name, revision, state.encode()) and not is_paused:
            LOG.warning("beat: %s is not sent for %s: %s", name, missed.scheduled, missed.error)
            self._group.note(name, missed)
        return True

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
            # Send through `apply_entry`, because monitoring tools such as Sentry hook into that method.
            self.apply_entry(entry, producer=producer)
        sender.run_number = None
        error, sender.error = sender.error, None
        if error is None:
            self._heard_at = time.monotonic()
            self._group.end(run)
            return
        self._group.end(run, "failed", error)
        if isinstance(cause := error.__context__, OperationalError):
            # Undo the claim so that the task is sent again. If the broker did accept the message, this duplicates it,
            # just as Celery's own retries would.
            if entry.options.get("retry", self.app.conf.task_publish_retry):
                # Delay the retry, so that the other entries are sent first.
                self._retry_at[name] = time.monotonic() + RETRY_AFTER_REFUSAL_S
                with contextlib.suppress(RaftkvError):
                    give_back()
            raise _BrokerLost(f"its broker has failed: {cause}")
        # The error may be caused by the entry, or by this instance's transport. Resign so that another instance can
        # try, but at most once per `STEP_ASIDE_EVERY_S`.
        if time.monotonic() >= self._step_aside_at:
            self._step_aside_at = time.monotonic() + STEP_ASIDE_EVERY_S
            raise _BrokerLost(f"it cannot send {name}: {cause}")

    def _give_back(self, name: str, claimed: str, before: str) -> None:
        if (state := self._client.get(self._group.key(name), serializable=False)) and state.value == claimed.encode():
            self._group.claim(name, state.mod_revision, before)


def _text(schedule: object) -> str:
    if isinstance(every := getattr(schedule, "run_every", None), timedelta):
        return f"every {every.total_seconds():.10g} s"
    return repr(schedule).removeprefix("<").removesuffix(">")
