"""OpenTelemetry spans for client calls, and for the processing steps that nodes report in their responses."""

from __future__ import annotations

import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any

from raftkv._pb.common_pb2 import TraceStep
from raftkv.client.errors import ConfigError
from raftkv.client.methods import Method, ResponseT
from raftkv.common.context_variables import own_variable
from raftkv.common.extras import install_advice
from raftkv.common.randomness import RANDOM

traceparent: ContextVar[str] = own_variable("traceparent", default="")
"""The W3C trace header that is sent to the node with the call in progress; empty for an untraced call."""


def estimate_request_delay_us(steps: Sequence[TraceStep], call_duration_us: int) -> int:
    """Estimate the microseconds from the start of the call until the request reached the node.

    `call_duration_us` is measured by the client. `steps` are reported by the node, and `steps[0]` covers all of the
    node's work. The rest of the duration is network delay, which is assumed to be the same in both directions.
    """
    return max(0, call_duration_us - steps[0].duration_us) // 2


class CallTracer:
    """Creates spans for client calls.

    A call inside an existing trace is traced if that trace is sampled. Other calls are traced with probability `ratio`.

    The node's steps arrive with the response, so a failed call has no steps, and a retried call has only the steps of
    its last attempt.
    """

    def __init__(self, ratio: object) -> None:
        """
        Raises:
            ConfigError: `ratio` is not from 0 to 1, or OpenTelemetry is not installed.
        """
        if not isinstance(ratio, int | float) or not 0 <= ratio <= 1:
            raise ConfigError("trace_ratio", f"{ratio!r} must be a number from 0 to 1, or None")
        try:
            from opentelemetry import trace
        except ImportError:
            raise ConfigError("trace_ratio", f"needs OpenTelemetry. {install_advice('otel')}") from None
        self._ratio = ratio
        self._api = trace
        self._tracer = trace.get_tracer("raftkv")

    async def run(self, method: Method[Any, ResponseT], call: Callable[[], Awaitable[ResponseT]]) -> ResponseT:
        """Make a call. If it is traced, record a span. Spans never contain keys, values or error messages."""
        api = self._api
        parent = api.get_current_span().get_span_context()
        if not (parent.trace_flags.sampled if parent.is_valid else RANDOM.random() < self._ratio):
            return await call()
        attributes = {"db.system.name": "raftkv", "db.operation.name": method.name}
        start_ns = time.time_ns()
        span = self._tracer.start_span(
            f"raftkv {method.name}", kind=api.SpanKind.CLIENT, attributes=attributes, start_time=start_ns
        )
        if not span.is_recording():
            return await call()
        span_context = span.get_span_context()
        token = traceparent.set(f"00-{span_context.trace_id:032x}-{span_context.span_id:016x}-01")
        try:
            response = await call()
        except BaseException as error:
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(api.StatusCode.ERROR)
            raise
        else:
            # etcd reports no steps.
            if steps := response.header.steps:
                arrived_ns = start_ns + 1000 * estimate_request_delay_us(steps, (time.time_ns() - start_ns) // 1000)
                server_span = self._add_span(span, steps[0], arrived_ns)
                for step in steps[1:]:
                    self._add_span(server_span, step, arrived_ns)
            return response
        finally:
            traceparent.reset(token)
            span.end()

    def _add_span(self, parent: Any, step: TraceStep, arrived_ns: int) -> object:
        """Record `step` as a child span. `step.start_us` counts from `arrived_ns`, when the node got the request."""
        start_ns = arrived_ns + 1000 * step.start_us
        context = self._api.set_span_in_context(parent)
        span = self._tracer.start_span(
            f"raftkv {step.name}", context, attributes={"raftkv.node": step.node}, start_time=start_ns
        )
        span.end(start_ns + 1000 * step.duration_us)
        return span
