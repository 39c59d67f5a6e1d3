"""Decides whether a retry matches the first request closely enough to get the stored response.

The *fingerprint* is a hash of the request and its credentials, which `once` compares. Stored records hold it, so its
computation must never change. `Sender` covers the other headers, whose digests are stored with the response.
"""

from __future__ import annotations

import hashlib
import ipaddress
import re
from collections import defaultdict
from collections.abc import Collection, MutableMapping
from dataclasses import dataclass
from typing import Any, Final

# The maximum number of headers that get a digest of their own. Further headers share one digest, unless they identify
# the host, organization or caller.
HEADERS_MAX: Final = 64
_BOUNDARY: Final = re.compile(rb'^multipart/.*;\s*boundary="?([^";]+)', re.IGNORECASE)
_CREDENTIAL: Final = re.compile(rb"account|auth|cert|cookie|email|jwt|key|pass|secret|session|tenant|token|user")
_SECRET: Final = re.compile(r"auth|cert|cookie|jwt|key|pass|secret|session|token|^x-ms-client-principal$")
_PROXIED_HOSTS: Final = ("forwarded", "x-forwarded-host", "x-original-host")
_FORWARDED_HOST: Final = re.compile(rb'\bhost="?([^";,]+)', re.IGNORECASE)
_NOT_A_NAME: Final = re.compile(
    r"signature|hmac|nonce|timestamp|token|jwt|[-_](auth|authorization|session|sig|time|date|ip-address|user-agent)$"
)
_ORGANIZATION: Final = re.compile(
    r"tenant|organi[sz]ation|workspace|company|merchant|realm|stripe-context"
    r"|(^|[-_])(org|project|team|shop|store|site|subscription|account)(id)?($|[-_](id|name|slug|domain)$)"
)
_CALLER: Final = re.compile(
    r"principal|consumer|customer|subject|identity|caller|behalf|impersonat|(client|app|application)[-_]id$|[-_](dn|cn)$"
)
_VARYING: Final = re.compile(
    r"trace|baggage|^b3$|^x-b3-|^x-datadog-|^newrelic$|(request|correlation|invocation)[-_]?id|^x-request-start$|^cf-ray$"
    r"|retry|attempt|^x-forwarded-(for|port|proto|scheme|server)$|^via$|[-_]ip$|^x-amz-cf-id$"
    r"|^x-envoy-(expected-rq-timeout-ms|external-address|internal)$|^content-(length|type)$|^accept-encoding$"
    r"|^(date|connection|keep-alive|transfer-encoding|te|expect|priority|user-agent|idempotency-key)$"
    # Hosting platforms, CDNs and tracers set these headers anew for each request.
    r"|^x-(vercel-id|azure-ref|arr-log-id|varnish|timer|unique-id|queue-start|client-port|original-forwarded-for)$"
    r"|^(rndr-id|connect-time|total-route-time|function-execution-id|cloudfront-viewer-address|amz-sdk-request)$"
    r"|^x-appengine-request-log-id$|^x-instana-[tsl]$|^x-ot-span-context$|^sw8(-x)?$|^x-dynatrace$"
)


@dataclass(frozen=True, slots=True)
class Sender:
    """Digests of the request headers that the request's fingerprint does not cover.

    `digests` is stored with the response. It is keyed by header name, so that a later version or a changed setting can
    decide anew which headers may differ.
    """

    # The digests by header name, excluding the headers in which a retry may differ.
    digests: dict[str, str]
    # True if the middleware's `user` function has identified the caller. The credentials may then differ in a retry.
    has_user: bool
    varying: Collection[str]

    @classmethod
    def of(cls, scope: MutableMapping[str, Any], id: str, *, has_user: bool, varying: Collection[str]) -> Sender:
        """Build a `Sender` from the headers of the request in `scope`."""
        values: dict[str, list[bytes]] = defaultdict(list)
        for raw_name, value in scope["headers"]:
            name = raw_name.decode("latin-1").lower()
            for part in _FORWARDED_HOST.findall(value) if name == "forwarded" else [value]:
                values[name].append(_host(part) if name == "host" or name in _PROXIED_HOSTS else part)
        sender = cls({}, has_user, varying)
        digests = sender.digests
        for name, parts in sorted(values.items()):
            if not sender._may_vary(name):
                label = name if len(digests) < HEADERS_MAX or sender._names_owner(name) else "*"
                digests[label] = digest(id.encode(), digests.get(label, "").encode(), name.encode(), *parts)[:16]
        return sender

    def differences(self, first: dict[str, str]) -> list[str]:
        """Return the names of the headers that differ from the first request and are not allowed to.

        `first` holds the header digests that were stored for the first request.
        """
        return sorted({name for name, _ in self.digests.items() ^ first.items() if not self._may_vary(name)})

    def is_another(self, differences: list[str], *, strict: bool | None) -> bool:
        """Return whether the differing headers mark the retry as one for another host, organization or caller.

        `strict` is the argument of the middleware.
        """
        if strict:
            return bool(differences)
        # Ignore `Host` if a load balancer reports the original host in another header, because `Host` may then name
        # whichever backend the balancer chose.
        is_proxied = any(name in self.digests for name in _PROXIED_HOSTS)
        names = [name for name in differences if not (name == "host" and is_proxied)]
        # All callers without a user share one set of keys, and any header might be the one that tells them apart.
        if strict is None and not self.has_user:
            return bool(names)
        return any(map(self._names_owner, names))

    def _may_vary(self, name: str) -> bool:
        if name in self.varying or _VARYING.search(name):
            return True
        if self.has_user:
            return bool(_SECRET.search(name)) and not self._names_owner(name)
        # Credentials are not compared here, because the request's fingerprint already covers them.
        return bool(_CREDENTIAL.search(name.encode()))

    def _names_owner(self, name: str) -> bool:
        if name == "host" or name in _PROXIED_HOSTS:
            return True
        is_named = _ORGANIZATION.search(name) or (not self.has_user and _CALLER.search(name))
        return bool(is_named) and not _NOT_A_NAME.search(name)


def _host(value: bytes) -> bytes:
    """Return the host name in a header without its port, or b"" for an IP address or localhost.

    Ports and addresses are ignored because a retry may go to another port or address of the same service.
    """
    name = re.sub(r":\d*$", "", value.decode("latin-1").strip().lower()).strip("[].")
    try:
        ipaddress.ip_address(name)
    except ValueError:
        return b"" if name == "localhost" else name.encode()
    return b""


def fingerprint(scope: MutableMapping[str, Any], body: bytes, *, with_credentials: bool) -> str:
    """Return a hash of the parts of a request that must be the same in a retry.

    The hash is stored with each response. If its computation changes, retries of earlier requests fail with 422.
    """
    if boundary := _BOUNDARY.match(header(scope, b"content-type")):
        # Remove the multipart boundary, because clients choose a new boundary for each attempt.
        body = body.replace(b"--" + boundary[1], b"--")
    parts = [scope["method"].encode(), scope["path"].encode(errors="backslashreplace"), scope["query_string"], body]
    if with_credentials:
        # The credentials go into the fingerprint, and not into the ID under which the response is stored. If they were
        # part of the ID, a retry with a refreshed token would run the request again.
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
    """Return a hash of the parts. The same bytes give a different hash if they are split into parts differently."""
    return hashlib.sha256(b"".join(hashlib.sha256(part).digest() for part in parts)).hexdigest()[:32]
