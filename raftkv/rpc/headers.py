"""Encodes and decodes gRPC headers, and maps HTTP errors to gRPC status codes.

The rules come from gRPC's PROTOCOL-HTTP2.md and http-grpc-status-mapping.md.
"""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import quote

import grpc
from h2.errors import ErrorCodes

RESPONSE_HEADERS: Final = ((":status", "200"), ("content-type", "application/grpc"))
HEADERS_BYTES_MAX: Final = 1 << 16
"""The maximum size of one call's headers. The peer learns it from SETTINGS_MAX_HEADER_LIST_SIZE."""
MESSAGE_BYTES_MAX: Final = 4096
"""The length at which `grpc-message` is truncated. Many clients reject headers above 8 KiB. They would then report
the oversized headers instead of the call's error."""
_UNESCAPED_CHARACTERS: Final = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")
_ENTRY_BYTES: Final = 32  # the overhead that each header adds to the total size (RFC 9113, 6.5.2)
_CODE_BY_HTTP_STATUS: Final = {
    "400": grpc.StatusCode.INTERNAL,
    "401": grpc.StatusCode.UNAUTHENTICATED,
    "403": grpc.StatusCode.PERMISSION_DENIED,
    "404": grpc.StatusCode.UNIMPLEMENTED,
    "429": grpc.StatusCode.UNAVAILABLE,
    "502": grpc.StatusCode.UNAVAILABLE,
    "503": grpc.StatusCode.UNAVAILABLE,
    "504": grpc.StatusCode.UNAVAILABLE,
}
_CODE_BY_RESET_ERROR: Final = {  # by the error code of an RST_STREAM frame
    ErrorCodes.REFUSED_STREAM: grpc.StatusCode.UNAVAILABLE,
    ErrorCodes.NO_ERROR: grpc.StatusCode.CANCELLED,
    ErrorCodes.CANCEL: grpc.StatusCode.CANCELLED,
    ErrorCodes.ENHANCE_YOUR_CALM: grpc.StatusCode.RESOURCE_EXHAUSTED,
    ErrorCodes.INADEQUATE_SECURITY: grpc.StatusCode.PERMISSION_DENIED,
}


class HeadersTooLong(Exception):
    """The headers of a call are longer than `HEADERS_BYTES_MAX`."""


def headers_as_text(pairs: Iterable[tuple[bytes, bytes]]) -> Mapping[str, str]:
    """Decode headers to strings. Invalid UTF-8 is replaced with backslash escapes.

    Raises:
        HeadersTooLong: the headers exceed `HEADERS_BYTES_MAX`.
    """
    headers: dict[str, str] = {}
    size = 0
    for name, value in pairs:
        size += len(name) + len(value) + _ENTRY_BYTES
        headers[name.decode("utf-8", "backslashreplace")] = value.decode("utf-8", "backslashreplace")
    if size > HEADERS_BYTES_MAX:
        raise HeadersTooLong(f"the headers are {size} bytes long; the limit is {HEADERS_BYTES_MAX}")
    return headers


def is_grpc(content_type: str) -> bool:
    """Return whether the content type is gRPC. gRPC-Web does not count."""
    return content_type == "application/grpc" or content_type.startswith(("application/grpc+", "application/grpc;"))


def percent_encoded(text: str) -> str:
    """Encode a grpc-message value. Escape as few characters as possible, because some clients do not unescape them."""
    return quote(text, safe=_UNESCAPED_CHARACTERS)[:MESSAGE_BYTES_MAX]


def replace_unprintable(text: str) -> str:
    """Replace unprintable characters with spaces. Many HTTP/2 stacks reject unprintable header values."""
    return text if text.isprintable() else "".join(char if char.isprintable() else " " for char in text)


def code_for_http_status(status: str) -> grpc.StatusCode:
    """Return the gRPC status for a response that has only an HTTP status, such as an error from a proxy."""
    return _CODE_BY_HTTP_STATUS.get(status, grpc.StatusCode.UNKNOWN)


def code_for_reset(code: int) -> grpc.StatusCode:
    """Return the gRPC status for a call that the server has reset with this HTTP/2 error code."""
    return _CODE_BY_RESET_ERROR.get(code, grpc.StatusCode.INTERNAL)  # type: ignore[call-overload, no-any-return]
