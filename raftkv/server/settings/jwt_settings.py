"""Parses the `auth_token` setting and loads its key files.

As in etcd, the setting has one of two forms:

    simple
    jwt,priv-key=FILE,sign-method=RS256[,pub-key=FILE][,ttl=10m]
"""

from __future__ import annotations

from dataclasses import dataclass, field
from pathlib import Path
from typing import Any

from raftkv.common.durations import parse_seconds
from raftkv.common.user_text import as_utf8, read_limited
from raftkv.rpc.tls import PEM_BYTES_MAX
from raftkv.server.errors import ConfigError

TOKEN_TTL_S_MAX = 31_536_000  # one year
_SETTING_NAME = "auth_token"
_OPTIONS = ("priv-key", "pub-key", "sign-method", "ttl")
_SIGN_METHODS = (*(f"{family}{bits}" for family in ("RS", "PS", "ES", "HS") for bits in (256, 384, 512)), "EdDSA")


@dataclass(frozen=True, slots=True)
class JwtSettings:
    """How a node signs and verifies JSON Web Tokens."""

    method: str
    """The signature algorithm, such as "RS256"."""
    signing_key: Any = field(repr=False)
    verifying_key: Any = field(repr=False)
    ttl_s: float
    """The lifetime of a token. 0 means that the `auth_token_ttl` setting applies."""


def load_jwt_settings(text: str) -> JwtSettings | None:
    """Parse the setting and load its keys. Return None if it selects simple tokens.

    Raises:
        ConfigError: the text or a key is invalid.
    """
    kind, *parts = [part.strip() for part in text.split(",")]
    if kind == "simple" and not parts:
        return None
    options = {name: value for name, _, value in (part.partition("=") for part in parts)}
    if kind != "jwt" or not options.get("priv-key") or options.keys() - _OPTIONS:
        raise ConfigError(
            _SETTING_NAME, "must be simple, or jwt,priv-key=FILE,sign-method=RS256[,pub-key=FILE][,ttl=10m]"
        )
    method = options.get("sign-method", "")
    if method not in _SIGN_METHODS:
        raise ConfigError(_SETTING_NAME, f"sign-method must be one of {', '.join(_SIGN_METHODS)}")
    return JwtSettings(method, *_load_keys(method, options), _parse_ttl_s(options.get("ttl")))


def _parse_ttl_s(text: str | None) -> float:
    if text is None:
        return 0.0
    seconds = parse_seconds(text, as_in_go=True)
    if seconds is None or not 1 <= seconds <= TOKEN_TTL_S_MAX:
        raise ConfigError(_SETTING_NAME, f"ttl {text!r} must be a duration such as 10m, from one second to one year")
    return seconds


def _load_keys(method: str, options: dict[str, str]) -> tuple[Any, Any]:
    """Return (signing key, verifying key). A test signature checks that the keys match."""
    # The import is lazy, because it is slow and most nodes do not need it.
    import jwt

    algorithm = jwt.get_algorithm_by_name(method)
    private_bytes = _read_key_file(options, "priv-key")
    # With the HS methods, one secret both signs and verifies.
    is_symmetric = method.startswith("HS")
    # The secret must be at least as long as the hash: HS256, for example, needs 256 bits.
    if is_symmetric and len(private_bytes) < (bytes_min := int(method[2:]) // 8):
        raise ConfigError(
            _SETTING_NAME, f"priv-key has {len(private_bytes)} bytes; {method} needs at least {bytes_min}"
        )
    if b"ENCRYPTED" in private_bytes:
        raise ConfigError(_SETTING_NAME, f"priv-key {options['priv-key']} is encrypted; decrypt it with `openssl pkey`")
    public_bytes = _read_key_file(options, "pub-key") if "pub-key" in options and not is_symmetric else None
    # `error_message` is set before each step, and is reported if that step fails.
    error_message = f"priv-key {options['priv-key']} is not a private key for {method}"
    try:
        signing_key = verifying_key = algorithm.prepare_key(private_bytes if is_symmetric else as_utf8(private_bytes))
        signature = algorithm.sign(b"", signing_key)
        error_message = f"pub-key {options.get('pub-key')} is not the public key for priv-key"
        if not is_symmetric:
            verifying_key = (
                signing_key.public_key() if public_bytes is None else algorithm.prepare_key(as_utf8(public_bytes))
            )
        if algorithm.verify(b"", verifying_key, signature):
            return jwt.Key.load(signing_key, method), jwt.Key.load(verifying_key, method)
    # A key of the wrong kind raises TypeError or AttributeError.
    except jwt.PyJWTError, ValueError, TypeError, AttributeError:
        pass
    raise ConfigError(_SETTING_NAME, error_message)


def _read_key_file(options: dict[str, str], name: str) -> bytes:
    try:
        return read_limited(Path(options[name]), PEM_BYTES_MAX)
    except OSError as error:
        raise ConfigError(_SETTING_NAME, f"{name} {options[name]} cannot be read: {error.strerror}") from None
