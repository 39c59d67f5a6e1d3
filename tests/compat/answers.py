"""Sends requests to a real etcd or raftkv over plain gRPC, and returns the answers in a form that can be compared.

An error becomes its code and text, and a response becomes a dictionary of etcd's fields.
"""

from __future__ import annotations

import importlib
import itertools
import threading
from collections.abc import Callable, Iterable, Iterator
from typing import Any

import grpc
from google.protobuf import json_format
from google.protobuf.message import Message

from raftkv._pb.kv_pb2 import RangeRequest

OWN_FIELDS = 100
"""From this number on a field is ours and not etcd's."""
WHO_ANSWERS = ("cluster_id", "member_id", "raft_term")
REVISIONS = ("revision", "create_revision", "mod_revision", "compact_revision", "rev")
PACKAGES = {"Lock": "v3lockpb", "Election": "v3electionpb"}
ANSWER_S = 10.0


class Side:
    """A connection to one server. Revisions count from the start of a story, so that two servers can be compared."""

    def __init__(self, endpoint: str) -> None:
        self._channel = grpc.insecure_channel(endpoint, options=[("grpc.max_receive_message_length", -1)])
        self._base = 0

    def close(self) -> None:
        self._channel.close()

    def tell(self, story: Callable[[Callable[[int], int]], Iterator[tuple[str, Any]]]) -> list[tuple[str, Any, Any]]:
        """Send the requests of a story in order, and return the method, the request and the answers of each."""
        self._base = self._send("KV/Range", [RangeRequest(key=b"0")])[0].header.revision
        told = []
        for method, request in story(lambda revision: self._base + revision):
            answers = self._send(method, request if isinstance(request, list) else [request])
            told.append((method, request, [self._in_words(answer) for answer in answers]))
        return told

    def _send(self, method: str, requests: list[Message]) -> list[Any]:
        """Return as many responses as there were requests, or an error in the place of one."""
        service, _, name = method.partition("/")
        module = importlib.import_module(f"raftkv._pb.{service.lower()}_pb2")
        described = module.DESCRIPTOR.services_by_name[service].methods_by_name[name]
        streams = described.client_streaming, described.server_streaming
        open_call = {
            (False, False): self._channel.unary_unary,
            (False, True): self._channel.unary_stream,
            (True, True): self._channel.stream_stream,
        }[streams]
        call: Any = open_call(
            f"/{PACKAGES.get(service, 'etcdserverpb')}.{service}/{name}",
            request_serializer=type(requests[0]).SerializeToString,
            response_deserializer=getattr(module, described.output_type.name).FromString,
        )
        if not described.server_streaming:
            try:
                return [call(requests[0], timeout=ANSWER_S)]
            except grpc.RpcError as error:
                return [error]
        enough = threading.Event()
        responses = call(_held_open(requests, enough) if streams[0] else requests[0], timeout=ANSWER_S)
        found: list[Any] = []
        try:
            found.extend(itertools.islice(responses, len(requests)))
        except grpc.RpcError as error:
            found.append(error)
        finally:
            enough.set()
            responses.cancel()
        return found

    def _in_words(self, answer: Any) -> Any:
        if isinstance(answer, grpc.RpcError):
            code = answer.code().name  # type: ignore[attr-defined]
            text = answer.details()  # type: ignore[attr-defined]
            return code, text
        plain = type(answer).FromString(answer.SerializeToString())
        _clean(plain, self._base - 1)
        return json_format.MessageToDict(plain, preserving_proto_field_name=True)


def _held_open(requests: Iterable[Message], enough: threading.Event) -> Iterator[Message]:
    """Yield the requests, and keep the stream open. A client that ends its stream may get no further answer."""
    yield from requests
    enough.wait()


def _clean(message: Message, base: int) -> None:
    """Take out what must differ between two servers, and count revisions from `base`."""
    for field, value in message.ListFields():
        if field.number >= OWN_FIELDS or field.name in WHO_ANSWERS:
            message.ClearField(field.name)
        elif field.name in REVISIONS:
            setattr(message, field.name, value - base)
        elif field.message_type is not None:
            for each in [value] if isinstance(value, Message) else value:
                _clean(each, base)
