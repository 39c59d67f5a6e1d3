"""The part of `grpc.health.v1.Health` that a client needs, without generated code.

The request and the response have one field each, so they are encoded by hand. Generated code would register both
messages with protobuf. The same process may import the package `grpcio-health-checking`, which registers them too.
A second registration can fail if the versions differ.
"""

from __future__ import annotations

import enum
from typing import Final

WATCH_PATH: Final = "/grpc.health.v1.Health/Watch"
CHECK_PATH: Final = "/grpc.health.v1.Health/Check"
# This service is SERVING while the node can serve reads and writes.
KV_SERVICE: Final = "raftkv.v1.KV"
# The empty service name stands for the whole server, which is SERVING for as long as it runs.
LIVENESS: Final = ""


class Health(enum.IntEnum):
    """What a node reports about itself. The numbers are those of HealthCheckResponse.ServingStatus."""

    UNKNOWN = 0
    SERVING = 1
    NOT_SERVING = 2
    # etcd reports this status for `KV_SERVICE`, because it knows only the empty service name.
    SERVICE_UNKNOWN = 3


_VALID_STATUSES: Final = frozenset(int(health) for health in Health)


def encode_request(service: str) -> bytes:
    """Encode a `HealthCheckRequest`, whose only field is the service name."""
    name = service.encode()
    if len(name) > 127:
        raise ValueError("the service name is longer than 127 bytes, the maximum for a one-byte length prefix")
    # 0x0A is the protobuf tag for field 1, length-delimited.
    return bytes((0x0A, len(name))) + name if name else b""


def decode_response(data: bytes) -> Health:
    """Decode a `HealthCheckResponse`. Return UNKNOWN, which the client treats as usable, for unexpected data."""
    # 0x08 is the protobuf tag for field 1, varint.
    if len(data) >= 2 and data[0] == 0x08 and data[1] in _VALID_STATUSES:
        return Health(data[1])
    return Health.UNKNOWN
