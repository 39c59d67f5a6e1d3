"""Translates the setting `cipher_suites` from Go's names, which are IANA's, to OpenSSL's."""

from __future__ import annotations

from typing import Final

from raftkv.common.user_text import split_list
from raftkv.server.errors import ConfigError

_TLS_1_2_SUITES: Final = {
    **{
        f"TLS_{exchange}_WITH_{cipher}": openssl_exchange + openssl_cipher
        for exchange, openssl_exchange in (("ECDHE_ECDSA", "ECDHE-ECDSA-"), ("ECDHE_RSA", "ECDHE-RSA-"), ("RSA", ""))
        for cipher, openssl_cipher in (
            ("AES_128_GCM_SHA256", "AES128-GCM-SHA256"),
            ("AES_256_GCM_SHA384", "AES256-GCM-SHA384"),
            ("AES_128_CBC_SHA256", "AES128-SHA256"),
            ("AES_128_CBC_SHA", "AES128-SHA"),
            ("AES_256_CBC_SHA", "AES256-SHA"),
        )
    },
    **{
        f"TLS_ECDHE_{key}_WITH_CHACHA20_POLY1305{suffix}": f"ECDHE-{key}-CHACHA20-POLY1305"
        for key in ("ECDSA", "RSA")
        for suffix in ("", "_SHA256")
    },
}
_TLS_1_3_SUITES: Final = ("TLS_AES_128_GCM_SHA256", "TLS_AES_256_GCM_SHA384", "TLS_CHACHA20_POLY1305_SHA256")
"""`cipher_suites` may list these suites, but they are enabled whether it does or not. Neither Go nor Python can
restrict the suites of TLS 1.3.
"""
_BROKEN_SUITES: Final = (
    "TLS_RSA_WITH_RC4_128_SHA",
    "TLS_RSA_WITH_3DES_EDE_CBC_SHA",
    "TLS_ECDHE_ECDSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_RC4_128_SHA",
    "TLS_ECDHE_RSA_WITH_3DES_EDE_CBC_SHA",
)
"""`cipher_suites` may list these insecure suites, but they are never enabled."""


def openssl_ciphers(text: str) -> str:
    """Return OpenSSL's cipher list for the TLS 1.2 suites in `text`, or "" if it names none.

    Raises:
        ConfigError: a name is unknown, or `text` lists only the insecure RC4 and 3DES suites.
    """
    names = [name for name in split_list(text) if name not in _BROKEN_SUITES]
    if split_list(text) and not names:
        raise ConfigError("cipher_suites", "RC4 and 3DES are not supported; list another suite")
    for name in names:
        if name not in _TLS_1_2_SUITES and name not in _TLS_1_3_SUITES:
            example = "TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256"
            raise ConfigError("cipher_suites", f"{name!r} is unknown; use Go's names, such as {example}")
    return ":".join(_TLS_1_2_SUITES[name] for name in names if name in _TLS_1_2_SUITES)
