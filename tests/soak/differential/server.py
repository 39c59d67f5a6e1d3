"""A connection to etcd or raftkv, without a client library that would retry, log in or merge responses."""

from __future__ import annotations

import http.client
import queue
from collections import defaultdict
from contextlib import closing
from typing import Any, NamedTuple

import grpc
from google.protobuf import text_format
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from raftkv._pb.watch_pb2 import WatchRequest, WatchResponse
from tests.compat.answers import OWN_FIELDS, WHO_ANSWERS
from tests.compat.logins import METHODS
from tests.support.waiting import until

CALL_S, STREAM_S = 60.0, 300.0
FENCE_ID = 1000


class Status(NamedTuple):
    code: str
    message: str


Answer = Any
"""A response, a `Status`, or None if a watch request has no response."""


def message(method: str, /, **fields: Any) -> Any:
    return GetMessageClass(METHODS[method].input_type)(**fields)


def readable(value: object) -> str:
    if isinstance(value, list):
        return f"[{', '.join(map(readable, value))}]"
    if not isinstance(value, Message):
        return repr(value)
    text = text_format.MessageToString(value, as_one_line=True)
    return "{" + " ".join(word if len(word) < 60 else f'{word[:8]}"*{len(word) - 2}' for word in text.split()) + "}"


def _comparable(response: Any) -> Any:
    """Drop raftkv's additional fields. Of IDs and terms, keep only whether they are set."""
    for field, value in response.ListFields():
        if field.number >= OWN_FIELDS:
            response.ClearField(field.name)
        elif field.name in WHO_ANSWERS:
            setattr(response, field.name, 1)
        elif field.message_type is not None and field.message_type.name != "KeyValue":
            for each in [value] if isinstance(value, Message) else value:
                _comparable(each)
    return response


class Server:
    def __init__(self, endpoint: str, kind: str = "raftkv") -> None:
        self.endpoint, self.kind = endpoint, kind
        self.tokens = {"forger": "forged.1"}  # by caller
        self.channel = grpc.insecure_channel(endpoint, options=[("grpc.max_receive_message_length", -1)])

    def begin(self, caller: str, method: str, request: Any, timeout: float = CALL_S) -> Any:
        known = METHODS[method]
        call = (self.channel.stream_stream if known.client_streaming else self.channel.unary_unary)(
            f"/etcdserverpb.{known.containing_service.name}/{method}",
            GetMessageClass(known.input_type).SerializeToString,
            GetMessageClass(known.output_type).FromString,
        )
        return call(
            request, metadata=[("token", self.tokens[caller])] if caller in self.tokens else [], timeout=timeout
        )

    def send(self, caller: str, method: str, request: Any) -> Answer:
        try:
            if METHODS[method].client_streaming:
                (response,) = self.begin(caller, method, iter([request]))
            else:
                response = self.begin(caller, method, request)
        except grpc.RpcError as error:
            return Status(error.code().name, error.details())
        if method == "AuthDisable":
            self.tokens.pop("admin", None)
        if method == "Authenticate":
            self.tokens[request.name], response.token = response.token, "token" if response.token else ""
        return _comparable(response)

    def ask(self, caller: str, method: str, /, **fields: Any) -> Answer:
        return self.send(caller, method, message(method, **fields))

    def log_in_as_admin(self, password: str) -> None:
        """Get a token of root's for the caller "admin", whose requests are not compared."""
        request = message("Authenticate", name="root", password=password)
        self.tokens["admin"] = self.begin("nobody", "Authenticate", request).token

    def inspect(self, method: str, /, **fields: Any) -> Any:
        """Ask with all rights. The token of "admin" is valid whenever authentication is enabled."""
        answer = self.ask("admin" if "admin" in self.tokens else "nobody", method, **fields)
        assert not isinstance(answer, Status), f"{method} at {self.endpoint}: {answer}"
        return answer

    def header(self) -> Any:
        return self.inspect("Range", key=b"z").header

    def must(self, method: str, /, **fields: Any) -> Any:
        answer = self.ask("root", method, **fields)
        assert not isinstance(answer, Status), f"{method} at {self.endpoint}: {answer}"
        return answer

    def has_lagging_watches(self) -> bool:
        with closing(http.client.HTTPConnection(self.endpoint, timeout=CALL_S)) as connection:
            connection.request("GET", "/metrics")
            metrics = connection.getresponse().read().decode()
        return float(metrics.split("\nraftkv_watches_behind ")[1].split()[0]) > 0


class WatchStream:
    """One stream. `received` collects, by watch ID, the responses that no request has asked for."""

    def __init__(self, server: Server, caller: str) -> None:
        self._server = server
        self._requests: queue.SimpleQueue[WatchRequest | None] = queue.SimpleQueue()
        self._call = server.begin(caller, "Watch", iter(self._requests.get, None), STREAM_S)
        self.received: defaultdict[int, list[WatchResponse]] = defaultdict(list)

    def close(self) -> None:
        self._call.cancel()
        self._requests.put(None)

    def _next(self) -> WatchResponse:
        response: WatchResponse = _comparable(next(self._call))
        return response

    def send(self, request: WatchRequest) -> Answer:
        """Return the response, or None. A watch on an empty range follows, whose refusal shows that none is to come."""
        self._requests.put(request)
        self._requests.put(WatchRequest(create_request={"key": b"z", "range_end": b"y"}))
        answers: list[WatchResponse] = []
        refusals_left = 2 if request.HasField("create_request") else 1
        while refusals_left:
            response = self._next()
            refusals_left -= response.created
            if response.events or response.compact_revision or (response.cancel_reason and not response.created):
                self.received[response.watch_id].append(response)
            else:
                answers.append(response)
        assert len(answers) <= 2, f"several responses to one request: {readable(answers)}"
        return answers[0] if len(answers) == 2 else None

    def drain_raftkv(self) -> None:
        """Receive all events so far. raftkv queues them with its other responses, once no watch lags."""

        def has_caught_up() -> bool:
            if self.send(WatchRequest(progress_request={})) is not None:
                return True
            is_lagging = self._server.has_lagging_watches()  # no, if one only starts in the future
            self.send(WatchRequest())
            return not is_lagging

        until(has_caught_up, "watches to catch up")

    def drain_etcd(self, readable_key: bytes, rounds: int) -> None:
        """Receive all events so far. etcd's other responses overtake them, except the notice of a compacted start.

        etcd sends that notice when it begins to serve lagging watches, so their events need a second round.
        """
        for _ in range(rounds):
            fence = {"key": readable_key, "start_revision": 1, "watch_id": FENCE_ID}
            created = self.send(WatchRequest(create_request=fence))
            assert not created.canceled, readable(created)
            while FENCE_ID not in self.received:
                response = self._next()
                self.received[response.watch_id].append(response)
            del self.received[FENCE_ID]
            self.send(WatchRequest(cancel_request={"watch_id": FENCE_ID}))
