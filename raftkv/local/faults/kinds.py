"""The kinds of faults, and how their targets and amounts are written. Calls, commands and scenarios share them."""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
import time
from collections.abc import Awaitable, Callable
from typing import Any

from raftkv.durations import parse_seconds, seconds_text
from raftkv.local.errors import LocalClusterError

Resolve = Callable[[str], Awaitable[list[str]]]
"""Gives the names of the nodes that a target such as "n1,leader" or "all" means."""


@dataclasses.dataclass(frozen=True, slots=True)
class Unit:
    """How an amount is read and shown, and its limits."""

    parse: Callable[[str], float | None]
    show: Callable[[float], str]
    least: float
    most: float
    expected: str

    def read(self, field: str, amount: object) -> float:
        """The amount as a number. Raises LocalClusterError, which names `field` and the limits."""
        with contextlib.suppress(ValueError):
            number = self.parse(str(amount).strip())
            if number is not None and self.least <= number <= self.most:
                return number
        raise LocalClusterError(f"{field}: {amount!r} is not {self.expected}")


def _parse_offset(text: str) -> float | None:
    seconds = parse_seconds(text[1:])
    return seconds and (-seconds if text[0] == "-" else seconds)


def _parse_bytes(text: str) -> float | None:
    found = re.fullmatch(r"([\d.]+) ?(?:([KMG])I?B?)?", text.upper())
    return float(found[1]) * (1 << 10 * " KMG".index(found[2] or " ")) if found else None


TIME = Unit(parse_seconds, seconds_text, 0.001, 60, "a time from 1ms to 60s")
PROBABILITY = Unit(
    lambda text: float(text[:-1]) / 100 if text.endswith("%") else float(text),
    lambda share: f"{share * 100:.3g} %",
    0,
    1,
    "a probability from 0% to 100%, or from 0 to 1",
)
_CLOCK = "a rate from 0.1x to 10x, or an offset from -8760h to +8760h"
RATE = Unit(lambda text: float(text.removesuffix("x")), lambda rate: f"runs {rate:g} times as fast", 0.1, 10, _CLOCK)
OFFSET = Unit(
    _parse_offset,
    lambda seconds: f"is {seconds_text(abs(seconds))} {'ahead' if seconds > 0 else 'behind'}",
    -8760 * 3600,
    8760 * 3600,
    _CLOCK,
)
SIZE = Unit(_parse_bytes, lambda size: f"{size / (1 << 20):.0f} MiB", 1 << 20, 4 << 30, "a size from 1M to 4G")


@dataclasses.dataclass(frozen=True, slots=True)
class Kind:
    """One kind of fault."""

    help: str
    text: str
    """What `Fault.text` says, with the fields `where` and `amount`."""
    is_network: bool = False
    unit: Unit | None = None
    default: str = ""
    """The amount if none is given."""


KINDS = {
    "partition": Kind("Split the nodes into groups that do not hear each other.", "nothing passes {where}", True),
    "cut": Kind("Lose all messages from some nodes to others, one way.", "nothing passes {where}", True),
    "delay": Kind("Let packets take longer.", "packets {where} take {amount}", True, TIME, "100ms"),
    "drop": Kind(
        "Lose a share of the packets; TCP sends them again.",
        "{amount} of the packets {where} are lost",
        True,
        PROBABILITY,
        "20%",
    ),
    "reset": Kind(
        "Let a share of the packets break their connection.",
        "{amount} of the packets {where} break their connection",
        True,
        PROBABILITY,
        "5%",
    ),
    "slow-disk": Kind("Let each sync take longer.", "each sync of {where} takes {amount}", False, TIME, "500ms"),
    "full-disk": Kind("Let the disk report that it has no free space.", "the disk of {where} is full"),
    "clock": Kind(
        "Change a clock's rate (2x) or time of day (+1h).", "the clock of {where} {amount}", False, RATE, "2x"
    ),
    "memory": Kind("Take up memory in a node's process.", "{amount} of ballast in {where}", False, SIZE, "256M"),
}


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
    """A fault that lasts until it is healed."""

    id: int
    kind: str
    text: str
    """What is wrong, for people."""
    nodes: tuple[str, ...]
    """The nodes that the target names."""
    links: tuple[tuple[str, str], ...]
    """For a fault of the network: sender and receiver of the messages that it hits."""
    amount: float
    """Seconds, a probability, a rate or bytes; 0 if the kind has no amount."""
    is_offset: bool
    """For `clock`: whether `amount` is an offset in seconds, not a rate."""
    since: float
    """When it began, as `time.time()`."""

    def as_dict(self) -> dict[str, Any]:
        """The fields as plain values, for JSON."""
        return dataclasses.asdict(self)


def read_amount(kind: str, amount: str | float | None) -> tuple[float, Unit | None]:
    """The amount of a fault as a number, and its unit. Raises LocalClusterError if kind or amount is wrong."""
    if kind not in KINDS:
        raise LocalClusterError(f"{kind!r} is no kind of fault; there are {', '.join(KINDS)}")
    unit = KINDS[kind].unit
    if unit is None:
        if amount is not None:
            raise LocalClusterError(f"{kind} takes no amount")
        return 0.0, None
    if unit is RATE and isinstance(amount, str) and amount.strip().startswith(("+", "-")):
        unit = OFFSET
    return unit.read(kind, KINDS[kind].default if amount is None else amount), unit


async def make_fault(kind: str, target: str, amount: str | float | None, resolve: Resolve) -> Fault:
    """The fault that a user's words mean, still without an id. Raises LocalClusterError if they are wrong."""
    value, unit = read_amount(kind, amount)
    links: list[tuple[str, str]] = []
    if KINDS[kind].is_network:
        nodes, links, where = await _read_links(kind, target, resolve)
    else:
        nodes = await resolve(target)
        where = ",".join(nodes)
    text = KINDS[kind].text.format(where=where, amount=unit.show(value) if unit else "")
    return Fault(0, kind, text, tuple(nodes), tuple(links), value, unit is OFFSET, time.time())


async def _read_links(kind: str, target: str, resolve: Resolve) -> tuple[list[str], list[tuple[str, str]], str]:
    """The nodes and links of `A`, `A/B/…` or `A:B`, and words for them."""
    is_one_way = ":" in target
    if (is_one_way or kind == "cut") and (target.count(":") != 1 or "/" in target):
        raise LocalClusterError(f"{kind}: {target!r} is not FROM:TO, such as n1:n2 or leader:all")
    groups = [await resolve(part) for part in re.split("[:/]", target)]
    nodes = list(dict.fromkeys(itertools.chain(*groups)))
    everyone = await resolve("all")
    if len(groups) == 1 and kind == "partition":
        groups.append([name for name in everyone if name not in nodes])
    words = [",".join(group) for group in groups]
    if is_one_way:
        pairs, where = [(groups[0], groups[1])], f"from {words[0]} to {words[1]}"
    elif len(groups) == 1:
        pairs, where = [(nodes, everyone), (everyone, nodes)], f"to and from {words[0]}"
    else:
        if twice := [name for name in nodes if sum(name in group for group in groups) > 1]:
            raise LocalClusterError(f"{kind}: {twice[0]} is in two groups; a node that is in none hears all")
        pairs, where = list(itertools.permutations(groups, 2)), f"between {' and '.join(words)}"
    links = sorted({(one, other) for pair in pairs for one, other in itertools.product(*pair) if one != other})
    if not links:
        raise LocalClusterError(f"{kind}: {target!r} leaves no other node on the other side")
    return nodes, links, where
