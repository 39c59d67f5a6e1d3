"""Lets a fast path decline a request with a field that it was not written for, such as one that is added later."""

from __future__ import annotations

from google.protobuf.message import Message


class KnownFields:
    """The fields of one type of message that a fast path handles."""

    __slots__ = ("_others",)

    def __init__(self, message_type: type[Message], *names: str) -> None:
        self._others = tuple(field.name for field in message_type.DESCRIPTOR.fields if field.name not in names)

    def cover(self, message: Message) -> bool:
        """Return whether all other fields of the schema are empty. One of a message type never is."""
        for name in self._others:  # noqa: SIM110 - `all` takes three times as long
            if getattr(message, name):
                return False
        return True


def discard_foreign_fields(message: Message) -> bool:
    """Remove the fields that are not in the schema, at any depth. Return whether there were any."""
    size = message.ByteSize()
    message.DiscardUnknownFields()
    return message.ByteSize() != size
