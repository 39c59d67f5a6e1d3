"""The interface through which the parts of a client take part in its shutdown and in its close.

Three kinds of part do so. The *renewer* (`LeaseKeepAlive`) keeps leases alive, the *revoker* (`Revoker`) ends them in
the background, and each `Pipeline` sends calls in a session. A close (`Closing`) takes these steps, in this order:

    step                who acts    what happens
    before_close        recipes     Their callbacks run, the latest first. A cache flushes its buffered writes.
    delay_close         recipes     The client waits for their tasks, such as one that puts a queue's item back.
    the grace period    the pool    With `grace_s`, it rejects the program's new calls, and waits for those in flight.
    on_close_started    renewer     It rejects new leases, and hands the leases that it has to the revoker.
                        revoker     It tries its failed revocations once more.
                                    The pool waits for the revocations, and then rejects new calls.
    disconnect          pipeline    It ends its sessions in the cluster.
                                    The pool cancels the background tasks, and then closes the connections.
    on_closed           revoker     It logs the revocations that were not confirmed.

If `close` is cancelled, a background job takes the remaining steps. It gives the first two steps one second together,
and leaves out the grace period. `Pool.give_up` takes only `on_close_started`, without the wait, and `on_closed`. If a
background task fails, only `on_closed` follows.

During a *shutdown*, when the program has cancelled all tasks, `Shutdown` takes the other steps:

    demand              renewer     It asks for the tasks while a lease is due, or an open block holds one.
    on_stopped          revoker     It logs as in `on_closed`, because the tasks may never run again.
    on_loop_end         renewer     It gives up the leases that no open block holds.

A part joins when it is created, which is at its first use. Within a step, the parts act in the order of joining.
"""

from __future__ import annotations

from raftkv.client.connections.shutdown_timing import Demand


class Participant:
    """A part of a client that has work to finish when the client ends. It overrides the steps in which it acts."""

    def on_close_started(self) -> None:
        """Start the last requests in the background. Calls are still accepted. This may be called more than once."""

    async def disconnect(self) -> None:
        """Send a last message. New calls are rejected, but the background tasks have not been cancelled yet."""

    def on_closed(self) -> None:
        """React to the end of the last background task. This may be called more than once."""

    def demand(self) -> Demand:
        """Return why this part needs the background tasks during a shutdown. This must change nothing."""
        return Demand.NONE

    def on_stopped(self) -> None:
        """React to the fact that the tasks have stopped and nothing needs them. This may be called more than once."""

    def on_loop_end(self) -> None:
        """React to the fact that the event loop is about to close."""


class Participants:
    """The participants of one `Pool`. Each method but `join` takes the step of the same name for all of them."""

    def __init__(self) -> None:
        # A step may create a participant, which then takes part in the rest of that step.
        self._joined: list[Participant] = []

    def join(self, participant: Participant) -> None:
        """Make `participant` take part in all later steps."""
        self._joined.append(participant)

    def on_close_started(self) -> None:
        for participant in self._joined:
            participant.on_close_started()

    async def disconnect(self) -> None:
        for participant in self._joined:
            await participant.disconnect()

    def on_closed(self) -> None:
        for participant in self._joined:
            participant.on_closed()

    def demand(self) -> Demand:
        """Return the strongest demand of any participant."""
        return max((participant.demand() for participant in self._joined), default=Demand.NONE)

    def on_stopped(self) -> None:
        for participant in self._joined:
            participant.on_stopped()

    def on_loop_end(self) -> None:
        for participant in self._joined:
            participant.on_loop_end()
