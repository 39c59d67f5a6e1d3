"""Spans of OpenTelemetry for the calls of a client, and for the steps that the nodes report in their answers."""

from __future__ import annotations

import random
import time
from collections.abc import Awaitable, Callable, Sequence
from contextvars import ContextVar
from typing import Any

from raftkv._pb.common_pb2 import TraceStep
from raftkv.client.errors import ConfigError
from raftkv.client.methods import Method, ResponseT

traceparent: ContextVar[str] = ContextVar("traceparent", default="")
"""The W3C header for the call in progress; empty unless it is traced."""


def arrival_us(steps: Sequence[TraceStep], call_us: int) -> int:
    """When the request has reached its node, from the call's beginning. Both ways are taken to be equally long."""
    return max(0, call_us - steps[0].duration_us) // 2


class CallTracer:
    """Traces calls within a sampled trace of the caller, and a share of the calls outside any trace."""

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
            raise ConfigError("trace_ratio", "needs OpenTelemetry: install raftkv with its extra [otel]") from None
        self._ratio = ratio
        self._random = random.SystemRandom()  # leaves a program's seeded generator alone, and differs after a fork
        self._api = trace
        self._tracer = trace.get_tracer("raftkv")

    async def run(self, method: Method[Any, ResponseT], call: Callable[[], Awaitable[ResponseT]]) -> ResponseT:
        """Make a call, in a span if it is sampled. Spans have neither keys nor values, nor the texts of errors."""
        api = self._api
        parent = api.get_current_span().get_span_context()
        if not (parent.trace_flags.sampled if parent.is_valid else self._random.random() < self._ratio):
            return await call()
        attributes = {"db.system.name": "raftkv", "db.operation.name": method.name}
        began_ns = time.time_ns()
        span = self._tracer.start_span(
            f"raftkv {method.name}", kind=api.SpanKind.CLIENT, attributes=attributes, start_time=began_ns
        )
        if not span.is_recording():
            return await call()
        ids = span.get_span_context()
        token = traceparent.set(f"00-{ids.trace_id:032x}-{ids.span_id:016x}-01")
        try:
            response = await call()
        except BaseException as error:
            span.set_attribute("error.type", type(error).__name__)
            span.set_status(api.StatusCode.ERROR)
            raise
        else:
            if steps := response.header.steps:  # etcd and older nodes report none
                arrived_ns = began_ns + 1000 * arrival_us(steps, (time.time_ns() - began_ns) // 1000)
                served = self._add_span(span, steps[0], arrived_ns)
                for step in steps[1:]:
                    self._add_span(served, step, arrived_ns)
            return response
        finally:
            traceparent.reset(token)
            span.end()

    def _add_span(self, parent: Any, step: TraceStep, arrived_ns: int) -> object:
        began_ns = arrived_ns + 1000 * step.start_us
        context = self._api.set_span_in_context(parent)
        span = self._tracer.start_span(
            f"raftkv {step.name}", context, attributes={"raftkv.node": step.node}, start_time=began_ns
        )
        span.end(began_ns + 1000 * step.duration_us)
        return span
