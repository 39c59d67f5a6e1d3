"""The ways from a worker to the nodes: directly, through relays that can fail, or through a relay and HAProxy."""

from __future__ import annotations

import asyncio
import contextlib
import shutil
from collections.abc import AsyncIterator, Sequence
from pathlib import Path
from random import Random

from raftkv.local.certificates import NODE_NAME
from raftkv.local.faults.proxy import Conditions, ProxiedLink, Proxy
from tests.soak.cluster.site import PATIENCE_S, RealDeployment
from tests.support.ports import is_listening, own_port
from tests.support.waiting import eventually

HAPROXY = shutil.which("haproxy") or shutil.which("haproxy", path="/usr/sbin")
HAPROXY_CONFIG = """
global
    nbthread 1
    maxconn 200
defaults
    mode http
    timeout connect 1s
    timeout client 1h
    timeout server 1h
    option redispatch
listen raftkv
    bind 127.0.0.1:{port} ssl crt {folder}/{node}.pem alpn h2
    balance roundrobin
    default-server ssl crt {folder}/app.pem ca-file {ca} alpn h2 check inter 500ms
"""
RESET, BLACK_HOLE, FORGOTTEN = "connection resets", "black holes", "forgotten connections"


@contextlib.asynccontextmanager
async def balancer(site: RealDeployment, folder: Path) -> AsyncIterator[str | None]:
    """Run HAProxy, which balances each call, and yield its address. Yield None if it is not installed."""
    if HAPROXY is None:
        yield None
        return
    for name in (NODE_NAME, "app"):
        files = site.certificates[name]
        (folder / f"{name}.pem").write_bytes(files.cert.read_bytes() + files.key.read_bytes())
    port = own_port()
    config = HAPROXY_CONFIG.format(port=port, folder=folder, node=NODE_NAME, ca=site.certificates["app"].ca)
    for name in site.members:
        config += f"    server {name} {site.cluster.endpoint(name)}\n"
    (folder / "haproxy.cfg").write_text(config)
    command = [HAPROXY, "-db", "-f", folder / "haproxy.cfg"]
    with (folder / "haproxy.log").open("w") as log:
        process = await asyncio.create_subprocess_exec(*command, stdout=log, stderr=log)
    try:
        await eventually(lambda: is_listening(port), "HAProxy", PATIENCE_S)
        yield f"127.0.0.1:{port}"
    finally:
        process.kill()
        await process.wait()


async def disturb(relays: Sequence[Proxy], rng: Random, seconds: float) -> str:
    """Make some of a worker's connections fail for `seconds`, and return the kind of fault."""
    kind = rng.choice((RESET, BLACK_HOLE, FORGOTTEN))
    victims = rng.sample(relays, rng.randint(1, len(relays)))
    for relay in victims:
        relay.link.set(Conditions(reset=1) if kind == RESET else Conditions(is_cut=True))
        if kind == FORGOTTEN:
            # The open connections stay silent for ever, as behind a firewall that has lost its state. New ones work.
            relay.link = ProxiedLink()
    await asyncio.sleep(seconds)
    for relay in victims:
        relay.link.set(Conditions())
    return kind
