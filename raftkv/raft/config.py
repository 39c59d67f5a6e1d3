"""`RaftConfig`: the timeouts, limits and optional features of one Raft node."""

from __future__ import annotations

from dataclasses import dataclass, fields

from raftkv.raft.errors import ConfigError

# Numeric fields that are not listed here must be at least 1.
_MAY_BE_ZERO = ("campaign_jitter_ticks", "campaign_stagger_ticks", "cache_bytes_max", "thrifty_bytes_max")


@dataclass(frozen=True, slots=True, kw_only=True)
class RaftConfig:
    """Raft settings. Times are in ticks, whose length the code that drives Raft chooses (10 ms in `raftkv node`)."""

    heartbeat_ticks: int = 5
    """Interval of the leader's heartbeats. It should be several times shorter than `election_ticks`, so that one lost
    heartbeat does no harm."""

    quiet_heartbeats: bool = False
    """Let an idle leader ask for replies to only some of its heartbeats (see `raftkv.raft.quiet`)."""

    election_ticks: int = 40
    """The base election timeout, n. A follower campaigns after receiving nothing from a leader for a random time in
    [n, 2n). Each attempt picks a new random time, so that two followers rarely campaign simultaneously (Ongaro 3.4).
    Once a follower has measured the usual intervals between its leader's messages, it uses an adaptive timeout instead
    (see `raftkv.raft.election_timeout`).

    A leader steps down after n ticks without a quorum. It also aborts a leadership transfer after n ticks.
    """

    pre_vote: bool = True
    """Request pre-votes before incrementing the term, so that a partitioned node does not disrupt the cluster when it
    reconnects (Ongaro 9.6)."""

    check_quorum: bool = True
    """Make a leader step down if no quorum has responded for `election_ticks`, and make voters ignore candidates while
    they have a live leader (Ongaro 6.2, 4.2.3)."""

    campaign_stagger_ticks: int = 1
    """The delay between the campaigns of two voters when the leader is known to be dead.

    The leader is known to be dead if its port refuses connections. The voters then skip the election timeout and
    campaign one after another, in a fixed order. The default is about the duration of one election on a local network.
    """

    campaign_jitter_ticks: int = 1
    """The maximum random jitter added to the delay from `campaign_stagger_ticks`, so that two voters rarely campaign
    simultaneously. If the leader is known to be dead, the voter that campaigns first gets no jitter.
    """

    pre_vote_resend_ticks: int = 3
    """The interval at which a pre-candidate resends its pre-vote request. A voter may have withheld its pre-vote
    because it had not yet detected the leader's failure."""

    split_vote_ticks: int = 8
    """How soon a candidate retries an election that it has neither won nor lost. The candidate waits for a random time
    in [n, 2n), where n starts at this value and doubles with each attempt, up to `election_ticks`. The first wait is
    short, because after a split vote there is no leader to wait for."""

    append_bytes_max: int = 1 << 20
    """Maximum size of the entries in one append; a single entry may exceed it. The default, 1 MiB as in etcd, is large
    enough to be efficient, and small enough not to delay the heartbeats that follow the append."""

    inflight_appends_max: int = 256
    """Maximum number of unacknowledged appends per follower. At the limit, the leader waits for a reply."""

    inflight_bytes_max: int = 16 << 20
    """Maximum size of the unacknowledged entries per follower; one append may exceed it. At the limit, the leader waits
    for a reply."""

    uncommitted_bytes_max: int = 64 << 20
    """The leader rejects proposals once its uncommitted entries reach this size. The last accepted proposal may
    overshoot the limit."""

    committed_bytes_max: int = 256 << 10
    """Maximum size of the committed entries in one `Ready` (a batch of work that Raft hands out). A long backlog is
    spread over several Readys, so that applying it does not block the event loop for long."""

    thrifty_bytes_max: int = 0
    """Maximum entry size for *thrifty replication*; 0 disables it. If only one entry is uncommitted and it is within
    this size, the leader sends it to just enough followers for a majority. The others get it a tick or two later."""

    cache_bytes_max: int = 8 << 20
    """Maximum size of the in-memory cache of recent entries. Older entries are read from disk if a follower needs
    them."""

    disk_stall_ticks: int = 40
    """If the leader's disk completes no write for this long, the leader transfers leadership to a voter with a faster
    disk, if there is such a voter (see `raftkv.raft.disk_latencies`)."""

    read_rounds_max: int = 4
    """Maximum number of in-flight heartbeat rounds that confirm reads. Further reads wait and share the next round."""

    read_retry_ticks: int = 10
    """A follower resends a forwarded read request that the leader has not answered for this long."""

    reads_max: int = 4096
    """Maximum number of forwarded read requests queued at a leader. The leader drops any further requests, and the
    followers resend them."""

    founding_ticks: int = 100
    """How long the first leader of a new cluster waits for all initial members to respond. After that, the missing
    members become learners, to be promoted later."""

    store_record_interval_entries: int = 10_000
    """The number of committed entries after which the leader updates the directory records.

    The membership has a *directory record* for each voter's data directory, which holds the voter's last log index.
    From that index, a later leader can detect that entries have disappeared from the voter's disk.
    """

    strict_conf_change: bool = True
    """Reject a conf change if the currently responsive voters would not form a majority after the change. A new node
    that is not running yet counts as unresponsive. If adding it as a voter is rejected, add it as a learner first."""

    @classmethod
    def for_node(cls, heartbeat_ticks: int = heartbeat_ticks, election_ticks: int = election_ticks) -> RaftConfig:
        """Return the settings that `raftkv node` uses. The simulator's settings are based on them too.

        The flags of `raftkv node` determine only `heartbeat_ticks` and `election_ticks`.
        """
        return cls(
            heartbeat_ticks=heartbeat_ticks,
            quiet_heartbeats=True,
            election_ticks=election_ticks,
            disk_stall_ticks=election_ticks,
            thrifty_bytes_max=4096,
        )

    def __post_init__(self) -> None:
        for field in fields(self):
            value = getattr(self, field.name)
            minimum = 0 if field.name in _MAY_BE_ZERO else 1
            if not isinstance(value, bool) and value < minimum:
                raise ConfigError(field.name, f"{value} must be at least {minimum}")
        if self.election_ticks <= self.heartbeat_ticks:
            raise ConfigError("election_ticks", f"{self.election_ticks} must exceed heartbeat_ticks")
