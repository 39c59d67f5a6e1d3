"""The gRPC service Samples, which keeps the dashboard's lists of keys, locks and leases up to date.

Each stream has a *sampler*, which tracks one page of a list and produces periodic updates, called *samples*. Each
stream also occupies one of `STREAMS_MAX` *slots*.
"""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Generator

from raftkv._pb.samples_pb2 import Sample, SampleRequest
from raftkv.server.auth.access import Access, Caller
from raftkv.server.errors import Corrupt, InvalidField, TooManyRequests
from raftkv.server.node_api import NodeApi, encode_response
from raftkv.server.samples.keys import KeySampler
from raftkv.server.samples.leases import LeaseSampler
from raftkv.server.samples.locks import LockSampler
from raftkv.server.samples.sampler import ExpiryTimes, Sampler
from raftkv.server.services.activity import seconds_to_next_multiple
from raftkv.server.services.methods import Context, RequiredLogin, Service, ServiceMethod
from raftkv.state.layout.keys import prefix_end

# The time between two samples.
INTERVAL_S = 0.1
# The largest number of items per page that a client may request.
LIMIT_MAX = 100
STREAMS_MAX = 32
"""The maximum number of sample streams. Each inspects every applied batch, so too many could slow down writes."""
# A client that is rejected because `STREAMS_MAX` streams are open is asked to retry after this delay.
RETRY_AFTER_S = 1.0
STALL_TIMEOUT_S = 5.0
"""If sending a sample blocks for this long, the stream drops its sampler and stops counting towards `STREAMS_MAX`."""


class SampleService:
    """Serves raftkv.v1.Samples."""

    def __init__(self, node: NodeApi, access: Access, expiry_times: ExpiryTimes) -> None:
        self._node = node
        self._access = access
        # This function returns the times at which the given leases expire.
        self._expiry_times = expiry_times
        # The number of streams that occupy one of the `STREAMS_MAX` slots.
        self._stream_count = 0

    def service(self) -> Service:
        """Return the service, ready to be registered."""
        # The stream never finishes by itself and is exempt from the in-flight limits.
        follow = ServiceMethod(
            "Follow", stream=self.follow, endless=True, inflight_limited=False, login=RequiredLogin.ANY_USER
        )
        return Service(("raftkv.v1.Samples",), (follow,))

    async def follow(self, raw: bytes, context: Context) -> AsyncGenerator[bytes]:
        """Send samples until the client disconnects or loses its rights, or the node stops."""
        request = SampleRequest.FromString(raw)
        node = self._node
        caller = self._access.caller(context)
        if not 1 <= request.limit <= LIMIT_MAX:
            raise InvalidField("limit", f"must be from 1 to {LIMIT_MAX}")
        loop = asyncio.get_running_loop()
        has_restarted = False
        while True:
            # Start a new sampler whenever `steps` ends. This checks the stream limit and the caller's rights again.
            with contextlib.closing(self._run_sampler(request, caller)) as steps:
                for step in steps:
                    if not isinstance(step, Sample):
                        await asyncio.sleep(step)
                        continue
                    if has_restarted and request.subject == SampleRequest.KEYS:
                        # The changes that were made while the sampler was restarting have been missed.
                        step.has_skipped_changes = True
                    # If the client stops reading, the `yield` blocks. The timer then closes `steps`, which releases the
                    # sampler, so that the stream no longer counts towards `STREAMS_MAX`.
                    stall_timer = loop.call_later(STALL_TIMEOUT_S, steps.close)
                    try:
                        yield encode_response(node, step)
                    finally:
                        stall_timer.cancel()
            has_restarted = True

    def _run_sampler(self, request: SampleRequest, caller: Caller) -> Generator[Sample | float]:
        """Run a sampler, and yield each step of the stream: a sample to send, or a number of seconds to sleep.

        The generator counts towards `STREAMS_MAX` while it runs. It finishes when a snapshot replaces the state, when
        users or roles change, or after a batch of writes that was too large to be passed to the sampler's `observe`.
        """
        if self._stream_count >= STREAMS_MAX:
            # The first argument names the limit that was reached.
            raise TooManyRequests("sample_streams", RETRY_AFTER_S)
        # `machine` is the state machine. Its `auth.revision` grows whenever users or roles change.
        machine = self._node.machine
        auth_revision = self._node.machine.auth.revision
        spilled_batches = machine.spilled_batches
        sampler = self._create_sampler(request, caller)
        machine.write_observers.append(sampler.observe)
        self._stream_count += 1
        try:
            while self._node.machine is machine and machine.auth.revision == auth_revision:
                if machine.spilled_batches != spilled_batches:
                    return
                if machine.is_applying:
                    # While a batch of entries is partly applied, the leases in memory do not match the database, so
                    # wait.
                    yield INTERVAL_S / 10
                    continue
                if machine.alarms.is_corrupt:
                    raise Corrupt
                # `load_step` loads a small part of the sample's data. It returns False while parts are missing.
                if not sampler.load_step():
                    yield 0.0  # let other tasks run
                    continue
                # `sample` returns None if the page has not changed.
                if (sample := sampler.sample()) is not None:
                    yield sample
                yield seconds_to_next_multiple(INTERVAL_S, self._node.environment.wall_clock())
        finally:
            self._stream_count -= 1
            machine.write_observers.remove(sampler.observe)

    def _create_sampler(self, request: SampleRequest, caller: Caller) -> Sampler:
        machine = self._node.machine
        if request.subject == SampleRequest.KEYS:
            caller.check_read(request.prefix, prefix_end(request.prefix))
            return KeySampler(machine, request)
        # `rights().read` describes the keys that the caller may read.
        if request.subject == SampleRequest.LOCKS:
            return LockSampler(machine, request, caller.rights().read, self._expiry_times, self._node.clock)
        if request.subject == SampleRequest.LEASES:
            # With `strict_auth`, only root may list leases, as with the RPC LeaseLeases.
            if self._node.config.strict_auth:
                caller.check_root()
            return LeaseSampler(machine, request, caller.rights().read, self._expiry_times, self._node.clock)
        raise InvalidField("subject", "must be KEYS, LOCKS or LEASES")
