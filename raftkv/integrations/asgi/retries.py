"""What a retry must have in common with the first request to get its response.

The *fingerprint* covers the request and its credentials, and `once` compares it. Its formula is that of 0.4.0, whose
workers and records may still be around. `Sender` covers the other headers, and is stored with the response.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections import defaultdict
from collections.abc import Collection, MutableMapping
from dataclasses import dataclass
from typing import Any, Final

HEADERS_MAX: Final = 64  # that are recorded by name
_BOUNDARY: Final = re.compile(rb'^multipart/.*;\s*boundary="?([^";]+)', re.IGNORECASE)
_CREDENTIAL: Final = re.compile(rb"account|auth|cert|cookie|email|jwt|key|pass|secret|session|tenant|token|user")
_ORGANIZATION: Final = re.compile(
    r"tenant|organi[sz]ation|workspace|company|merchant|realm|stripe-context"
    r"|(^|[-_])(org|project|team|shop|store|site|subscription|account)(id)?($|[-_](id|name|slug|domain)$)"
)
_CALLER: Final = re.compile(
    r"principal|consumer|customer|subject|identity|caller|behalf|impersonat|(client|app|application)[-_]id$|[-_](dn|cn)$"
)
_VARYING: Final = re.compile(
    r"trace|baggage|^b3$|^x-b3-|^x-datadog-|^newrelic$|(request|correlation|invocation)[-_]?id|^x-request-start$|^cf-ray$"
    r"|retry|attempt|^x-forwarded-(for|port|proto|scheme|server)$|^forwarded$|^via$|[-_]ip$|^x-amz-cf-id$"
    r"|^x-envoy-(expected-rq-timeout-ms|external-address|internal)$|^content-(length|type)$|^accept-encoding$"
    r"|^(date|connection|keep-alive|transfer-encoding|te|expect|priority|user-agent|idempotency-key)$"
)


@dataclass(frozen=True, slots=True)
class Sender:
    """Digests of the headers that the fingerprint leaves out."""

    identity: str  # of the host, and of the headers that are known to name a caller or an organization
    others: dict[str, str]  # by name, without those that are known to vary

    @classmethod
    def of(cls, scope: MutableMapping[str, Any], id: str, *, has_user: bool, varying: Collection[str]) -> Sender:
        """Describe a request. With `has_user`, its caller is known, and the credentials may change."""
        values: dict[str, list[bytes]] = defaultdict(list)
        for name, value in scope["headers"]:
            values[name.decode("latin-1").lower()].append(value)
        identity: list[bytes] = []
        others: dict[str, str] = {}
        for name, parts in sorted(values.items()):
            if name == "forwarded":
                identity += [_host(each) for each in re.findall(rb'(?i)\bhost="?([^";,]+)', b",".join(parts))]
            elif name in ("host", "x-forwarded-host", "x-original-host"):
                identity += name.encode(), *map(_host, parts)
            elif name in varying or _VARYING.search(name):
                continue
            elif _ORGANIZATION.search(name) or (not has_user and _CALLER.search(name)):
                identity += name.encode(), *parts
            elif not (_CREDENTIAL.search(name.encode()) or _CALLER.search(name)):
                label = name[:64] if len(others) < HEADERS_MAX else "*"
                others[label] = digest(id.encode(), others.get(label, "").encode(), name.encode(), *parts)[:16]
        return cls(digest(id.encode(), *identity), others)

    def differences(self, other: Sender) -> list[str]:
        """Return the names of the other headers that differ."""
        return sorted({name for name, _ in self.others.items() ^ other.others.items()})


def _host(value: bytes) -> bytes:
    """A retry may go to another port or address of the same service."""
    name = re.sub(r":\d*$", "", value.decode("latin-1").strip().lower()).strip("[].")
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return b"" if name == "localhost" else name.encode()
    return b""


def fingerprint(scope: MutableMapping[str, Any], body: bytes, *, with_credentials: bool) -> str:
    """Digest what a retry must repeat. Records hold the result, so a change here makes retries fail with 422."""
    if boundary := _BOUNDARY.match(header(scope, b"content-type")):
        body = body.replace(b"--" + boundary[1], b"--")  # clients choose a new one for each attempt
    parts = [scope["method"].encode(), scope["path"].encode(errors="backslashreplace"), scope["query_string"], body]
    if with_credentials:
        # Credentials are compared, and are not part of the id: there, a refreshed token would run the request again.
        for name, value in sorted((name.lower(), value) for name, value in scope["headers"]):
            if _CREDENTIAL.search(name) and name not in (b"idempotency-key", b"user-agent"):
                parts += name, value
        tls = (scope.get("extensions") or {}).get("tls", {})
        parts += [certificate.encode() for certificate in tls.get("client_cert_chain") or ()]
    return digest(*parts)


def header(message: MutableMapping[str, Any], name: bytes) -> bytes:
    """Return the first header of this name, or b"" if there is none."""
    return next((value for other, value in message["headers"] if other.lower() == name), b"")


def digest(*parts: bytes) -> str:
    """Hash the parts, so that their boundaries count."""
    return hashlib.sha256(b"".join(hashlib.sha256(part).digest() for part in parts)).hexdigest()[:32]
