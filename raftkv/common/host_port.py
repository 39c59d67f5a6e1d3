"""Splits and joins `host:port` addresses, in which an IPv6 host is written in brackets."""

from __future__ import annotations


def split_host_port(address: str, *, keep_brackets: bool = False) -> tuple[str, str]:
    """Return the host and the port, without validating either. If there is no colon, the host is empty."""
    host, _, port = address.rpartition(":")
    return host if keep_brackets else host.strip("[]"), port


def join_host_port(host: str, port: int | str) -> str:
    """Return `host:port` for a host that has no brackets."""
    return f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
