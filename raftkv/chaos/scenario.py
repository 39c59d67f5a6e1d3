"""Reads a scenario: a TOML file that says which faults come when. docs/chaos.md has the format."""

from __future__ import annotations

import dataclasses
import random
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any

from raftkv.chaos.errors import ChaosError
from raftkv.cluster_size import MEMBERS_MAX
from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.kinds import KINDS, OFFSET, PROBABILITY, TIME, read_amount
from raftkv.user_text import read_toml

FOLDER = Path(__file__).with_name("scenarios")
CLIENTS = "clients"
"""The target that means the connections between the run's clients and the cluster."""
CLIENTS_MAX = 200
PERIOD = dataclasses.replace(TIME, least=0.01, most=3600, expected="a time from 10ms to 1h")
# What can be done to a process: (what undoes it, the words for it)
PROCESS_FAULTS = {
    "kill": ("restart", "killed"),
    "stop": ("restart", "stopped"),
    "pause": ("resume", "paused"),
    "power-cut": ("restart", "cut the power of"),
}


@dataclasses.dataclass(frozen=True, slots=True)
class Step:
    """One `[[fault]]` table. Pairs are ranges, from which each turn draws a value."""

    do: str
    target: str
    amount: tuple[float, float] | None
    is_offset: bool
    first_s: float
    every_s: float | None
    lasts_s: tuple[float, float]
    probability: float

    def draw_amount(self, chance: random.Random) -> str | None:
        """An amount as text, in seconds, bytes, or as a factor."""
        if self.amount is None:
            return None
        return format(chance.uniform(*self.amount), "+.4f" if self.is_offset else ".4f").rstrip("0").rstrip(".")

    def draw_target(self, names: Sequence[str], leader: str, turn: int, chance: random.Random) -> str:
        """The target with names of nodes in place of words such as `leader`."""
        followers = [name for name in chance.sample(names, len(names)) if name != leader]
        size = max(1, (len(names) - 1) // 2)
        words = {
            "all": names,
            "leader": [leader],
            "follower": followers[:1],
            "followers": followers,
            "random": [chance.choice(names)],
            "next": [names[turn % len(names)]],
            "minority": [leader, *followers][:size],
            "other-minority": followers[-size:],
        } | {name: [name] for name in names}

        def replace(found: re.Match[str]) -> str:
            if not (nodes := words.get(found[0].strip())):
                known = ", ".join(word for word in words if words[word])
                raise ChaosError(f"{self.do}: the target {found[0]!r} is none of {known}")
            return ",".join(sorted(nodes))

        return re.sub("[^,/:]+", replace, self.target)


@dataclasses.dataclass(frozen=True, slots=True)
class Scenario:
    """One file."""

    name: str
    description: str
    nodes: int
    clients: int
    duration_s: float
    steps: tuple[Step, ...]


def names() -> list[str]:
    """The scenarios that come with raftkv."""
    return sorted(path.stem for path in FOLDER.glob("*.toml"))


def load(name: str) -> Scenario:
    """The scenario with this name, or in this file. Raises ChaosError, which names the key that is wrong."""
    path = FOLDER / f"{name}.toml" if name in names() else Path(name)
    if not path.exists():
        raise ChaosError(f"{name!r} is no file and no scenario; there are {', '.join(names())}")
    place = str(path)
    try:
        content = read_toml(path)
        _check_keys(content, ("description", "nodes", "clients", "duration", "fault"))
        nodes, clients = _count(content, "nodes", 5, MEMBERS_MAX), _count(content, "clients", 10, CLIENTS_MAX)
        duration_s = PERIOD.read("duration", content.get("duration", 30))
        tables = content.get("fault", [])
        if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
            raise ValueError("fault: each fault is a table that begins with [[fault]]")
        steps = []
        for number, table in enumerate(tables, 1):
            place = f"{path}, fault {number}"
            steps.append(_step(table))
    except (OSError, ValueError, LocalClusterError) as error:
        raise ChaosError(f"{place}: {error}") from None
    return Scenario(path.stem, str(content.get("description", "")), nodes, clients, duration_s, tuple(steps))


def _step(table: Mapping[str, Any]) -> Step:
    _check_keys(table, ("do", "target", "amount", "first", "every", "lasts", "probability"))
    do, target = str(table.get("do", "")), table.get("target")
    if do not in PROCESS_FAULTS and do not in KINDS:
        raise ValueError(f"do: {do!r} is none of {', '.join([*PROCESS_FAULTS, *KINDS])}")
    if not isinstance(target, str) or not target:
        raise ValueError('target: must be a text such as "leader"')
    if not (do in KINDS and KINDS[do].is_network) and (target == CLIENTS or re.search("[/:]", target)):
        raise ValueError(f"target: {target!r} is for faults of the network, and {do} takes nodes")
    amount, unit = None, None
    if do in KINDS:
        (low, unit), (high, high_unit) = (read_amount(do, each) for each in _range("amount", table.get("amount")))
        if unit is not high_unit:
            raise ValueError("amount: a range has two rates or two offsets")
        amount = None if unit is None else (low, high)
    elif "amount" in table:
        raise ValueError(f"{do} takes no amount")
    shortest, longest = (PERIOD.read("lasts", each) for each in _range("lasts", table.get("lasts", 2)))
    return Step(
        do,
        target,
        amount,
        is_offset=unit is OFFSET,
        first_s=dataclasses.replace(PERIOD, least=0, expected="a time up to 1h").read("first", table.get("first", 2)),
        every_s=PERIOD.read("every", table["every"]) if "every" in table else None,
        lasts_s=(shortest, longest),
        probability=PROBABILITY.read("probability", table.get("probability", 1)),
    )


def _range(key: str, value: Any) -> list[Any]:
    if not isinstance(value, list):
        return [value, value]
    if len(value) != 2:
        raise ValueError(f"{key}: a range has two values, not {len(value)}")
    return value


def _count(content: Mapping[str, Any], key: str, default: int, most: int) -> int:
    count = content.get(key, default)
    if type(count) is not int or not 1 <= count <= most:
        raise ValueError(f"{key}: {count!r} is not a number from 1 to {most}")
    return count


def _check_keys(table: Mapping[str, Any], known: Collection[str]) -> None:
    for key in table:
        if key not in known:
            raise ValueError(f"unknown key {key!r} (known: {', '.join(known)})")
