"""Parses a client's endpoints from an argument, the environment, or a URL.

Everything is checked before a connection is opened, and errors name what is wrong.
"""

from __future__ import annotations

import contextlib
import ipaddress
import os
import re
from base64 import b64encode
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from difflib import get_close_matches
from functools import partial
from typing import Final
from urllib.parse import parse_qsl, unquote, unquote_to_bytes, urlsplit

from raftkv.client.errors import ConfigError
from raftkv.common.host_port import join_host_port, split_host_port
from raftkv.common.user_text import read_env_variable, split_list, unquoted
from raftkv.rpc.dialing import HttpProxy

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
    """Return the endpoints as `host:port`, in the given order and without duplicates. IPv6 hosts are in brackets.

    Args:
        endpoints: a sequence of endpoints, or a string such as "h1:2379,h2:2379". The string may also use semicolons or
            whitespace as separators. None uses RAFTKV_ENDPOINTS, then ETCDCTL_ENDPOINTS, then 127.0.0.1:2379.
        environment: replaces `os.environ`.
        tls: whether the client uses TLS. With TLS, an endpoint may begin with `https://`; without TLS, with `http://`.
    Raises:
        ConfigError: an endpoint is malformed. The error names the endpoint and its source.
    """
    source = "endpoints"
    if endpoints is None:
        source, endpoints = endpoint_variable(environment)
        if not endpoints:
            return (DEFAULT_ENDPOINT,)
    if isinstance(endpoints, str):
        refuse_credentials(endpoints, source)
    texts = split_list(endpoints) if isinstance(endpoints, str) else list(endpoints)
    if not texts:
        raise ConfigError(source, "no endpoint given")
    return tuple(dict.fromkeys(parse_endpoint(text, source, tls=tls) for text in texts))


def endpoint_variable(environment: Mapping[str, str] | None = None) -> tuple[str, str]:
    """Return the name and the value of the first of `ENDPOINT_VARIABLES` that is set, or two empty strings."""
    values = ((name, read_env_variable(name, environment)) for name in ENDPOINT_VARIABLES)
    return next(((name, value) for name, value in values if value), ("", ""))


def refuse_credentials(text: str, source: str) -> None:
    """Raise ConfigError if `text` appears to contain a password. `source` names the setting in the error.

    Call this before any other check, because the other checks quote `text` in their errors and would reveal a password.
    """
    if "@" in text:
        raise ConfigError(source, "expected host:port, without `user:password@`; pass the credentials separately")


def parse_endpoint(text: str, source: str = "endpoints", *, tls: bool = False) -> str:
    """Normalize an endpoint to `host:port`, with 2379 as the default port. `source` names the setting in errors."""
    if not isinstance(text, str):
        raise ConfigError(source, f"{text!r} is not a string")
    refuse_credentials(text, source)
    # `unquoted` strips whitespace and enclosing quotation marks.
    address = unquoted(text).removesuffix("/")
    scheme, separator, after_scheme = address.partition("://")
    if separator:
        scheme = scheme.lower()
        if scheme not in ("http", "https"):
            raise ConfigError(source, f"{text!r}: unknown scheme {scheme!r}; use host:port")
        if tls and scheme == "http":
            raise ConfigError(source, f"{text!r} is an endpoint without TLS, but the client was given `tls`")
        if not tls and scheme == "https":
            raise ConfigError(source, f"{text!r} needs TLS: give the client `tls=raftkv.client.TLS(ca=…)`")
        address = after_scheme
    if not address:
        raise ConfigError(source, f"{text!r} is an empty endpoint; expected host:port")
    host, port = _parse_host_port(address, text, source)
    if host.startswith("["):
        is_valid = _IPV6.fullmatch(host[1:-1]) is not None
    else:
        is_valid = _HOST.fullmatch(host) is not None
    if not is_valid:
        raise ConfigError(source, f"{text!r}: {host!r} is not a host name or address; expected host:port")
    return f"{host}:{port}"


def is_loopback(endpoint: str) -> bool:
    """Return whether `host:port` is a loopback address. Host names are not resolved."""
    host = split_host_port(endpoint)[0].lower().removesuffix(".")
    if host == "localhost" or host.endswith(".localhost"):
        return True
    try:
        return ipaddress.ip_address(host.partition("%")[0]).is_loopback
    except ValueError:
        return False


def plain_address(url: str) -> str:
    """Return the `host:port` of a URL or an address, with "localhost" replaced by "127.0.0.1"."""
    host, _, port = url.rpartition("://")[2].rpartition(":")
    return f"{'127.0.0.1' if host == 'localhost' else host}:{port}"


def proxy_variable(environment: Mapping[str, str] | None = None) -> str:
    """Return the name of the environment variable that sets gRPC's proxy, or "" if none is set."""
    variables = os.environ if environment is None else environment
    return next((name for name in PROXY_VARIABLES if variables.get(name)), "")


def is_proxied(endpoint: str, environment: Mapping[str, str] | None = None) -> bool:
    """Return whether `host:port` is reached through an HTTP proxy, by gRPC's rules. Loopback is never proxied."""
    variables = os.environ if environment is None else environment
    if is_loopback(endpoint) or not proxy_variable(environment):
        return False
    no_proxy = next((variables[name] for name in NO_PROXY_VARIABLES if variables.get(name)), "")
    host = split_host_port(endpoint)[0].lower()
    return not any(_is_exempt(host, entry) for entry in no_proxy.lower().replace(" ", "").split(",") if entry)


def _is_exempt(host: str, no_proxy_entry: str) -> bool:
    with contextlib.suppress(ValueError):
        return ipaddress.ip_address(host) in ipaddress.ip_network(no_proxy_entry, strict=False)
    return no_proxy_entry == "*" or host.endswith(no_proxy_entry)


def proxy_for(endpoint: str) -> HttpProxy | None:
    """Return the HTTP proxy that the environment sets for `host:port`, or None to connect directly.

    As in gRPC, a proxy is used only if its URL begins with http://.
    """
    if not is_proxied(endpoint):
        return None
    try:
        url = urlsplit(os.environ[proxy_variable()])
        port = url.port or 443
    except ValueError:
        return None
    if url.scheme != "http" or not url.hostname:
        return None
    user_info = unquote_to_bytes(url.netloc.rpartition("@")[0])
    return HttpProxy(join_host_port(url.hostname, port), f"Basic {b64encode(user_info).decode()}" if user_info else "")


def _parse_host_port(address: str, text: str, source: str) -> tuple[str, int]:
    """Split `address` into host and port. An IPv6 host keeps its brackets.

    `text` is the user's original input, for error messages.
    """
    if address.startswith("["):
        host, bracket, after_host = address.partition("]")
        if not bracket or (after_host and not after_host.startswith(":")):
            raise ConfigError(source, f"{text!r}: expected [IPv6 address]:port")
        host = host + "]"
        port_text = after_host[1:] if after_host else str(DEFAULT_PORT)
    elif address.count(":") > 1:
        raise ConfigError(source, f"{text!r}: an IPv6 address must be in brackets: [address]:port")
    else:
        host, colon, port_text = address.partition(":")
        port_text = port_text if colon else str(DEFAULT_PORT)
    if not (port_text.isascii() and port_text.isdigit() and 1 <= int(port_text[:6]) <= 65535):
        raise ConfigError(source, f"{text!r}: port {port_text!r} is not a number from 1 to 65535")
    return host, int(port_text)


@dataclass(frozen=True, slots=True)
class ParsedUrl:
    """The parts of a `raftkv://` or `etcd://` URL."""

    endpoints: tuple[str, ...]
    # The URL's path, which becomes the prefix of all the client's keys.
    namespace: str
    options: Mapping[str, str] = field(default_factory=dict)
    user: str | None = None
    password: str | None = field(default=None, repr=False)

    @property
    def timeout_s(self) -> float | None:
        """The value of the option `timeout`, or None."""
        return float(self.options["timeout"]) if "timeout" in self.options else None


def is_url(text: str) -> bool:
    """Return whether `text` begins with `raftkv://` or `etcd://`, and so should be parsed by `parse_url`."""
    return text.lower().startswith(tuple(f"{scheme}://" for scheme in URL_SCHEMES))


def parse_url(url: str, source: str = "url") -> ParsedUrl:
    """Parse `raftkv://user:password@h1:2379,h2:2379/namespace/?timeout=2&routing=leader`.

    `source` names the setting in errors.

    Raises:
        ConfigError: the URL is invalid. The message never contains any part of the password.
    """
    user_info = _USER_INFO.match(url)
    url_without_user = url if user_info is None else user_info["scheme"] + url[user_info.end() :]
    try:
        parsed = _parse_without_user(url_without_user, source)
    except ConfigError:
        if "@" not in url_without_user:
            raise
        # Hide the original error. If the password has unescaped characters, that error may quote part of it.
        problem = "expected raftkv://user:password@host:port; in a password, write / as %2F, ? as %3F and # as %23"
        raise ConfigError(source, problem) from None
    if user_info is None:
        return parsed
    user, colon, password = user_info["info"].partition(":")
    # Let invalid UTF-8 pass here. The client rejects it later, when it validates the user name and password.
    decode = partial(unquote, errors="surrogateescape")
    return replace(parsed, user=decode(user), password=decode(password) if colon else None)


def _parse_without_user(url: str, source: str) -> ParsedUrl:
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise ConfigError(source, f"{url!r}: {error}") from None
    if parts.scheme not in URL_SCHEMES:
        raise ConfigError(source, f"scheme {parts.scheme!r} is not raftkv:// (or etcd://)")
    if parts.fragment:
        raise ConfigError(source, f"a fragment (#{parts.fragment}) is not allowed")
    options: dict[str, str] = {}
    for name, value in parse_qsl(parts.query, keep_blank_values=True):
        if name not in URL_OPTIONS:
            raise ConfigError(source, f"unknown option {name!r}{did_you_mean_hint(name, URL_OPTIONS)}")
        if name in options:
            raise ConfigError(source, f"option {name!r} is given twice")
        options[name] = value
    try:
        float(options.get("timeout", 0))
    except ValueError:
        raise ConfigError(source, f"timeout={options['timeout']!r} is not a number of seconds") from None
    endpoints = resolve_endpoints([parse_endpoint(text, source) for text in parts.netloc.split(",")])
    return ParsedUrl(endpoints, unquote(parts.path.removeprefix("/")), options)


def check_url_namespace(namespace: str, source: str) -> None:
    """Raise ConfigError if a URL's namespace lacks a separator at its end. `source` names the setting in the error."""
    if not namespace[-1:].isalnum():
        return
    # If a password has an unescaped slash, the rest of it is taken for the path.
    path = "PATH" if "@" in namespace else namespace
    raise ConfigError(
        source,
        f"the path {path!r} ends in a letter or a digit, so its keys would include those of {path + '2'!r}. End it "
        f"with a separator, as in {path + '/'!r}. To keep reaching the keys that are already stored without one, pass "
        f"namespace={path!r} to the client",
    )


def did_you_mean_hint(name: str, valid_names: Sequence[str]) -> str:
    """Return a hint to append to an error about an unknown `name`: the closest match, or all valid names."""
    matches = get_close_matches(name, valid_names, n=1)
    return f" (did you mean {matches[0]!r}?)" if matches else f" (valid names: {', '.join(valid_names)})"
