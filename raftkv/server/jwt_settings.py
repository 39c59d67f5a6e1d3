"""Reads the setting `auth_token`, which is written as in etcd, and the keys that it names.

simple
jwt,priv-key=FILE,sign-method=RS256[,pub-key=FILE][,ttl=10m]
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftkv.server.errors import ConfigError
from raftkv.server.retention import duration_s
from raftkv.user_text import as_utf8

TOKEN_TTL_S_MAX = 31_536_000
_FIELD = "auth_token"
_OPTIONS = ("priv-key", "pub-key", "sign-method", "ttl")
_METHODS = (*(f"{family}{bits}" for family in ("RS", "PS", "ES", "HS") for bits in (256, 384, 512)), "EdDSA")


@dataclass(frozen=True, slots=True)
class JwtSettings:
    """How a node signs and verifies JSON Web Tokens."""

    method: str
    signing_key: Any = field(repr=False)
    verifying_key: Any = field(repr=False)
    ttl_s: float  # 0: `auth_token_ttl` applies


def load_jwt_settings(text: str) -> JwtSettings | None:
    """The settings, with keys that were seen to work together; None for simple tokens.

    Raises:
        ConfigError: the text or a key is invalid.
    """
    kind, *parts = [part.strip() for part in text.split(",")]
    if kind == "simple" and not parts:
        return None
    options = dict(part.partition("=")[::2] for part in parts)
    if kind != "jwt" or not options.get("priv-key") or options.keys() - _OPTIONS:
        raise ConfigError(_FIELD, "must be simple, or jwt,priv-key=FILE,sign-method=RS256[,pub-key=FILE][,ttl=10m]")
    method = options.get("sign-method", "")
    if method not in _METHODS:
        raise ConfigError(_FIELD, f"sign-method must be one of {', '.join(_METHODS)}")
    return JwtSettings(method, *_load_keys(method, options), _ttl_s(options.get("ttl")))


def _ttl_s(text: str | None) -> float:
    if text is None:
        return 0.0
    seconds = duration_s(text)
    if seconds is None or not 1 <= seconds <= TOKEN_TTL_S_MAX:
        raise ConfigError(_FIELD, f"ttl {text!r} must be a duration such as 10m, from one second to one year")
    return seconds


def _load_keys(method: str, options: dict[str, str]) -> tuple[Any, Any]:
    import jwt  # here, because the import takes long and most nodes do not need it

    algorithm = jwt.get_algorithm_by_name(method)
    private = _read(options, "priv-key")
    is_shared = method.startswith("HS")  # one secret signs and verifies
    if is_shared and len(private) < (bytes_min := int(method[2:]) // 8):
        raise ConfigError(_FIELD, f"priv-key has {len(private)} bytes; {method} needs at least {bytes_min}")
    if b"ENCRYPTED" in private:
        raise ConfigError(_FIELD, f"priv-key {options['priv-key']} is encrypted; decrypt it with `openssl pkey`")
    public = _read(options, "pub-key") if "pub-key" in options and not is_shared else None
    problem = f"priv-key {options['priv-key']} is no private key for {method}"
    try:
        signing = verifying = algorithm.prepare_key(private if is_shared else as_utf8(private))
        signature = algorithm.sign(b"", signing)
        problem = f"pub-key {options.get('pub-key')} is not the public key of priv-key"
        if not is_shared:
            verifying = signing.public_key() if public is None else algorithm.prepare_key(as_utf8(public))
        if algorithm.verify(b"", verifying, signature):
            return signing, verifying
    except (jwt.PyJWTError, ValueError, TypeError, AttributeError):  # the last two for a key of the wrong kind
        pass
    raise ConfigError(_FIELD, problem)


def _read(options: dict[str, str], name: str) -> bytes:
    try:
        return Path(options[name]).read_bytes()
    except OSError as fault:
        raise ConfigError(_FIELD, f"{name} {options[name]} cannot be read: {fault.strerror}") from None
