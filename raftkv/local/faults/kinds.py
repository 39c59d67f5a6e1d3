"""Defines the kinds of injectable faults, and parses their targets and amounts.

For example, in `delay n1 100ms` the kind is "delay", the target is "n1" and the amount is "100ms". The Python API, the
CLI and scenario files all use this syntax.
"""

from __future__ import annotations

import contextlib
import dataclasses
import itertools
import re
import time
from collections.abc import Awaitable, Callable
from typing import Any

from raftkv.common.durations import format_duration, parse_seconds
from raftkv.local.errors import LocalClusterError

ResolveTarget = Callable[[str], Awaitable[list[str]]]
"""A function that expands a target, such as "n1,leader" or "all", into node names."""


@dataclasses.dataclass(frozen=True, slots=True)
class Unit:
    """The parser, formatter and valid range for one type of fault amount, such as a duration."""

    parse: Callable[[str], float | None]
    format: Callable[[float], str]
    minimum: float  # inclusive
    maximum: float  # inclusive
    # A description of the valid values, for help texts and error messages.
    expected: str

    def parse_checked(self, label: str, amount: object) -> float:
        """Parse `amount` and check its range. On failure, raise a LocalClusterError prefixed with `label`."""
        with contextlib.suppress(ValueError):
            number = self.parse(str(amount).strip())
            if number is not None and self.minimum <= number <= self.maximum:
                return number
        raise LocalClusterError(f"{label}: {amount!r} is not {self.expected}")


def _parse_offset(text: str) -> float | None:
    """Parse a signed duration, such as "+1h" or "-30s", into seconds."""
    seconds = parse_seconds(text[1:])
    # The `and` returns None and 0 unchanged.
    return seconds and (-seconds if text[0] == "-" else seconds)


def _parse_bytes(text: str) -> float | None:
    """Parse a size, such as "64M" or "1.5 GiB", into bytes. K, M and G are powers of 1024."""
    match = re.fullmatch(r"([\d.]+) ?(?:([KMG])I?B?)?", text.upper())
    return float(match[1]) * (1 << 10 * " KMG".index(match[2] or " ")) if match else None


TIME = Unit(parse_seconds, format_duration, minimum=0.001, maximum=60, expected="a time from 1ms to 60s")
PROBABILITY = Unit(
    lambda text: float(text[:-1]) / 100 if text.endswith("%") else float(text),
    lambda share: f"{share * 100:.3g} %",
    minimum=0,
    maximum=1,
    expected="a probability from 0% to 100%, or from 0 to 1",
)
# A "clock" fault changes either the clock's speed (RATE) or its time of day (OFFSET).
_CLOCK_AMOUNT_HELP = "a rate from 0.1x to 10x, or an offset from -8760h to +8760h"
RATE = Unit(
    lambda text: float(text.removesuffix("x")),
    lambda rate: f"runs {rate:g} times as fast",
    minimum=0.1,
    maximum=10,
    expected=_CLOCK_AMOUNT_HELP,
)
OFFSET = Unit(
    _parse_offset,
    lambda seconds: f"is {format_duration(abs(seconds))} {'ahead' if seconds > 0 else 'behind'}",
    minimum=-8760 * 3600,  # one year
    maximum=8760 * 3600,
    expected=_CLOCK_AMOUNT_HELP,
)
SIZE = Unit(
    _parse_bytes,
    lambda size: f"{size / (1 << 20):.0f} MiB",
    minimum=1 << 20,
    maximum=4 << 30,
    expected="a size from 1M to 4G",
)


@dataclasses.dataclass(frozen=True, slots=True)
class InjectedFaultKind:
    """One kind of fault."""

    help: str
    """The description shown by --help."""
    text: str
    """The format string for `Fault.text`. `{where}` stands for the affected nodes and `{amount}` for the amount."""
    is_network: bool = False
    unit: Unit | None = None
    """The unit of the fault's amount, or None if this kind of fault takes no amount."""
    default: str = ""
    """The default amount."""


INJECTED_FAULTS = {
    "partition": InjectedFaultKind(
        "Split the nodes into groups that cannot reach each other.", "nothing passes {where}", is_network=True
    ),
    "cut": InjectedFaultKind(
        "Block messages between nodes in one direction.", "nothing passes {where}", is_network=True
    ),
    "delay": InjectedFaultKind(
        "Delay packets.", "packets {where} take {amount}", is_network=True, unit=TIME, default="100ms"
    ),
    "drop": InjectedFaultKind(
        "Drop a fraction of packets, causing TCP retransmissions.",
        "{amount} of the packets {where} are lost",
        is_network=True,
        unit=PROBABILITY,
        default="20%",
    ),
    "reset": InjectedFaultKind(
        "Reset connections, with a probability per packet.",
        "{amount} of the packets {where} break their connection",
        is_network=True,
        unit=PROBABILITY,
        default="5%",
    ),
    "slow-disk": InjectedFaultKind(
        "Delay each disk sync.", "each sync on {where} takes {amount}", unit=TIME, default="500ms"
    ),
    "full-disk": InjectedFaultKind("Make the disk report that it has no free space.", "the disk of {where} is full"),
    "clock": InjectedFaultKind(
        "Change a clock's rate (2x) or time of day (+1h).", "the clock of {where} {amount}", unit=RATE, default="2x"
    ),
    "memory": InjectedFaultKind(
        "Take up memory in a node's process.", "{amount} of ballast in {where}", unit=SIZE, default="256M"
    ),
}


@dataclasses.dataclass(frozen=True, slots=True)
class Fault:
    """A fault that lasts until it is healed."""

    id: int
    kind: str
    text: str
    """A human-readable description of the fault."""
    nodes: tuple[str, ...]
    """The names of the target nodes."""
    links: tuple[tuple[str, str], ...]
    """The affected (sender, receiver) pairs. Empty unless this is a network fault."""
    amount: float
    """Seconds, a probability, a rate or bytes; 0 if the kind has no amount."""
    is_offset: bool
    """Whether a clock fault's `amount` is an offset in seconds rather than a rate."""
    since: float
    """When the fault was injected, as a `time.time()` timestamp."""

    def as_dict(self) -> dict[str, Any]:
        """Return the fields as a JSON-serializable dict."""
        return dataclasses.asdict(self)


def parse_amount(kind: str, amount: str | float | None) -> tuple[float, Unit | None]:
    """Parse a fault's amount and return (value, unit). Raise LocalClusterError for an invalid kind or amount."""
    if kind not in INJECTED_FAULTS:
        raise LocalClusterError(f"unknown fault kind {kind!r}; choose from {', '.join(INJECTED_FAULTS)}")
    unit = INJECTED_FAULTS[kind].unit
    if unit is None:
        if amount is not None:
            raise LocalClusterError(f"{kind} takes no amount")
        return 0.0, None
    if unit is RATE and isinstance(amount, str) and amount.strip().startswith(("+", "-")):
        unit = OFFSET
    return unit.parse_checked(kind, INJECTED_FAULTS[kind].default if amount is None else amount), unit


async def make_fault(kind: str, target: str, amount: str | float | None, resolve: ResolveTarget) -> Fault:
    """Build a `Fault` from user input. Its id is 0 until it is injected. Raise LocalClusterError for invalid input."""
    value, unit = parse_amount(kind, amount)
    links: list[tuple[str, str]] = []
    if INJECTED_FAULTS[kind].is_network:
        nodes, links, target_description = await _parse_network_target(kind, target, resolve)
    else:
        nodes = await resolve(target)
        target_description = ",".join(nodes)
    text = INJECTED_FAULTS[kind].text.format(where=target_description, amount=unit.format(value) if unit else "")
    return Fault(
        id=0,
        kind=kind,
        text=text,
        nodes=tuple(nodes),
        links=tuple(links),
        amount=value,
        is_offset=unit is OFFSET,
        since=time.time(),
    )


async def _parse_network_target(
    kind: str, target: str, resolve: ResolveTarget
) -> tuple[list[str], list[tuple[str, str]], str]:
    """Parse the target of a network fault into (nodes, affected links, description).

    The target has one of three forms, where A and B are groups of nodes such as "n1,n2":

    - "A" selects traffic to and from A.
    - "A/B/…" selects traffic between the groups.
    - "A:B" selects only traffic from A to B.
    """
    is_one_way = ":" in target
    if (is_one_way or kind == "cut") and (target.count(":") != 1 or "/" in target):
        raise LocalClusterError(f"{kind}: {target!r} is not FROM:TO, such as n1:n2 or leader:all")
    groups = [await resolve(part) for part in re.split("[:/]", target)]
    nodes = list(dict.fromkeys(itertools.chain(*groups)))
    all_nodes = await resolve("all")
    if len(groups) == 1 and kind == "partition":
        groups.append([name for name in all_nodes if name not in nodes])
    group_labels = [",".join(group) for group in groups]
    if is_one_way:
        group_pairs = [(groups[0], groups[1])]
        description = f"from {group_labels[0]} to {group_labels[1]}"
    elif len(groups) == 1:
        group_pairs = [(nodes, all_nodes), (all_nodes, nodes)]
        description = f"to and from {group_labels[0]}"
    else:
        if duplicate_nodes := [name for name in nodes if sum(name in group for group in groups) > 1]:
            raise LocalClusterError(
                f"{kind}: {duplicate_nodes[0]} is in two groups; to keep a node connected to all groups, omit it"
            )
        group_pairs = list(itertools.permutations(groups, 2))
        description = f"between {' and '.join(group_labels)}"
    links = sorted(
        {
            (sender, receiver)
            for pair in group_pairs
            for sender, receiver in itertools.product(*pair)
            if sender != receiver
        }
    )
    if not links:
        raise LocalClusterError(f"{kind}: {target!r} leaves no other node on the other side")
    return nodes, links, description
