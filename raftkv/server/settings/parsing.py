"""Parses the requests of gRPC's standard services, health and reflection."""

from __future__ import annotations

from collections.abc import Callable
from typing import TypeVar

from google.protobuf.message import DecodeError, Message
from grpc import StatusCode

from raftkv.rpc.call import CallStatus

M = TypeVar("M", bound=Message)


def request_parser(message_type: type[M]) -> Callable[[bytes], M]:
    """Return a deserializer that reports a malformed request as INVALID_ARGUMENT, instead of as an internal error."""

    def parse(raw: bytes) -> M:
        try:
            return message_type.FromString(raw)
        except DecodeError:
            text = f"raftkv: the request is not a valid {message_type.__name__}"
            raise CallStatus(StatusCode.INVALID_ARGUMENT, text) from None

    return parse
