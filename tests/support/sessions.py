"""A client that speaks the protocol of a node's session stream directly, without the SDK."""

from __future__ import annotations

from typing import Any

from raftkv._pb import kv_pb2, session_pb2, state_pb2
from tests.support.stubs import channel_to


class Talk:
    """A session stream to one node, one request at a time."""

    def __init__(self, address: str, *, virtual: bool = False) -> None:
        self._channel, options = channel_to(address, virtual=virtual)
        self._call = self._channel.stream_stream("/raftkv.v1.Session/Stream", bytes, bytes)(**options)
        self._next = 1

    async def ask(
        self, method: session_pb2.SessionMethod.ValueType, payload: bytes, **fields: Any
    ) -> session_pb2.SessionResponse:
        """Send one request, and return its response."""
        request = session_pb2.SessionRequest(id=self._next, method=method, payload=payload, timeout_ms=20_000, **fields)
        self._next += 1
        await self._call.write(session_pb2.SessionRequests(requests=[request]).SerializeToString())
        message = await self._call.read()
        assert isinstance(message, bytes), message
        (response,) = session_pb2.SessionResponses.FromString(message).responses
        return response

    async def open(self, ttl_ms: int = 0) -> int:
        """Open a session, and return its ID."""
        payload = state_pb2.SessionOpen(ttl_ms=ttl_ms).SerializeToString()
        opened = await self.ask(session_pb2.SESSION_METHOD_OPEN, payload)
        session: int = state_pb2.SessionOpened.FromString(opened.payload).session
        return session

    async def put(self, key: str, session: int, seq: int) -> session_pb2.SessionResponse:
        """Put `key` as request number `seq` of `session`, acknowledging no earlier request."""
        payload = kv_pb2.PutRequest(key=key.encode(), value=b"v").SerializeToString()
        return await self.ask(
            session_pb2.SESSION_METHOD_PUT, payload, session=session, seq=seq, first_incomplete=1 if seq else 0
        )

    async def close(self) -> None:
        self._call.cancel()
        await self._channel.close()


def revision_of(response: session_pb2.SessionResponse) -> int:
    """Return the revision of a put, which must have succeeded."""
    assert response.WhichOneof("result") == "payload", response
    revision: int = kv_pb2.PutResponse.FromString(response.payload).header.revision
    return revision
