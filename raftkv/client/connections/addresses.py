"""Which addresses a client talks to: from an argument, the environment, or a URL.

Everything is checked before a connection is opened, and errors name what is wrong.
"""

from __future__ import annotations

import ipaddress
import os
import re
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from functools import partial
from typing import Final
from urllib.parse import parse_qsl, unquote, urlsplit

from raftkv.client.errors import ConfigError
from raftkv.user_text import split_list, unquoted, variable

DEFAULT_ENDPOINT: Final = "127.0.0.1:2379"
DEFAULT_PORT: Final = 2379
PROXY_VARIABLES: Final = ("grpc_proxy", "https_proxy", "http_proxy")
NO_PROXY_VARIABLES: Final = ("no_grpc_proxy", "no_proxy")
ENDPOINT_VARIABLES: Final = ("RAFTKV_ENDPOINTS", "ETCDCTL_ENDPOINTS")
URL_SCHEMES: Final = ("raftkv", "etcd")
URL_OPTIONS: Final = ("timeout", "routing", "consistency")

_USER_INFO = re.compile(r"(?P<scheme>[^:/?#]*://)(?P<info>[^/?#]*)@")
_HOST = re.compile(r"[A-Za-z0-9_]([A-Za-z0-9_.-]*[A-Za-z0-9_])?\.?")
_IPV6 = re.compile(r"[0-9A-Fa-f:.]*:[0-9A-Fa-f:.]*(%[A-Za-z0-9_.-]+)?")


def resolve_endpoints(
    endpoints: str | Sequence[str] | None, environment: Mapping[str, str] | None = None, *, tls: bool = False
) -> tuple[str, ...]:
    """The endpoints to use, each as `host:port` (IPv6 hosts in brackets), in the given order, without duplicates.

    Args:
        endpoints: "h1:2379,h2:2379" (semicolons and whitespace also separate), a sequence with one endpoint per item,
            or None for RAFTKV_ENDPOINTS, then ETCDCTL_ENDPOINTS, then 127.0.0.1:2379.
        environment: replaces `os.environ`.
        tls: whether the client uses TLS. With TLS, an endpoint may begin with `https://`; without TLS, with `http://`.
    Raises:
        ConfigError: an endpoint is malformed; the error names the argument or variable, and the text.
    """
    source = "endpoints"
    if endpoints is None:
        for name in ENDPOINT_VARIABLES:
            if found := variable(name, environment):
                endpoints, source = found, name
                break
        else:
            return (DEFAULT_ENDPOINT,)
    if isinstance(endpoints, str):
        refuse_credentials(endpoints, source)
    texts = split_list(endpoints) if isinstance(endpoints, str) else list(endpoints)
    if not texts:
        raise ConfigError(source, "no endpoint given")
    return tuple(dict.fromkeys(parse_endpoint(text, source, tls=tls) for text in texts))


def refuse_credentials(text: str, source: str) -> None:
    """Raise ConfigError if endpoints seem to include a password. Other errors would show it, or a part of it."""
    if "@" in text:
        raise ConfigError(source, "an endpoint is host:port, without `user:password@`; give those separately")


def parse_endpoint(text: str, source: str = "endpoints", *, tls: bool = False) -> str:
    """One endpoint as `host:port`. The scheme is removed, and a missing port becomes 2379. Errors name `source`."""
    if not isinstance(text, str):
        raise ConfigError(source, f"{text!r} is not text")
    refuse_credentials(text, source)
    bare = unquoted(text).removesuffix("/")
    scheme, separator, rest = bare.partition("://")
    if separator:
        scheme = scheme.lower()
        if scheme not in ("http", "https"):
            raise ConfigError(source, f"{text!r}: unknown scheme {scheme!r}; use host:port")
        if tls and scheme == "http":
            raise ConfigError(source, f"{text!r} is an endpoint without TLS, and the client was given `tls`")
        if not tls and scheme == "https":
            raise ConfigError(source, f"{text!r} needs TLS: give the client `tls=raftkv.client.TLS(ca=…)`")
        bare = rest
    if not bare:
        raise ConfigError(source, f"{text!r} is an empty endpoint; expected host:port")
    host, port = _split(bare, text, source)
    if host.startswith("["):
        valid = _IPV6.fullmatch(host[1:-1]) is not None
    else:
        valid = _HOST.fullmatch(host) is not None
    if not valid:
        raise ConfigError(source, f"{text!r}: {host!r} is not a host name or address; expected host:port")
    return f"{host}:{port}"


def is_loopback(endpoint: str) -> bool:
    """Whether `host:port` is on this machine, as far as its text tells."""
    host = endpoint.rpartition(":")[0].strip("[]").lower().removesuffix(".")
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False


def proxy_variable(environment: Mapping[str, str] | None = None) -> str:
    """The variable of the environment that names gRPC's proxy; empty if there is none."""
    variables = os.environ if environment is None else environment
    return next((name for name in PROXY_VARIABLES if variables.get(name)), "")


def is_proxied(endpoint: str, environment: Mapping[str, str] | None = None) -> bool:
    """Whether gRPC reaches `host:port` through the HTTP proxy that the environment names. This machine needs none.

    May return True although gRPC uses no proxy: it understands more forms of `no_proxy` than the suffixes checked here.
    """
    variables = os.environ if environment is None else environment
    if is_loopback(endpoint) or not proxy_variable(environment):
        return False
    exceptions = next((variables[name] for name in NO_PROXY_VARIABLES if variables.get(name)), "")
    host = endpoint.rpartition(":")[0].strip("[]")
    return not any(host.endswith(suffix) for suffix in exceptions.replace(" ", "").split(",") if suffix)


def _split(bare: str, text: str, source: str) -> tuple[str, int]:
    """Host and port of `bare`, which is `text` without its scheme. An IPv6 host keeps its brackets.

    Errors show `text`, as the user wrote it.
    """
    if bare.startswith("["):
        host, bracket, rest = bare.partition("]")
        if not bracket or (rest and not rest.startswith(":")):
            raise ConfigError(source, f"{text!r}: expected [IPv6 address]:port")
        host, port_text = host + "]", rest[1:] if rest else str(DEFAULT_PORT)
    elif bare.count(":") > 1:
        raise ConfigError(source, f"{text!r}: an IPv6 address must be in brackets: [address]:port")
    else:
        host, colon, port_text = bare.partition(":")
        port_text = port_text if colon else str(DEFAULT_PORT)
    if not (port_text.isascii() and port_text.isdigit() and 1 <= int(port_text[:6]) <= 65535):
        raise ConfigError(source, f"{text!r}: port {port_text!r} is not a number from 1 to 65535")
    return host, int(port_text)


@dataclass(frozen=True, slots=True)
class ParsedUrl:
    """The parts of a `raftkv://` or `etcd://` URL."""

    endpoints: tuple[str, ...]
    namespace: str
    options: Mapping[str, str] = field(default_factory=dict)
    user: str | None = None
    password: str | None = field(default=None, repr=False)


def parse_url(url: str) -> ParsedUrl:
    """Parse `raftkv://user:password@h1:2379,h2:2379/namespace?timeout=2&routing=leader`.

    Raises:
        ConfigError: names the part of the URL that is wrong, and shows no part of the password.
    """
    found = _USER_INFO.match(url)
    rest = url if found is None else found["scheme"] + url[found.end() :]
    try:
        parsed = _parse_without_user(rest)
    except ConfigError:
        if "@" not in rest:
            raise
        # What was taken for a host or an option may be a part of the password.
        problem = "expected raftkv://user:password@host:port; in a password, write / as %2F, ? as %3F and # as %23"
        raise ConfigError("url", problem) from None
    if found is None:
        return parsed
    user, colon, password = found["info"].partition(":")
    decode = partial(unquote, errors="surrogateescape")  # `Credentials` refuses what is not UTF-8
    return replace(parsed, user=decode(user), password=decode(password) if colon else None)


def _parse_without_user(url: str) -> ParsedUrl:
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigError("url", f"{url!r}: {error}") from None
    if parts.scheme not in URL_SCHEMES:
        raise ConfigError("url", f"scheme {parts.scheme!r} is not raftkv:// (or etcd://)")
    if parts.fragment:
        raise ConfigError("url", f"a fragment (#{parts.fragment}) has no meaning here")
    options: dict[str, str] = {}
    for name, value in parse_qsl(parts.query, keep_blank_values=True):
        if name not in URL_OPTIONS:
            raise ConfigError("url", f"unknown option {name!r}{suggestion(name, URL_OPTIONS)}")
        if name in options:
            raise ConfigError("url", f"option {name!r} is given twice")
        options[name] = value
    endpoints = resolve_endpoints([parse_endpoint(text, "url") for text in parts.netloc.split(",")])
    return ParsedUrl(endpoints, unquote(parts.path.removeprefix("/")), options)


def suggestion(name: str, known: Sequence[str]) -> str:
    """The end of an error about an unknown `name`: " (did you mean 'x'?)", or the list of known names."""
    close = get_close_matches(name, known, n=1)
    return f" (did you mean {close[0]!r}?)" if close else f" (there are: {', '.join(known)})"
