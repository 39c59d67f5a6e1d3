"""Detects request fields that a fast path was not written for, such as fields that are added to the schema later.

The fast path then leaves the request to the general code.
"""

from __future__ import annotations

from google.protobuf.message import Message


class KnownFields:
    """The set of fields of one protobuf message type that a fast path can handle."""

    __slots__ = ("_others",)

    def __init__(self, message_type: type[Message], *names: str) -> None:
        self._others = tuple(field.name for field in message_type.DESCRIPTOR.fields if field.name not in names)

    def cover(self, message: Message) -> bool:
        """Return whether `message` sets only the known fields, so that all other fields of its schema are empty.

        If one of the other fields is a non-repeated message, the result is False even if that field is not set.
        """
        # A loop is used because `all` takes three times as long.
        for name in self._others:  # noqa: SIM110
            if getattr(message, name):
                return False
        return True


def discard_foreign_fields(message: Message) -> bool:
    """Remove the fields that are not in the schema, at any depth. Return whether there were any."""
    size = message.ByteSize()
    message.DiscardUnknownFields()
    return message.ByteSize() != size
