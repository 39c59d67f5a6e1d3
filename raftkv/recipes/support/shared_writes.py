"""`submit` lets a client's concurrent changes of one key share a compare-and-swap.

The calls for a key wait in a *line*, in the order of their arrival. The line makes one request at a time. It reads the
key's state, applies the first calls to that state, and writes the result unless the key has changed meanwhile:

    read --> write --success, or an error--> read for the next calls
    write --conflict--> pause --> read, or at first write on the state that the conflict has shown
    write --too large for a limit or a quota--> write, with half of the calls
    write of one call --over a quota--> pause, if the client's retry policy allows it --> read

A call that is alone in its line makes these requests itself. As soon as there are several calls, a background task, the
*writer*, makes them outside any caller's context. A line exists only while it has calls.

These rules keep the calls independent:

- Calls share a write only if they have the same guards, and their changes have the same `group`.
- A pause for a quota counts for every call that is in line when it begins. So each call gets the wait that it would get
  alone, but the waits do not add up. No call overtakes the one that waits.
- A shared write always follows closely on a response. So calls wait out an outage in the line, which they can leave
  without any effect.
- A request has the longest timeout of its calls, and is cancelled when all of them have left. A call that times out
  earlier raises OutcomeUnknown if it is part of the write in flight, QuotaExceeded if a quota has refused the line's
  write during the call, and DeadlineExceeded otherwise.
- A call is refused only because of a state that was stored after the call began, and never because of the unwritten
  change of another call.
"""

from __future__ import annotations

import abc
import asyncio
import contextlib
import copy
import itertools
import math
from collections import OrderedDict
from collections.abc import Iterable, Iterator, Sequence
from dataclasses import dataclass
from typing import Any, Final, NamedTuple, Self

from raftkv.client import (
    DEFAULT,
    AsyncClient,
    DeadlineExceeded,
    Guards,
    OutcomeUnknown,
    QuotaExceeded,
    RaftkvError,
    RequestTooLarge,
    Retry,
    TimeoutArg,
)
from raftkv.client.for_recipes import (
    Default,
    GuardingBlocks,
    Role,
    blocks_guarding,
    clock,
    guards_of,
    inside_blocks,
    one_call,
    quota_pause_s,
    requests_as,
    retry_policy_of,
    shared_by,
    with_all_guards,
    without_quota_wait,
)
from raftkv.recipes.support.shared_leases import in_background
from raftkv.recipes.support.timed_wait import Contact, TimedWait, within
from raftkv.recipes.support.transactions import pause_after_conflict
from raftkv.recipes.support.waiting import Deadline

# The most that the changes of one write may weigh together.
WEIGHT_MAX: Final = 1000
# A call outlasts its timeout if its write ends within this time anyway. The write's own error is more useful, because
# it can tell that nothing was written.
VERDICT_WAIT_S: Final = 0.02
_NO_CHANGE: Final = contextlib.nullcontext()


class Change[State](abc.ABC):
    """What one call does to the state of a key. Any change can read and write for the other changes of its key."""

    weight: int = 1
    """How much of a write this change takes up. A change that weighs `WEIGHT_MAX` or more is written alone."""
    group: object = None
    """Changes share a write only if their groups are equal."""

    @abc.abstractmethod
    async def read(self, timeout: TimeoutArg) -> State:
        """Return the stored state."""

    @abc.abstractmethod
    def apply(self, state: State) -> State:
        """Return the state after this change, or raise the error for its caller. This must have no side effects."""

    @abc.abstractmethod
    async def write(
        self, before: State, after: State, changes: Sequence[Self], guards: Guards, timeout: TimeoutArg
    ) -> State | None:
        """Store `changes`, which lead to `after`, if the state is still `before`. Otherwise return the stored state."""

    def guess(self, latest: State | None) -> State | None:
        """Return a state that `apply` accepts, to try it without a read. `latest` is the line's last known state."""
        return None


async def submit[State](
    client: AsyncClient,
    key: bytes,
    change: Change[State],
    *,
    subject: str,
    guards: Guards,
    timeout_s: float | Default | None = DEFAULT,
) -> State:
    """Write `change`, together with the client's other changes of `key`. Return the state directly after it.

    Args:
        subject: names the recipe in errors, such as "counter 'visits'".
        timeout_s: the time for all attempts. None retries forever, and 0 makes one attempt within the client's timeout.
            With `DEFAULT`, the client's timeout limits each request, the wait for a quota, and each wait in which the
            line gets no answer. A write that is still being retried prolongs the last of these.
    """
    loop = asyncio.get_running_loop()
    guards = guards_of(guards)
    blocks = blocks_guarding(client) if guards is DEFAULT else ()
    if guards is DEFAULT and not blocks:
        guards = ()
    total_s = client.default_timeout.total
    deadline = Deadline(None if timeout_s is DEFAULT else total_s if timeout_s == 0 else timeout_s)
    with one_call(client):
        lines = shared_by(client, _new_lines)
        # A call from another event loop, as after a fork, must get the client's error instead of waiting in this line.
        place = (loop, id(client), key)
        if is_first := place not in lines:
            lines[place] = _Line(lines, place, retry_policy_of(client))
        line = lines[place]
        text = f"{subject}: timed out due to concurrent updates"
        call = _Call(
            change,
            guards,
            blocks,
            TimedWait(client, deadline, subject=subject, text=text, code="CONTENDED", contact=line.contact),
            subject=subject,
            silence_max_s=total_s if timeout_s is DEFAULT else None,
            has_one_attempt=timeout_s == 0,
            began_at=clock.now(),
            outcome=loop.create_future(),
        )
        state: State = await line.serve(call, is_first=is_first)
        return state


@dataclass(slots=True, eq=False)
class _Call:
    """One caller's change, and the terms on which it is made."""

    change: Change[Any]
    guards: Guards
    # The blocks whose locks are the default guards.
    blocks: GuardingBlocks
    wait: TimedWait
    subject: str
    # The client's timeout, for a call that has no timeout of its own.
    silence_max_s: float | None
    has_one_attempt: bool
    began_at: float
    outcome: asyncio.Future[Any]
    # The call's place in the order of arrival.
    ticket: int = 0
    # The most calls that a write with this call may have. It falls if the cluster refuses such a write as too large.
    calls_max: int = WEIGHT_MAX
    # The pauses for a quota that the call has spent in line, and their total length.
    quota_pauses: int = 0
    quota_waited_s: float = 0.0
    # The error with which a quota has last refused this call's write.
    quota_refusal: QuotaExceeded | None = None
    timer: asyncio.TimerHandle | None = None

    def may_join(self, other: _Call) -> bool:
        """Return whether the two calls may share a write, if it does not get too large."""
        return self.guards == other.guards and self.blocks == other.blocks and self.change.group == other.change.group

    def quota_wait_left_s(self) -> float | None:
        """Return how much longer the call may wait for a quota, or None if there is no limit."""
        if self.silence_max_s is None:
            return self.wait.deadline.remaining()
        return self.silence_max_s - self.quota_waited_s


class _Basis(NamedTuple):
    """The state on which the next write builds."""

    state: Any
    fresh_until: int
    """The calls up to this ticket began before the state was read, so the state may refuse them."""


type _Place = tuple[asyncio.AbstractEventLoop, int, bytes]


def _new_lines(_: object) -> dict[_Place, _Line]:
    return {}


class _Line:
    """The calls of one client for one key. Either its first caller or its writer takes its steps."""

    def __init__(self, lines: dict[_Place, _Line], place: _Place, retry: Retry | None) -> None:
        self.contact: Final = Contact()
        self._lines: Final = lines
        self._place: Final = place
        self._loop: Final = place[0]
        self._retry: Final = retry
        # The calls without an outcome, oldest first.
        self._calls: Final[OrderedDict[_Call, None]] = OrderedDict()
        # The calls of the write in flight whose callers have not left, and the deadline of that write.
        self._sent: dict[_Call, None] = {}
        self._write_deadline: Deadline | None = None
        self._writer: asyncio.Task[None] | None = None
        self._last_ticket = 0
        self._basis: _Basis | None = None
        self._latest: Any = None
        # The conflicts since the last successful write, and how many of them a pause has followed.
        self._conflicts = self._pauses = 0

    # --- in the callers' tasks ----------------------------------------------------------------------------------------

    async def serve(self, call: _Call, *, is_first: bool) -> Any:
        """Put `call` in line, and return its outcome."""
        call.ticket = self._last_ticket = self._last_ticket + 1
        self._calls[call] = None
        try:
            if is_first:
                await self._step_while_alone(call)
            if not call.outcome.done():
                self._set_timer(call, call.wait.deadline.remaining() or call.silence_max_s)
            return await call.outcome
        finally:
            self._leave(call)

    async def _step_while_alone(self, call: _Call) -> None:
        try:
            while len(self._calls) == 1 and not call.outcome.done():
                await self._step()
        except BaseException:
            call.outcome.cancel()
            self._leave(call)
            raise
        finally:
            self._hand_over()

    def _leave(self, call: _Call) -> None:
        if call.timer is not None:
            call.timer.cancel()
        self._calls.pop(call, None)
        was_last_of_write = len(self._sent) == 1 and call in self._sent
        self._sent.pop(call, None)
        writer = self._writer
        if (was_last_of_write or not self._calls) and writer and not (writer.cancelling() or self._loop.is_closed()):
            writer.cancel()

    # --- timeouts -----------------------------------------------------------------------------------------------------

    def _set_timer(self, call: _Call, delay_s: float | None) -> None:
        if call.timer is not None:
            call.timer.cancel()
        if delay_s is not None:
            call.timer = self._loop.call_later(delay_s, self._on_timer, call)

    def _on_timer(self, call: _Call) -> None:
        """End a call whose time is up, with an error that says whether its change may have been written."""
        if call.silence_max_s is not None:
            # A write ends by its own timeouts and retries, and the calls behind it are just as patient.
            silent_s = 0.0 if self._sent else clock.now() - max(self.contact.answered_at, call.began_at)
            if (left_s := call.silence_max_s - silent_s) > 0.001:
                self._set_timer(call, left_s)
                return
        if call not in self._sent:
            self._fail([call], self._timeout_error(call))
        elif _remaining_s(self._write_deadline) <= VERDICT_WAIT_S:
            self._set_timer(call, VERDICT_WAIT_S)
        else:
            text = f"{call.subject}: the write got no answer{within(call.wait.deadline.timeout_s)}"
            self._fail([call], OutcomeUnknown(f"{text}, and may have been executed", code="DEADLINE_EXCEEDED"))

    def _timeout_error(self, call: _Call) -> Exception:
        """Return the error for a call that has timed out in line. It names a quota that holds up the line."""
        refusal = next(iter(self._calls), call).quota_refusal
        if refusal is None or self.contact.is_silent:
            return call.wait.error()
        if call.quota_pauses:
            return _own_copy(refusal)
        # The refusal is older than this call, so the quota may have had room all along.
        text = f"{call.subject}: timed out behind a call that has waited for room under a quota"
        return DeadlineExceeded(text, code="CONTENDED")

    def _end_unanswered_calls(self) -> None:
        """End the calls that have outlasted the client's timeout only because a write was in flight."""
        for call in [call for call in self._calls if call.silence_max_s is not None]:
            self._on_timer(call)

    # --- the writer ---------------------------------------------------------------------------------------------------

    def _hand_over(self) -> None:
        """Start a writer if calls are waiting, and otherwise end the line."""
        if self._has_calls() and not self._loop.is_closed():
            self._writer = in_background(self._run_writer())
            self._writer.add_done_callback(self._on_writer_ended)
        else:
            del self._lines[self._place]

    async def _run_writer(self) -> None:
        with requests_as(Role.FOLLOW_UP):
            while self._has_calls():
                await self._step()
        self._hand_over()

    def _on_writer_ended(self, writer: asyncio.Task[None]) -> None:
        if writer.cancelled() or writer.exception() is not None:
            interrupted, self._sent = self._sent, {}
            for call in interrupted:
                text = f"{call.subject}: the write was interrupted, and may have been executed"
                self._fail([call], OutcomeUnknown(text, code="CANCELLED"))
            self._hand_over()

    # --- the steps ----------------------------------------------------------------------------------------------------

    def _has_calls(self) -> bool:
        return any(not call.outcome.done() for call in self._calls)

    def _next_calls(self) -> Iterable[_Call]:
        """Return the first calls of the line, as far as they may share a write."""
        return tuple(self._calls) if len(self._calls) == 1 else self._compatible_calls()

    def _compatible_calls(self) -> Iterator[_Call]:
        calls = (call for call in self._calls if not call.outcome.done())
        first = next(calls)
        yield first
        weight, calls_max = first.change.weight, first.calls_max
        for count, call in enumerate(calls, 2):
            weight, calls_max = weight + call.change.weight, min(calls_max, call.calls_max)
            if weight > WEIGHT_MAX or count > calls_max or not call.may_join(first):
                return
            yield call

    async def _step(self) -> None:
        """Make one pause, one refusal, or one request with the pause for a quota that may follow it."""
        if self._pauses < self._conflicts:
            self._pauses = self._conflicts
            await pause_after_conflict(self._conflicts)
        elif self._basis is not None:
            await self._build_on(self._basis)
        else:
            first, *others = itertools.islice(self._next_calls(), 2)
            guess = None if others or self._conflicts else first.change.guess(self._latest)
            if guess is None:
                await self._read(list(self._next_calls()))
            else:
                await self._build_on(_Basis(guess, fresh_until=0))

    async def _read(self, calls: list[_Call]) -> None:
        fresh_until = self._last_ticket
        try:
            with self.contact.request():
                self._latest = await calls[0].change.read(_timeout_of(_most_patient(calls)))
        except Exception as error:  # noqa: BLE001 - the callers get it
            self._fail(calls, error)
        else:
            self._basis = _Basis(self._latest, fresh_until)

    async def _build_on(self, basis: _Basis) -> None:
        """Write the first calls that can be applied to `basis`, or else refuse the first call."""
        states: dict[_Call, Any] = {}
        state = basis.state
        for call in self._next_calls():
            try:
                state = states[call] = call.change.apply(state)
            except Exception as error:  # noqa: BLE001 - the caller gets it
                if not states and call.ticket <= basis.fresh_until:
                    self._fail([call], error)
                    return
                break
        self._basis = None
        if states:
            await self._write(basis, states)

    async def _write(self, basis: _Basis, states: dict[_Call, Any]) -> None:
        """Write the calls in `states`, which has the state after each of them."""
        calls = list(states)
        fresh_until = self._last_ticket
        try:
            stored = await self._send(calls, basis.state, states[calls[-1]])
        except Exception as error:  # noqa: BLE001 - the callers get it
            self._sent = {}
            await self._on_write_failed(calls, basis, error)
            return
        self._sent = {}
        if stored is None:
            self._latest = states[calls[-1]]
            self._conflicts = self._pauses = 0
            for call, state in states.items():
                if self._take_out(call):
                    call.outcome.set_result(state)
        elif not basis.fresh_until:
            # Only a guess was wrong, which is no sign of contention.
            self._latest = stored
            self._basis = _Basis(stored, fresh_until)
        else:
            self._conflicts += 1
            # The later pauses are so long that the state must be read again after them.
            if self._conflicts == 1:
                self._basis = _Basis(stored, fresh_until)
            for call in calls:
                if call.has_one_attempt or call.wait.deadline.passed:
                    self._fail([call], call.wait.plain_error())

    async def _send(self, calls: list[_Call], before: Any, after: Any) -> Any:
        first, most_patient = calls[0], _most_patient(calls)
        self._sent = dict.fromkeys(calls)
        self._write_deadline = most_patient.wait.deadline
        with (
            inside_blocks(first.blocks) if first.blocks else _NO_CHANGE,
            with_all_guards() if len(calls) > 1 else _NO_CHANGE,
            without_quota_wait(),
            self.contact.request(),
        ):
            changes = [call.change for call in calls]
            return await first.change.write(before, after, changes, first.guards, _timeout_of(most_patient))

    async def _on_write_failed(self, calls: list[_Call], basis: _Basis, error: Exception) -> None:
        if len(calls) > 1 and isinstance(error, RequestTooLarge | QuotaExceeded):
            self._basis = basis
            for call in calls:
                call.calls_max = len(calls) // 2
        elif isinstance(error, QuotaExceeded):
            await self._pause_for_quota_or_fail(calls[0], error)
        else:
            self._fail(calls, error)
            if self.contact.is_silent:
                self._end_unanswered_calls()

    async def _pause_for_quota_or_fail(self, refused: _Call, error: QuotaExceeded) -> None:
        # Each pause that the call has sat through has followed an attempt of its line.
        error.attempts += refused.quota_pauses
        refused.quota_refusal = error
        pause_s = quota_pause_s(self._retry, error.retry_after_s, refused.quota_pauses + 1, refused.quota_wait_left_s())
        if pause_s is None:
            self._fail([refused], error)
            return
        for call in self._calls:
            call.quota_pauses += 1
            call.quota_waited_s += pause_s
        await asyncio.sleep(pause_s)

    def _take_out(self, call: _Call) -> bool:
        """Remove `call` from the line, and return whether its caller still waits for an outcome."""
        self._calls.pop(call, None)
        return not call.outcome.done()

    def _fail(self, calls: Sequence[_Call], error: Exception) -> None:
        for call in calls:
            if self._take_out(call):
                call.outcome.set_exception(error if len(calls) == 1 else _own_copy(error))


def _remaining_s(deadline: Deadline | None) -> float:
    return (deadline and deadline.remaining()) or math.inf


def _most_patient(calls: Sequence[_Call]) -> _Call:
    return calls[0] if len(calls) == 1 else max(calls, key=lambda call: _remaining_s(call.wait.deadline))


def _timeout_of(call: _Call) -> TimeoutArg:
    return call.wait.deadline.remaining() if call.silence_max_s is None else DEFAULT


def _own_copy(error: Exception) -> Exception:
    """Return a copy of an SDK error for one caller, because raising an error changes its traceback."""
    if not isinstance(error, RaftkvError):
        return error
    own = copy.copy(error)
    own.__cause__ = error.__cause__
    if hasattr(error, "__notes__"):
        own.__notes__ = list(error.__notes__)
    return own
