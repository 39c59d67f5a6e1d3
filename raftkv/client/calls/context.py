"""The endpoints and settings that the parts of a client share, and the one way in which they make calls."""

from __future__ import annotations

from dataclasses import dataclass
from functools import partial
from typing import Final

from raftkv._pb.kv_pb2 import RangeRequest
from raftkv.client.calls.pipeline import SessionsUnsupported, pipeline_of
from raftkv.client.calls.retry import Retry
from raftkv.client.calls.session import STREAM_METHODS
from raftkv.client.calls.tracing import CallTracer
from raftkv.client.calls.unary import invoke
from raftkv.client.connections.pool import Pool
from raftkv.client.connections.routing import Purpose
from raftkv.client.keys import Namespace
from raftkv.client.methods import Method, RequestT, ResponseT
from raftkv.client.options import DEFAULT, Consistency, Timeout, TimeoutArg, timeout_from

KEY_BYTES_MAX: Final = 1_024
"""Reads of longer keys are unary, so that the reads in one message of a stream never make it too large for a node."""


@dataclass(frozen=True, slots=True)
class ClientContext:
    """The settings of one client. Its clones have their own settings and the same `pool`."""

    pool: Pool
    timeout: Timeout  # for calls without a `timeout` of their own
    retry: Retry | None  # None: only one attempt
    namespace: Namespace  # adds the client's prefix to each key, and removes it from answers
    consistency: Consistency  # of reads that do not say whether they are serializable
    tracer: CallTracer | None = None

    async def call(
        self,
        method: Method[RequestT, ResponseT],
        request: RequestT,
        purpose: Purpose,
        timeout: TimeoutArg,
        *,
        in_tracer: bool = False,
    ) -> ResponseT:
        """Make one call with this client's settings.

        Mutations and reads of one key go over session streams, which the client's pipelines manage: serializable reads
        over one, all else over another. Other calls are unary: a long range would delay the answers behind it. So are
        calls without retries, and calls to servers that have no session stream.
        """
        if self.tracer is not None and not in_tracer:
            return await self.tracer.run(method, partial(self.call, method, request, purpose, timeout, in_tracer=True))
        limits = self.timeout if timeout is DEFAULT else timeout_from(timeout, self.timeout)
        pool = self.pool
        if self.retry is not None and (
            (purpose is Purpose.WRITE and method in STREAM_METHODS)
            or (isinstance(request, RangeRequest) and not request.range_end and len(request.key) <= KEY_BYTES_MAX)
        ):
            pool.ensure_open()
            pipeline = pipeline_of(pool, Purpose.STALE_READ if purpose is Purpose.STALE_READ else Purpose.SESSION)
            if not pipeline.unsupported:
                try:
                    response = await pipeline.call(method, method.serialize(request), limits, self.retry)
                except SessionsUnsupported:
                    pool.calls -= 1  # `invoke` counts this call again
                else:
                    revision = response.header.revision  # the pipeline shows only some answers to the pool
                    if revision > pool.revision:
                        pool.revision = revision
                    return response
        return await invoke(pool, method, request, purpose=purpose, timeout=limits, retry=self.retry)

    def read_purpose(self, serializable: bool | None) -> Purpose:
        """The purpose of a read; None means the client's own consistency."""
        stale = self.consistency == "serializable" if serializable is None else serializable
        return Purpose.STALE_READ if stale else Purpose.READ
