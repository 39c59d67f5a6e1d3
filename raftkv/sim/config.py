"""`SimConfig`, which describes one simulation run: the nodes' settings, the faults and the client workload."""

from __future__ import annotations

import json
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from random import Random

from raftkv.raft.config import RaftConfig
from raftkv.sim.faults import FaultMix
from raftkv.sim.network import NetworkConditions
from raftkv.sim.node import NodeOptions

PRODUCTION = "production"
"""Selects the default settings of a real node.

The exception is that the log is compacted sooner, because otherwise no run would ever send a snapshot.
"""
SMALL = "small"
"""Selects short timeouts, and limits so low that a few small writes reach them. Some runs also disable pre-vote."""

ELECTION_TICKS = 10
"""The election timeout in the simulator's ticks."""


@dataclass(slots=True)
class SimConfig:
    """The configuration of a run."""

    nodes: int
    """Number of voters at the start."""
    options: NodeOptions
    spares: int
    """Number of further nodes, which are not members until a membership change adds them."""
    faults: FaultMix
    call_interval_ticks: float
    """Average time between two bursts of reads and writes."""
    keys: int
    """Number of keys that the reads and writes use."""
    has_founders: bool
    """Whether the initial conf state lists `founders`, the members that are all needed to form the cluster.

    False simulates a cluster that was formed in log format 2.
    """

    @classmethod
    def of(cls, seed: int, settings: str = PRODUCTION, nodes: int = 0) -> SimConfig:
        """Return the configuration for `seed`.

        Args:
            settings: `PRODUCTION`, `SMALL`, or the path of a file with the output of `to_json`. With a file, the other
                arguments are ignored.
            nodes: the number of voters, or 0 to let the seed decide.
        """
        if settings not in (PRODUCTION, SMALL):
            return cls.from_json(Path(settings).read_text())
        random = Random(f"{seed}/config")
        faults = FaultMix.draw(random)
        config = cls(
            nodes=nodes or random.choice((1, 2, 3, 3, 3, 4, 5, 5)),
            options=_draw_options(random),
            spares=random.choice((1, 2)) if faults.membership else 0,
            faults=faults,
            call_interval_ticks=random.choice((1.0, 3.0, 10.0)),
            keys=random.choice((1, 3, 8)),
            has_founders=random.random() < 0.8,
        )
        if settings == SMALL:
            config.options = _shrink(config.options, random)
        config.options.raft_ticks_per_tick = config.options.raft.election_ticks // ELECTION_TICKS
        return config

    def to_json(self) -> str:
        """Return the whole configuration as JSON.

        A seed that is stored with this JSON reproduces its run even after the defaults or the random choices in `of`
        have changed.
        """
        return json.dumps(asdict(self))

    @classmethod
    def from_json(cls, text: str) -> SimConfig:
        values = json.loads(text)
        options = values["options"]
        faults = values["faults"]
        values["options"] = NodeOptions(**options | {"raft": RaftConfig(**options["raft"])})
        values["faults"] = FaultMix(**faults | {"conditions": NetworkConditions(**faults["conditions"])})
        return cls(**values)


def _draw_options(random: Random) -> NodeOptions:
    return NodeOptions(
        compact_entries=random.choice((3, 10, 1000)),
        keep_entries=random.choice((0, 2, 10)),
        merges_turns=random.random() < 0.7,
        shortcut_chance=random.choice((0.0, 0.0, 0.2, 0.9)),
        pause_chance=random.choice((0.0, 0.0, 0.0, 0.2)),
        commit_notice_chance=random.choice((0.0, 0.5, 1.0)),
    )


def _shrink(options: NodeOptions, random: Random) -> NodeOptions:
    raft = RaftConfig.for_node(heartbeat_ticks=2, election_ticks=ELECTION_TICKS)
    raft = replace(
        raft,
        pre_vote=random.random() < 0.9,
        campaign_stagger_ticks=random.choice((0, raft.campaign_stagger_ticks)),
        append_bytes_max=random.choice((100, 1000, raft.append_bytes_max)),
        inflight_appends_max=random.choice((1, 4, raft.inflight_appends_max)),
        inflight_bytes_max=random.choice((200, raft.inflight_bytes_max)),
        uncommitted_bytes_max=random.choice((500, raft.uncommitted_bytes_max)),
        committed_bytes_max=random.choice((1, 300, raft.committed_bytes_max)),
        cache_bytes_max=random.choice((0, 500, raft.cache_bytes_max)),
        read_rounds_max=random.choice((1, raft.read_rounds_max)),
        thrifty_bytes_max=random.choice((0, 100, raft.thrifty_bytes_max)),
        read_retry_ticks=5,
        founding_ticks=30,
        store_record_interval_entries=random.choice((5, 50, raft.store_record_interval_entries)),
    )
    return replace(
        options,
        raft=raft,
        read_retry_ticks=20,
        batch_commands_min=random.choice((1, 1, 5, options.batch_commands_min)),
        entry_bytes_max=random.choice((1, 200, options.entry_bytes_max)),
        unapplied_bytes_max=random.choice((0, options.unapplied_bytes_max)),
    )
