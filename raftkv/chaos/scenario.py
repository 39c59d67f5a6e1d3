"""Reads a scenario: a TOML file that schedules faults. docs/build/chaos.md has the format.

`PROCESS_FAULTS` describes the faults that affect a node's process, and `INJECTED_FAULTS` describes all others.

Some faults take an *amount*, such as the length of a delay. A *unit* parses and validates one type of value. The units
used here are `TIME`, `OFFSET` (a shift of the wall clock) and `PROBABILITY`.
"""

from __future__ import annotations

import dataclasses
import random
import re
from collections.abc import Collection, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from raftkv.chaos.errors import ChaosError
from raftkv.common.cluster_size import MEMBERS_MAX
from raftkv.common.user_text import read_toml
from raftkv.local.errors import LocalClusterError
from raftkv.local.faults.kinds import INJECTED_FAULTS, OFFSET, PROBABILITY, TIME, parse_amount

BUILT_IN_DIRECTORY = Path(__file__).with_name("scenarios")
CLIENTS_TARGET = "clients"
"""A fault with this target affects the connections between the clients and the cluster."""
CLIENTS_MAX = 200
SCENARIO_DURATION = dataclasses.replace(TIME, minimum=0.01, maximum=3600, expected="a time from 10ms to 1h")
"""Parses and validates the durations in a scenario."""
_START_TIME = dataclasses.replace(SCENARIO_DURATION, minimum=0, expected="a time up to 1h")


class ProcessFault(NamedTuple):
    """A fault that affects a node's process. The two texts appear in reports, as in "killed n1"."""

    start_text: str
    undo_operation: str
    """The operation of the local cluster that heals the fault."""
    end_text: str


PROCESS_FAULTS = {
    "kill": ProcessFault("killed", "restart", "restarted"),
    "stop": ProcessFault("stopped", "restart", "restarted"),
    "pause": ProcessFault("paused", "resume", "resumed"),
    "power-cut": ProcessFault("cut the power to", "restart", "restarted"),
}


@dataclasses.dataclass(frozen=True, slots=True)
class ScenarioStep:
    """One `[[fault]]` table of the file: a fault that may be injected repeatedly.

    `amount` and `lasts_s` are (minimum, maximum) ranges. Each repetition draws a random value from each range.
    """

    kind: str
    """The kind of fault, such as "kill". Its key in the file is "do"."""
    target: str
    """Nodes ("n1,n2"), the traffic between groups ("n1,n2/n3"), or the traffic in one direction ("n1:n2")."""
    amount: tuple[float, float] | None
    is_offset: bool
    """For a clock fault, whether `amount` shifts the clock rather than changing its speed."""
    first_s: float
    """The time at which the fault is first injected."""
    every_s: float | None
    """The interval between repetitions, or None if the fault is not repeated."""
    lasts_s: tuple[float, float]
    """The shortest and the longest time for which the fault stays in effect."""
    probability: float
    """The chance that each repetition actually happens."""

    def draw_amount(self, rng: random.Random) -> str | None:
        """Return a random amount as text: a number of seconds or bytes, a factor, or a probability."""
        if self.amount is None:
            return None
        amount = rng.uniform(*self.amount)
        # Small amounts need more decimals, because four would round a probability of 0.001 % to zero.
        decimals = 9 if abs(amount) < 0.01 else 4
        return f"{amount:{'+' if self.is_offset else ''}.{decimals}f}".rstrip("0").rstrip(".")

    def draw_target(self, names: Sequence[str], leader: str, repetition: int, rng: random.Random) -> str:
        """Return the target, with words such as `leader` replaced by node names. `names` lists all nodes."""
        followers = [name for name in rng.sample(names, len(names)) if name != leader]
        minority_size = max(1, (len(names) - 1) // 2)
        nodes_by_word = {
            "all": names,
            "leader": [leader],
            "follower": followers[:1],
            "followers": followers,
            "random": [rng.choice(names)],
            # "next" selects a different node in each repetition.
            "next": [names[repetition % len(names)]],
            # "minority" selects a minority that includes the leader.
            "minority": [leader, *followers][:minority_size],
            # "other-minority" selects a minority without the leader.
            "other-minority": followers[-minority_size:],
        }
        nodes_by_word |= {name: [name] for name in names}

        def replace(match: re.Match[str]) -> str:
            if not (nodes := nodes_by_word.get(match[0].strip())):
                valid_words = ", ".join(word for word in nodes_by_word if nodes_by_word[word])
                raise ChaosError(f"{self.kind}: the target {match[0]!r} is not one of {valid_words}")
            return ",".join(sorted(nodes))

        return re.sub("[^,/:]+", replace, self.target)


@dataclasses.dataclass(frozen=True, slots=True)
class Scenario:
    """The contents of one scenario file."""

    name: str
    description: str
    nodes: int
    clients: int
    duration_s: float
    steps: tuple[ScenarioStep, ...]


def names() -> list[str]:
    """Return the names of the built-in scenarios."""
    return sorted(path.stem for path in BUILT_IN_DIRECTORY.glob("*.toml"))


def load(name: str) -> Scenario:
    """Return the built-in scenario `name`, or read the file `name`. Raises ChaosError if the scenario is invalid."""
    path = BUILT_IN_DIRECTORY / f"{name}.toml" if name in names() else Path(name)
    if not path.exists():
        raise ChaosError(f"{name!r} is neither a file nor a built-in scenario; choose from {', '.join(names())}")
    location = str(path)
    try:
        content = read_toml(path)
        _check_keys(content, ("description", "nodes", "clients", "duration", "fault"))
        nodes = _parse_count(content, "nodes", default=5, maximum=MEMBERS_MAX)
        clients = _parse_count(content, "clients", default=10, maximum=CLIENTS_MAX)
        duration_s = SCENARIO_DURATION.parse_checked("duration", content.get("duration", 30))
        tables = content.get("fault", [])
        if not isinstance(tables, list) or not all(isinstance(table, dict) for table in tables):
            raise ValueError("fault: each fault must be a table that begins with [[fault]]")
        steps = []
        for number, table in enumerate(tables, 1):
            location = f"{path}, fault {number}"
            steps.append(_parse_step(table))
    except (OSError, ValueError, LocalClusterError) as error:
        raise ChaosError(f"{location}: {error}") from None
    return Scenario(path.stem, str(content.get("description", "")), nodes, clients, duration_s, tuple(steps))


def _parse_step(table: Mapping[str, Any]) -> ScenarioStep:
    _check_keys(table, ("do", "target", "amount", "first", "every", "lasts", "probability"))
    kind = str(table.get("do", ""))
    target = table.get("target")
    if kind not in PROCESS_FAULTS and kind not in INJECTED_FAULTS:
        raise ValueError(f"do: {kind!r} is not one of {', '.join([*PROCESS_FAULTS, *INJECTED_FAULTS])}")
    if not isinstance(target, str) or not target:
        raise ValueError('target: must be a string such as "leader"')
    if not (kind in INJECTED_FAULTS and INJECTED_FAULTS[kind].is_network) and (
        target == CLIENTS_TARGET or re.search("[/:]", target)
    ):
        raise ValueError(f"target: {target!r} is only valid for network faults; {kind} must target nodes")
    amount = None
    unit = None
    if kind in INJECTED_FAULTS:
        # Parse both bounds of the amount's range. `unit` is None if this kind of fault takes no amount.
        (low, unit), (high, high_unit) = (
            parse_amount(kind, bound) for bound in _parse_range("amount", table.get("amount"))
        )
        # Only a clock fault has two possible units: an amount with a sign is an offset, and any other amount is a rate.
        if unit is not high_unit:
            raise ValueError("amount: a range must have two rates or two offsets")
        amount = None if unit is None else (low, high)
    elif "amount" in table:
        raise ValueError(f"{kind} takes no amount")
    shortest_s, longest_s = (
        SCENARIO_DURATION.parse_checked("lasts", bound) for bound in _parse_range("lasts", table.get("lasts", 2))
    )
    return ScenarioStep(
        kind,
        target,
        amount,
        is_offset=unit is OFFSET,
        first_s=_START_TIME.parse_checked("first", table.get("first", 2)),
        every_s=SCENARIO_DURATION.parse_checked("every", table["every"]) if "every" in table else None,
        lasts_s=(shortest_s, longest_s),
        probability=PROBABILITY.parse_checked("probability", table.get("probability", 1)),
    )


def _parse_range(key: str, value: Any) -> list[Any]:
    if not isinstance(value, list):
        return [value, value]
    if len(value) != 2:
        raise ValueError(f"{key}: a range must have two values, not {len(value)}")
    return value


def _parse_count(content: Mapping[str, Any], key: str, default: int, maximum: int) -> int:
    count = content.get(key, default)
    if type(count) is not int or not 1 <= count <= maximum:
        raise ValueError(f"{key}: {count!r} is not a number from 1 to {maximum}")
    return count


def _check_keys(table: Mapping[str, Any], allowed_keys: Collection[str]) -> None:
    for key in table:
        if key not in allowed_keys:
            raise ValueError(f"unknown key {key!r} (known: {', '.join(allowed_keys)})")
