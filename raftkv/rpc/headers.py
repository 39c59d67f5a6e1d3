"""Encodes and decodes gRPC headers, and maps HTTP errors to gRPC status codes.

The rules come from gRPC's PROTOCOL-HTTP2.md and http-grpc-status-mapping.md.
"""

from __future__ import annotations

import functools
import re
from collections.abc import Iterable, Mapping
from typing import Final
from urllib.parse import quote

from h2.errors import ErrorCodes

from raftkv.rpc.grpc_library import grpc

RESPONSE_HEADERS: Final = ((":status", "200"), ("content-type", "application/grpc"))
HEADERS_BYTES_MAX: Final = 1 << 16
"""The maximum size of one call's headers. The peer learns it from SETTINGS_MAX_HEADER_LIST_SIZE."""
MESSAGE_BYTES_MAX: Final = 4096
"""The length at which `grpc-message` is truncated. Many clients reject headers above 8 KiB. They would then report
the oversized headers instead of the call's error."""
HTTP_STATUS_TEXT: Final = "HTTP status "
"""The beginning of the message of a call whose response had an HTTP status, but no gRPC status."""
# grpcio reveals the HTTP status only in its message, which has the second form.
_HTTP_STATUS: Final = re.compile(rf"(?:^{HTTP_STATUS_TEXT}|Received http2 header with status: )([0-9]{{3}})")
_UNESCAPED_CHARACTERS: Final = "".join(chr(code) for code in range(0x20, 0x7F) if chr(code) != "%")
# The overhead that each header adds to the total size (RFC 9113, 6.5.2).
_ENTRY_BYTES: Final = 32
_CODE_BY_HTTP_STATUS: Final = {
    "400": "INTERNAL",
    "401": "UNAUTHENTICATED",
    "403": "PERMISSION_DENIED",
    "404": "UNIMPLEMENTED",
    "429": "UNAVAILABLE",
    "502": "UNAVAILABLE",
    "503": "UNAVAILABLE",
    "504": "UNAVAILABLE",
}
# The name of the gRPC status for each error code of an RST_STREAM frame.
_CODE_BY_RESET_ERROR: Final[Mapping[int, str]] = {
    ErrorCodes.REFUSED_STREAM: "UNAVAILABLE",
    ErrorCodes.NO_ERROR: "CANCELLED",
    ErrorCodes.CANCEL: "CANCELLED",
    ErrorCodes.ENHANCE_YOUR_CALM: "RESOURCE_EXHAUSTED",
    ErrorCodes.INADEQUATE_SECURITY: "PERMISSION_DENIED",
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


def code_name_for(grpc_status: str) -> str:
    """Return the name of the status code in a `grpc-status` header."""
    if grpc_status == "0":
        # This special case keeps a successful call from importing the grpc library.
        return "OK"
    return _code_names().get(grpc_status, "UNKNOWN")


@functools.cache
def _code_names() -> Mapping[str, str]:
    return {str(code.value[0]): code.name for code in grpc.StatusCode}


def code_for_http_status(status: str) -> grpc.StatusCode:
    """Return the gRPC status for a response that has only an HTTP status, such as an error from a proxy."""
    return grpc.StatusCode[_CODE_BY_HTTP_STATUS.get(status, "UNKNOWN")]


def http_status_in(message: str | None) -> int:
    """Return the HTTP status of a call that has failed with `message`, or 0 if the response had a gRPC status."""
    found = _HTTP_STATUS.search(message or "")
    return int(found[1]) if found else 0


def code_for_reset(code: int) -> grpc.StatusCode:
    """Return the gRPC status for a call that the server has reset with this HTTP/2 error code."""
    return grpc.StatusCode[_CODE_BY_RESET_ERROR.get(code, "INTERNAL")]
