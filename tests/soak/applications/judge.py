"""The rules that hold for every application: recovery, truthful logs and no leftovers."""

from __future__ import annotations

import asyncio
import enum
import logging
import re
from typing import TYPE_CHECKING, NamedTuple

import pytest

from raftkv import Guard, Lease, RaftkvError
from raftkv.client.connections import pool
from raftkv.client.coordination.keepalive import CLIENT_CLOSED_REASON, LeaseKeepAlive
from raftkv.client.coordination.revocation_duty import RevocationDuty
from tests.soak.applications.refusals import Refusal
from tests.support.virtual.loop import Loop, running

if TYPE_CHECKING:
    from tests.soak.applications.process import Process
    from tests.soak.applications.worker import Worker
    from tests.soak.applications.world import ApplicationSimulation

RECOVERY_S = 30
"""How long after the last fault there may still be trouble, and how long a worker may need to get its turn."""
CALM_TTLS = 3
LONG_OUTAGE_S = 30
ERROR_INTERVAL_S = 60
"""The manual lets a worker repeat its error about an outage only "once a minute"."""
LONG_REFUSAL_S = 80
REPORT_AGE_MAX_S = 70
"""At the end of a long refusal, a worker's last error may be this old. So the error at its beginning does not count."""
ERRORS_IN_A_MINUTE_MAX = 3
"""One worker may report a refusal this often, because its function and its recipe can each meet it."""
OUTAGE_WORDS = re.compile("cannot reach the cluster|(does|did) not (respond|answer)|unreachable|ConnectionError")
LOST_ATTEMPT_WORDS = re.compile("outcome is unknown|was not acquired: the cluster did not answer")
"""These errors follow a real outage, which has hit one attempt of a write before the next attempt was refused."""
POLL_S = 0.1
RELEASED_REASON = "it was revoked"
WANTED_ENDS = (RELEASED_REASON, CLIENT_CLOSED_REASON)
"""The reasons with which a client ends its own lease on purpose."""


class Rule(enum.StrEnum):
    RECOVERY = "recovery"
    SAFETY = "safety"
    LOGS = "truthful logs"
    LEFTOVERS = "no leftovers"


class Report(NamedTuple):
    """An error that was logged or raised."""

    at: float
    text: str


class Phase(enum.Enum):
    """A run begins with `FAULTS` or with `DEPLOYMENTS`, and then passes through the other phases in order."""

    FAULTS = enum.auto()
    DEPLOYMENTS = enum.auto()
    """Processes stop and start in an orderly way, and there is no fault."""
    CALM = enum.auto()
    """The run waits for three TTLs without trouble, in which every application works."""
    ROLL_CALL = enum.auto()
    """Each worker is stopped as soon as it has worked, so that every standby and every waiter gets its turn."""


class Judge:
    """Observes the leases and the logs of all processes.

    *Trouble* is a lost lease, an error that a worker has raised, or a logged error.
    """

    def __init__(self, world: ApplicationSimulation) -> None:
        self._world = world
        self._renewers: dict[int, Loop] = {}  # by lease
        self._leases: dict[int, Lease] = {}
        self._trouble_at = 0.0
        self._trouble = (Rule.RECOVERY, "")

    def install(self, patch: pytest.MonkeyPatch) -> None:
        """Begin to observe. Standbys and registrations replace a lost lease without telling their workers."""
        add = LeaseKeepAlive.add
        end = Lease._end

        def add_and_note(renewer: LeaseKeepAlive, lease: Lease, duty: RevocationDuty) -> None:
            self._renewers[lease.id] = running()
            self._leases[lease.id] = lease
            add(renewer, lease, duty)

        def end_and_report(lease: Lease, reason: str) -> None:
            was_lost = lease.lost.is_set()
            end(lease, reason)
            self._renewers.pop(lease.id, None)
            if lease.id and not was_lost and lease.why_lost not in WANTED_ENDS and not running().is_dead:
                self._world.counts["lost leases"] += 1
                self.note_trouble(Rule.RECOVERY, f"{running().name} lost the lease {lease.id}: {lease.why_lost}")

        def fail_for_event(phase: enum.Enum, event: enum.Enum) -> None:
            self.require(False, Rule.LEFTOVERS, f"a client met the event {event.name} in the phase {phase.name}")

        patch.setattr(pool, "_log_unexpected_event", fail_for_event)
        patch.setattr(LeaseKeepAlive, "add", add_and_note)
        patch.setattr(Lease, "_end", end_and_report)
        handler = logging.Handler(logging.WARNING)
        patch.setattr(handler, "emit", self._on_record)
        patch.setattr(logging.getLogger("raftkv"), "handlers", [handler])
        patch.setattr(logging.getLogger("raftkv"), "propagate", False)

    def require(self, condition: object, rule: Rule, problem: str) -> None:
        """End the run unless `condition` holds. The code that unwinds a killed process cannot fail."""
        if not condition:
            running().fail(AssertionError(f"{rule}: {problem}"))

    @property
    def expects_no_trouble(self) -> bool:
        return not self._world.has_faults or self._world.phase is Phase.ROLL_CALL

    def note_trouble(self, rule: Rule, text: str) -> None:
        self._postpone_calm(rule, text)
        self.require(not self.expects_no_trouble, rule, f"in a healthy cluster, {text}")

    def _postpone_calm(self, rule: Rule, text: str) -> None:
        if not running().is_dead:
            self._world.scheduler.note("TROUBLE", text)
            self._trouble_at = self._world.now
            self._trouble = (rule, text)

    def note_expired(self, lease: int) -> None:
        self.note_trouble(Rule.LEFTOVERS, f"nobody has renewed or revoked the lease {lease}")

    def was_lost(self, guard: Guard) -> bool:
        """Return whether the lease of a lock has expired, or has ended in its client other than by a release.

        No fault deletes a lock's key, so a lock can be lost only with its lease. Call this in the holder's process.
        """
        lease = self._world.ledger.lease_of(guard)
        return lease in self._world.ledger.expired_at or self._leases[lease].why_lost not in ("", RELEASED_REASON)

    def _on_record(self, record: logging.LogRecord) -> None:
        loop = running()
        text = record.getMessage()
        error = record.exc_info[1] if record.exc_info else None
        full_text = f"{text} ({error!r})" if error else text
        self.check_cause(f"{loop.name} logged: {full_text}")
        if record.levelno < logging.ERROR:
            # A node pings only after a minute of silence, so it drops a forgotten connection long after that fault.
            if any(f"{peer} was dropped: no answer to a ping" in text for peer in self._world.network.forgotten_peers):
                return
            # A warning is allowed at any time, but it shows that its process has not recovered yet.
            self._postpone_calm(Rule.RECOVERY, f"{loop.name} logged the warning: {text}")
            return
        self._world.counts["logged errors"] += not loop.is_dead
        is_explained = error is None or isinstance(error, (RaftkvError, *self._world.own_errors))
        self.require(is_explained, Rule.LEFTOVERS, f"a task of {loop.name} has crashed: {text}: {error!r}")
        self.note_trouble(Rule.LOGS, f"{loop.name} logged the error: {text} ({error!r})")
        for process in self._world.processes:
            if process.loop is loop and not loop.is_dead:
                process.logged_errors.append(Report(self._world.now, full_text))

    def check_cause(self, report: str) -> None:
        """Require that a log message or a raised error does not call a refusal an outage."""
        if OUTAGE_WORDS.search(report):
            is_refusal = any(each.is_named_in(report) for each in Refusal) and not LOST_ATTEMPT_WORDS.search(report)
            # A run with a long refusal has no outage at all.
            is_false = is_refusal or self._world.faults.long_refusal
            self.require(not is_false, Rule.LOGS, f"a refusal is reported as an outage: {report}")

    def check_reports_of(self, refusal: Refusal, newcomer: Process) -> None:
        """Require that the work which `refusal` has held up for `LONG_REFUSAL_S` names it about once a minute.

        `newcomer` is the process that has started during the refusal.
        """
        now = self._world.now

        def has_reported(worker: Worker) -> bool:
            reports = (*worker.raised_errors, *worker.logged_errors)
            return any(each.at > now - REPORT_AGE_MAX_S and refusal.is_named_in(each.text) for each in reports)

        for application in self._world.applications:
            workers = [each for each in self._world.workers if each.application is application]
            for group in application.held_up_by(refusal, workers, newcomer):
                problem = f"{group[0].name} has not named {refusal.value} in an error for {REPORT_AGE_MAX_S} s"
                self.require(any(map(has_reported, group)), Rule.LOGS, problem)
            # A program that starts its recipe again after each error also gets a new log each time.
            for worker in [each for each in workers if not each.raised_errors]:
                recent = [each.text for each in worker.logged_errors if each.at > now - ERROR_INTERVAL_S]
                problem = f"{worker.name} has logged {len(recent)} errors in a minute: {recent[-2:]}"
                self.require(len(recent) <= ERRORS_IN_A_MINUTE_MAX, Rule.LOGS, problem)

    def check_complaints(self, workers: list[Worker]) -> None:
        """Require an error from each of these workers, which have been without a cluster for `LONG_OUTAGE_S`."""
        now = self._world.now
        for worker in workers:
            has_raised = any(each.at > now - LONG_OUTAGE_S for each in worker.raised_errors)
            logged = [each for each in worker.logged_errors if worker.application.outage_words in each.text]
            has_logged = any(each.at > now - ERROR_INTERVAL_S for each in logged)
            problem = f"{worker.name} has not reported an outage of {LONG_OUTAGE_S} s"
            self.require(has_raised or has_logged or worker.may_be_silent, Rule.LOGS, problem)

    async def wait_for_calm(self) -> None:
        """Wait until there has been no trouble for three TTLs, and every application has worked off its backlog."""
        world = self._world
        began_at = world.now
        while True:
            await asyncio.sleep(POLL_S)
            rule, text = self._trouble
            assert self._trouble_at < began_at + RECOVERY_S, f"{rule}: long after the last fault, {text}"
            calm_since = max(began_at, self._trouble_at)
            due_at = calm_since + CALM_TTLS * world.ttl
            if world.now >= due_at:
                # Early work does not count, because the worker may have stopped since.
                missing = self._missing_work(since=due_at - world.ttl, input_before=began_at)
                if not missing:
                    return
                assert world.now < due_at + self._patience_s, f"{Rule.RECOVERY}: still waiting for {missing}"

    @property
    def _patience_s(self) -> float:
        """The time for a small backlog, each piece of which outlasts a TTL."""
        return RECOVERY_S + 6 * self._world.ttl

    def _missing_work(self, since: float, input_before: float) -> list[str]:
        renewed = [lease for lease, loop in self._renewers.items() if not loop.is_dead]
        missing = [f"the lease {each} to end" for each in self._world.ledger.renewable_leases() if each not in renewed]
        for application in self._world.applications:
            parts = [part for part, done_at in application.done_at.items() if done_at < since]
            missing += [f"{application.name} to do {each}" for each in (*parts, *application.backlog(input_before))]
        return missing

    async def call_the_roll(self) -> None:
        """Stop each worker as soon as it has worked, and each process with its last worker."""
        world = self._world
        began_at = answered_at = world.now
        while waiting := world.workers:
            names = sorted({each.name for each in waiting})
            assert world.now < answered_at + RECOVERY_S, f"{Rule.RECOVERY}: no work by {names}"
            for worker in [each for each in waiting if each.worked_at > began_at]:
                answered_at = world.now
                worker.process.dismiss(worker)
            await asyncio.sleep(POLL_S)
