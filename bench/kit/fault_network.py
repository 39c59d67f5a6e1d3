"""Packet filters between the nodes of a local cluster and its clients. Use them only in a private network namespace.

A connection's port tells which node has accepted it, and the group of its socket which node has dialled it.
"""

from __future__ import annotations

import asyncio
import itertools
import subprocess
from collections.abc import Iterable

from raftkv.local.layout import nodes_from_port

CLIENTS = "clients"
GROUPS = 61000
_SET_GROUP = (
    'for word; do [ "$last" = --name ] && number=${word#n}; last=$word; done; '
    f'exec setpriv --regid $(({GROUPS} + number)) --clear-groups "$@"'
)
IN_OWN_GROUP = ("sh", "-c", _SET_GROUP, "sh")
"""Goes before the command of a node, and runs node nN in the group GROUPS + N."""
Link = tuple[str, str]  # sender and receiver


def between(these: Iterable[str], those: Iterable[str]) -> set[Link]:
    """The links in both directions."""
    return {link for a, b in itertools.product(these, those) if a != b for link in ((a, b), (b, a))}


async def execute(*command: str, lines: Iterable[str] = ()) -> None:
    await asyncio.to_thread(subprocess.run, command, input="\n".join([*lines, ""]), text=True, check=True)


class Network:
    """Marks each packet with its link. The cluster must start at `BASE_PORT`, after `prepare`."""

    BASE_PORT = 2379

    def __init__(self, nodes: int) -> None:
        self.hosts = [CLIENTS, *(f"n{number + 1}" for number in range(nodes))]

    async def prepare(self) -> None:
        rules, on_dial = [], "-A OUTPUT -p tcp --syn"
        for number, node in enumerate(nodes_from_port(self.BASE_PORT, len(self.hosts) - 1), 1):
            rules += [f"{on_dial} --dport {node.client_port}:{node.peer_port} -j CONNMARK --set-mark {number}/15"]
            rules += [f"{on_dial} -m owner --gid-owner {GROUPS + number} -j CONNMARK --set-mark {16 * number}/240"]
        for a, b in between(self.hosts, self.hosts):
            for direction, link in (("ORIGINAL", (a, b)), ("REPLY", (b, a))):
                match = f"-m connmark --mark {self._mark((a, b))}/255 -m conntrack --ctdir {direction}"
                rules += [f"-A OUTPUT {match} -j MARK --set-mark {self._mark(link)}"]
        await self._load("mangle", rules)

    def around(self, node: str) -> set[Link]:
        """A node's links with its peers and its clients."""
        return between([node], self.hosts)

    async def drop(self, links: Iterable[Link], match: str = "", first: Iterable[str] = ()) -> None:
        """Drop packets on arrival, so that their sender is not told. This replaces the earlier drops."""
        rules = [f"-A INPUT -m mark --mark {self._mark(link)} {match} -j DROP" for link in links]
        await self._load("filter", [*first, *rules])

    async def interrupt(self, links: Iterable[Link], seconds: float) -> None:
        await self.drop(links)
        await asyncio.sleep(seconds)
        await self.drop([])

    async def lose(self, links: Iterable[Link], share: float) -> None:
        await self.drop(links, f"-m statistic --mode random --probability {share}")

    async def forget(self, links: Iterable[Link]) -> None:
        """Let only new connections through, like a firewall that has lost its state."""
        await self.drop(links, "-m connmark --mark 0/256", ["-A OUTPUT -p tcp --syn -j CONNMARK --set-mark 256/256"])

    async def throttle(self, links: Iterable[Link], rate: str) -> None:
        queue = [
            "qdisc add dev lo root handle 1: htb",
            f"class add dev lo parent 1: classid 1:1 htb rate {rate}",
            "qdisc add dev lo parent 1:1 bfifo limit 20000",
        ]
        await execute("tc", "-batch", "-", lines=queue)
        rules = [f"-A POSTROUTING -m mark --mark {self._mark(link)} -j CLASSIFY --set-class 1:1" for link in links]
        await self._load("mangle", rules, "--noflush")

    def _mark(self, link: Link) -> int:
        return 16 * self.hosts.index(link[0]) + self.hosts.index(link[1])

    async def _load(self, table: str, rules: list[str], *flags: str) -> None:
        await execute("iptables-restore", *flags, lines=[f"*{table}", *rules, "COMMIT"])
