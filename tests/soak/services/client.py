"""A client that calls any node, and compares each answer with the model."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import Callable, Iterator
from typing import TYPE_CHECKING, Any

from google.protobuf.message_factory import GetMessageClass
from grpc import StatusCode

from raftkv._pb import (
    auth_pb2,
    cluster_pb2,
    election_pb2,
    kv_pb2,
    lease_pb2,
    lock_pb2,
    maintenance_pb2,
    quota_pb2,
    session_pb2,
    watch_pb2,
)
from raftkv.rpc.call import CallStatus
from raftkv.rpc.trailers import ERROR_TRAILER, EXECUTED_TRAILER
from raftkv.server.grpc_errors import REFUSALS
from raftkv.state.results import RefusalCode
from tests.soak.services.ledger import Request, check_undone
from tests.soak.services.model import Login, NodeModel
from tests.support.virtual.network import Call

if TYPE_CHECKING:
    from tests.soak.services.world import ServiceSimulation
    from tests.support.virtual.cluster import Member

METHODS = {
    method.name: (f"/{service.full_name}/{method.name}", GetMessageClass(method.output_type))
    for module in (
        auth_pb2,
        cluster_pb2,
        election_pb2,
        kv_pb2,
        lease_pb2,
        lock_pb2,
        maintenance_pb2,
        quota_pb2,
        session_pb2,
        watch_pb2,
    )
    for service in module.DESCRIPTOR.services_by_name.values()
    for method in service.methods
}
SDK_METHODS = {
    "Put": session_pb2.SESSION_METHOD_PUT,
    "DeleteRange": session_pb2.SESSION_METHOD_DELETE_RANGE,
    "Txn": session_pb2.SESSION_METHOD_TXN,
    "Compact": session_pb2.SESSION_METHOD_COMPACT,
    "Range": session_pb2.SESSION_METHOD_RANGE,
    "LeaseGrant": session_pb2.SESSION_METHOD_LEASE_GRANT,
    "LeaseRevoke": session_pb2.SESSION_METHOD_LEASE_REVOKE,
    "LeaseKeepAlive": session_pb2.SESSION_METHOD_LEASE_KEEP_ALIVE,
}
UNAVAILABLE = ("BROKEN", "TIMEOUT", "DEADLINE_EXCEEDED", "NO_LEADER", "OUTCOME_HIDDEN", "STOPPING", "OUT_OF_SERVICE")
"""The errors that faults may cause at any time."""
LOGIN_ERRORS = ("USER_NAME_EMPTY", "INVALID_AUTH_TOKEN")
AUTH_ERRORS = (*LOGIN_ERRORS, "PERMISSION_DENIED")


def name_of(result: Any) -> Any:
    """Return a response unchanged, and a refusal as the name of its error."""
    return REFUSALS[result].name if isinstance(result, RefusalCode) else result


def parse(method: str, raw: Any) -> Any:
    response = METHODS[method][1].FromString(bytes(raw))
    if response.DESCRIPTOR.fields[0].name == "header" and response.HasField("header"):
        for name in ("cluster_id", "member_id", "raft_term", "leader"):
            response.header.ClearField(name)
    return response


async def _read_from_session(call: Call) -> bytes:
    try:
        [response] = parse("Stream", await call.read()).responses
    except CallStatus as status:  # the status of the stream says nothing about the requests on it
        raise CallStatus(status.code, trailers=[pair for pair in status.trailers if pair[0] == ERROR_TRAILER]) from None
    if response.HasField("error"):
        trailers = ((ERROR_TRAILER, response.error.reason), (EXECUTED_TRAILER, response.error.executed))
        raise CallStatus(StatusCode.UNKNOWN, trailers=trailers)
    return response.payload


class Client:
    def __init__(self, world: ServiceSimulation, user: str) -> None:
        self.world, self.user = world, user
        self.random, self.ledger, self.counts = world.random, world.ledger, world.counts
        self._token = ""
        self._login: Login = None
        self._must_log_in = "users" in world.features

    async def pause(self, seconds_max: float) -> None:
        await asyncio.sleep(self.random.random() ** 2 * seconds_max)

    async def prepare(self, node: Member | None = None) -> None:
        """Log in, if the last call needed that."""
        if self._must_log_in:
            self._must_log_in = False
            login = auth_pb2.AuthenticateRequest(name=self.user, password="secret")
            request = await self.call("Authenticate", login, node=node)
            if not request.error:
                self._token = request.response.token
                _, user_id, revision, *_ = self._token.split(".")
                self._login = (int(user_id, 16), int(revision, 16))

    @contextlib.contextmanager
    def open(
        self,
        method: str,
        message: Any,
        timeout_s: float = 0,
        window: float = Call.window,
        node: Member | None = None,
        as_sdk: bool = False,
    ) -> Iterator[tuple[Request, Call]]:
        """Start a call. If it fails, the block ends, and the request has the error."""
        world, node = self.world, node or self.random.choice(self.world.nodes)
        machine = node.node.api.machine
        request = Request(method, message, self._login, world.scheduler.now, self.ledger.index, machine.applied_index)
        headers = {"token": self._token, "hasleader": self.random.choice(("true", "", ""))}
        if timeout_s and not as_sdk:
            headers["grpc-timeout"] = f"{int(timeout_s * 1000)}m"
        number = next(world.scheduler.serials)
        world.scheduler.note(self.user, "calls", number, "at", node.name, "by SDK" * as_sdk, method, message)
        self.counts["calls while a batch is half applied"] += machine.is_applying
        call = world.network.open(
            node.config.listen_client, METHODS["Stream" if as_sdk else method][0], headers, window, request
        )
        if as_sdk:
            self.counts["requests on session streams"] += 1
            wrapped = {
                "method": SDK_METHODS[method],
                "payload": message.SerializeToString(),
                "timeout_ms": int(timeout_s * 1000),
            }
            call.send(session_pb2.SessionRequests(requests=[wrapped]).SerializeToString())
        elif message is not None:
            call.send(message.SerializeToString())
        try:
            yield request, call
        except CallStatus as status:
            trailers = dict(status.trailers)
            request.error = trailers.get(ERROR_TRAILER, "BROKEN")
            # A waiter that is refused or loses its key did have that key for a while.
            may_have_waited = method in ("Lock", "Campaign") and request.error not in UNAVAILABLE
            request.is_undone = trailers.get(EXECUTED_TRAILER) == "no" and not may_have_waited
            self._must_log_in |= request.error in LOGIN_ERRORS
        finally:
            call.cancel()
        world.scheduler.note(self.user, "gets", number, request.error or request.response)
        check_undone(request)

    async def call(
        self, method: str, message: Any, timeout_s: float | None = None, node: Member | None = None
    ) -> Request:
        await self.prepare(node)
        timeout_s = self.random.choice((0.1, 0.5, 1.5)) if timeout_s is None else timeout_s
        as_sdk = method in SDK_METHODS and self.random.random() < 0.3
        with self.open(method, message, timeout_s, node=node, as_sdk=as_sdk) as (request, call):
            if as_sdk:
                request.response = parse(method, await _read_from_session(call))
            elif method == "RangeStream":
                request.response = kv_pb2.RangeResponse()
                while (raw := await call.read()) is not None:
                    request.response.MergeFrom(parse(method, raw).range_response)
                request.response = parse("Range", request.response.SerializeToString())
            else:
                request.response = parse(method, await call.read())
        return request

    def some_state(self, first: int, condition: Callable[[NodeModel], object]) -> bool:
        """Return whether the condition has held after some entry, from the index `first` on."""
        return any(map(condition, self.ledger.states[first:]))

    def check_early_refusal(self, request: Request, needs: Any) -> None:
        """Check an error that a node gives from its own state, which may be stale. `needs` stands for the request."""
        error = request.error

        def explains(state: NodeModel) -> bool:
            return bool(state.alarms) if error == "NO_SPACE" else name_of(state.denial(request.login, needs)) == error

        assert error in UNAVAILABLE or self.some_state(request.applied, explains), f"nothing explains {request}"

    async def write(self, method: str, message: Any, timeout_s: float | None = None) -> Request:
        """Make a call that becomes one command."""
        request = await self.call(method, message, timeout_s)
        if not request.outcomes or request.error in UNAVAILABLE:
            assert request.error, f"K1: {method} has succeeded, but is not in the log"
            self.check_early_refusal(request, message)
            return request
        [(command, result)] = request.outcomes
        if type(command) is type(message) and method != "LeaseGrant":
            assert command == message, f"K1: {message} became {command}"
            expected = name_of(result)
        else:
            expected = name_of(result) if isinstance(result, RefusalCode) else None
        if method == "QuotaDelete" and not request.error:
            request.response.ClearField("header")
        actual = request.error or (None if expected is None else request.response)
        assert actual == expected, f"K1: {method} returned {actual!r}, the model {expected!r}"
        self.counts["checked writes"] += 1
        self.counts["writes refused for a permission"] += request.error in AUTH_ERRORS
        self.counts["writes refused for a quota"] += request.error == "QUOTA_EXCEEDED"
        return request

    def check_read(self, request: Request, first: int, answer: Callable[[NodeModel], Any]) -> None:
        """Check that a read has the `answer` of the state after one whole entry, from the index `first` on."""
        if request.error in UNAVAILABLE:
            return
        actual, first = request.error or request.response, request.applied if request.error in LOGIN_ERRORS else first
        assert self.some_state(first, lambda state: name_of(answer(state)) == actual), (
            f"K1, K2, A2: no state from index {first} on explains {request}; "
            f"that at {first} gives {answer(self.ledger.states[first])!r}"
        )
        self.counts["checked reads"] += 1
        self.counts["reads refused for a permission"] += request.error in AUTH_ERRORS
