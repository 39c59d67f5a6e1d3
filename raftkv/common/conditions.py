"""The states of a node or a cluster that need an operator, each with its remedy.

A node decides which of them hold (`raftkv.server.runtime.conditions`), and reports them in its status and in the metric
`raftkv_condition`. The alert rules, the commands and the dashboard all describe them from this table.
"""

from __future__ import annotations

from typing import Final, Literal, NamedTuple

MANUAL_PAGE: Final = "operate/troubleshooting"
"""The page of the manual that explains the conditions. Each `Condition.anchor` names a section of this page."""


class Condition(NamedTuple):
    """A state of a node or cluster that an operator should know about, with its remedy. See `CONDITIONS`."""

    name: str
    severity: Literal["critical", "warning", "note"]
    """The severity is "critical" if requests fail or data is at risk now."""
    summary: str
    remedy: str
    """What the operator should do. Commands are in backticks, and NAME stands for the name of the affected member."""
    anchor: str
    alert_delay_s: int = 0
    """The time for which the condition may last in normal operation, for example during a restart. The condition's
    alert fires only after this time.
    """
    reason: str = ""
    """If the condition means that a node is not serving, the reason that the node reports for that. Otherwise empty."""
    alarm: str = ""
    """The name of the alarm that this condition represents, such as "NOSPACE", or empty if there is none."""

    @property
    def manual(self) -> str:
        """Where the manual explains the remedy, relative to the root of the source tree."""
        return f"docs/{MANUAL_PAGE}.md#{self.anchor}"


RECOVER: Final = "`raftkv recover OLD_DIR --data-dir NEW_DIR`"
FIRST_START_HINT: Final = (
    "If this is the cluster's very first start, start all nodes once with --initial-cluster-state new (for Docker "
    "Compose, with FIRST_START=new; see cluster/README.md). Never do that if the cluster has existed before, because "
    "nodes without data would form a second, empty cluster"
)
"""The advice for empty nodes that wait for each other. The nodes' log and `raftkv doctor` both give it."""
_COMPACT: Final = "`raftkv compact REVISION --if-needed` with the revision from `raftkv endpoint status -o json`"

# fmt: off
_ROWS: Final = (
    # These conditions represent alarms, which every member reports.
    Condition(
        "nospace", "critical", "The NOSPACE alarm is active, so the cluster refuses writes that need space.",
        "If disks are full, free space on them, and the alarm clears itself. Otherwise raise --quota-backend-bytes, "
        f"or delete keys and run {_COMPACT}. Then run `raftkv alarm disarm`.",
        "out-of-space", alarm="NOSPACE",
    ),
    Condition(
        "corrupt", "critical", "The CORRUPT alarm is active, because the members' data differs.",
        "Run `raftkv alarm list` to see the members, and compare them with `raftkv endpoint hashkv --cluster`.",
        "replicas-differ", alarm="CORRUPT",
    ),
    Condition(
        "lost_writes", "critical", "The cluster lacks writes that a member had committed.",
        "Run `raftkv alarm list`, export the writes with `raftkv lost-writes DIRECTORY` on the member that it names, "
        "then run `raftkv alarm disarm`.",
        "lost-writes", alarm="LOST_WRITES",
    ),
    # These conditions represent the reasons for which a node does not serve clients.
    Condition(
        "starting", "warning", "The node has not finished starting.",
        "Wait. If this persists, read the node's log.",
        "a-node-is-not-ready", 300, reason="starting",
    ),
    Condition(
        "stopping", "warning", "The node is stopping.",
        "Wait. If this persists, read the node's log, then kill the process and start it again.",
        "a-node-is-not-ready", 300, reason="stopping",
    ),
    Condition(
        "restoring", "warning", "The node is installing a snapshot, or has many entries left to apply.",
        "Wait. If this persists, look for apply_slow in the node's log, and check its disk and processor.",
        "a-node-is-not-ready", 300, reason="restoring",
    ),
    Condition(
        "no_state_yet", "warning", "The node is empty and has not received the cluster's data.",
        "Wait. If this persists, look for peer_unreachable and snapshot_failed in the leader's log.",
        "a-node-is-not-ready", 300, reason="no state yet",
    ),
    Condition(
        "no_leader", "critical", "The node knows no leader, so it takes no writes.",
        "Run `raftkv status`, and start or reconnect the members that are unreachable.",
        "no-leader", 10, reason="no leader",
    ),
    Condition(
        "no_quorum", "critical", "The leader hears from too few followers to commit writes.",
        "Run `raftkv status`, and start or reconnect the members that are unreachable.",
        "no-leader", 60, reason="no quorum",
    ),
    Condition(
        "writes_stopped", "critical", "Writes have stopped, because too few members store the leader's entries.",
        "Run `raftkv status`. Start the members that are down, and check the disks and network of the others.",
        "requests-time-out", 10, reason="cannot commit",
    ),
    Condition(
        "leader_unreachable", "warning", "The node hears the leader, but gets no replies from it.",
        "Check the firewalls and routes from this node to the leader's peer address in `raftkv member list`.",
        "a-member-is-away", 60, reason="leader unreachable",
    ),
    Condition(
        "not_catching_up", "warning", "The entries that the node lacks arrive too slowly or not at all.",
        "Look for snapshot_failed and apply_slow in its log and the leader's, and check its disk and network.",
        "a-follower-is-behind", 300, reason="not catching up",
    ),
    Condition(
        "disk_stalled", "critical", "A write to the node's log does not finish.",
        "Check the disk. If it is failing, give the node a new one and run `raftkv member replace NAME`.",
        "a-disk-is-slow", 60, reason="disk stalled",
    ),
    Condition(
        "store_not_on_record", "warning", "The data directory is new, copied or rolled back, so it has no vote.",
        "Run `raftkv member replace NAME`.",
        "a-member-has-no-vote", 60, reason="store not on record",
    ),
    Condition(
        "replica_differs", "critical", "The node's data differs from that of the majority.",
        "The node repairs itself once a majority of the voters has intact data. Start or upgrade the other members.",
        "replicas-differ", reason="replica differs",
    ),
    Condition(
        "another_history", "critical", "The node's data comes from another bootstrap, restore or recovery.",
        "If the other members are serving, run `raftkv member replace NAME` against them. The node then sets its data "
        "aside, and raises LOST_WRITES if they lack some of it. To keep this node's data instead, stop all nodes and "
        f"run {RECOVER} on it. If no member serves, give "
        "doctor the endpoints of all nodes.",
        "a-node-has-other-data", 60, reason="another history",
    ),
    Condition(
        "ahead_of_cluster", "critical", "The node has committed writes that the cluster lacks.",
        "The node preserves its data and joins again. Then `raftkv alarm list` says how to export the writes.",
        "lost-writes", reason="has writes that the cluster lacks",
    ),
    Condition(
        "not_a_member", "warning", "The node was removed from the cluster, or was never added.",
        "Stop the node. Move any preserved-… directories elsewhere, because they may hold writes that the cluster "
        "lacks. To reuse the machine, empty its data directory and run `raftkv node` with --join.",
        "a-node-has-other-data", 300, reason="not a member",
    ),
    # A node may still serve clients under the following conditions.
    Condition(
        "election_withheld", "critical", "The node withholds its vote, because it lacks committed log entries.",
        f"Start the members that are down. If their data is lost, stop all nodes and run {RECOVER}.",
        "no-leader", 60,
    ),
    Condition(
        "replicas_disagree", "critical", "The members' data differs, and no majority agrees on it.",
        "Start the members that are down. If this persists, compare the members with "
        f"`raftkv endpoint hashkv --cluster`, and run {RECOVER} on the member with the correct data.",
        "replicas-differ",
    ),
    Condition(
        "replica_damaged", "critical", "The node's data is damaged, so it cannot provide snapshots or backups.",
        "The node repairs itself if a majority of the voters is intact, running and upgraded. Otherwise follow "
        "the manual, because the remedy depends on which members are intact. If none is, stop all nodes and run "
        f"{RECOVER}. The recovery drops deleted keys that have reappeared. If it cannot read the data, restore a "
        "backup.",
        "stored-data-is-damaged",
    ),
    Condition(
        "rejoined_after_damage", "warning", "The node's files were damaged, so it has set them aside and rejoined.",
        "Check the disk. Then move the preserved-… directories out of the data directory. The log event "
        "replica_set_aside names them.",
        "a-node-cannot-run-because-of-damage",
    ),
    Condition(
        "scrub_overdue", "warning", "The node has not finished a check of its stored data for three hours.",
        "Look for scrub_postponed in its log, and free space on its disk. Otherwise restart the node "
        "whose scrub `raftkv doctor -o json` shows as running.",
        "the-scrub-has-stopped",
    ),
    Condition(
        "disk_full", "critical", "The node's disk is full, so writes depend on a majority of the others.",
        "Free space on the disk or enlarge it, and the node resumes by itself. If the data has filled it, "
        f"delete keys and run {_COMPACT}, then `raftkv defrag --cluster`. If only this node stays full, the others "
        "take writes, and its disk can now hold twice the data, restart it with an empty data directory and "
        "run `raftkv member replace NAME`.",
        "out-of-space", reason="disk full",
    ),
    Condition(
        "disk_low", "warning", "The node's disk is running out of space.",
        f"Free space on the disk or enlarge it, or delete keys and run {_COMPACT}, then `raftkv defrag --cluster`.",
        "out-of-space", 300,
    ),
    Condition(
        "database_full", "critical", "The data has almost reached the storage quota.",
        f"Delete keys and run {_COMPACT}, or raise --quota-backend-bytes.",
        "out-of-space", 60,
    ),
    Condition(
        "quota_filling", "warning", "At its present growth, the data will reach the storage quota within two weeks.",
        "Find what grows with `raftkv ls --size`, and delete keys or limit them. Or raise --quota-backend-bytes.",
        "the-data-keeps-growing", 600,
    ),
    Condition(
        "learner", "warning", "The node is a learner, which has no vote.",
        "Once it has caught up, run `raftkv member promote NAME`.",
        "a-member-has-no-vote", 3600,
    ),
    Condition(
        "member_unreachable", "warning", "The leader gets no replies from a member.",
        "Start or reconnect the member. If it is gone for good, run `raftkv member remove NAME`.",
        "a-member-is-away", 60,
    ),
    Condition(
        "follower_behind", "warning", "A follower is far behind the leader.",
        "Look for snapshot_failed and disk_slow in its log and the leader's, and check its disk and network.",
        "a-follower-is-behind", 300,
    ),
    Condition(
        "mixed_versions", "warning", "The members run different versions, so the newer features are unavailable.",
        "Finish the upgrade or roll it back. `raftkv endpoint status --cluster` shows each member's version.",
        "an-upgrade-is-unfinished", 3600,
    ),
    Condition(
        "certificate_expiring", "warning", "A certificate expires soon.",
        "Replace the file with a renewed certificate; the node reloads it.",
        "a-certificate-needs-replacing",
    ),
    Condition(
        "certificate_expired", "critical", "A certificate has expired, so new connections fail.",
        "Replace the file with a renewed certificate; the node reloads it.",
        "a-certificate-needs-replacing",
    ),
    Condition(
        "client_certificate_expiring", "warning", "A client uses a certificate that expires soon.",
        "Renew it. The warning clears when the client connects with the new certificate, or after an hour.",
        "a-certificate-needs-replacing",
    ),
    Condition(
        "client_certificate_expired", "warning", "A client's certificate has expired, so it cannot connect again.",
        "Renew it, and restart the client unless it rereads its files. "
        "The warning clears an hour after the last refusal.",
        "a-certificate-needs-replacing",
    ),
    Condition(
        "certificate_unusable", "warning", "The node cannot load its changed TLS files, and may not start with them.",
        "Correct the file that certificate_unusable names in the node's log.",
        "a-certificate-needs-replacing", 300,
    ),
    Condition(
        "connections_full", "warning", "The node has as many clients as its open-file limit allows, and refuses more.",
        "Raise the hard limit with `ulimit -Hn` or systemd's LimitNOFILE=, and restart the node.",
        "clients-cannot-connect", 60,
    ),
    Condition(
        "backup_overdue", "warning", "No backup has been taken from the node within --backup-max-age.",
        "Fix the backup job; under systemd, see `systemctl status raftkv-backup`. "
        "Meanwhile, run `raftkv snapshot save FILE --endpoints ADDRESS` with the node's address.",
        "backups-have-stopped", 600,
    ),
)
_NOTE_ROWS: Final = (
    Condition(
        "client_certificate_outlived", "note",
        "The certificate of an open connection has expired. The node cannot know whether it was renewed.",
        "Check that the client has a renewed certificate, which it needs for its next connection.",
        "a-certificate-needs-replacing",
    ),
)
# fmt: on

CONDITIONS: Final = {row.name: row for row in _ROWS}
"""All conditions by name. A newer node may report a name that is not here."""
NOTES: Final = {row.name: row for row in _NOTE_ROWS}
"""States that may need no action from an operator. They have no metric and no alert, and only `raftkv doctor` shows
them.
"""
BY_REASON: Final = {row.reason: row for row in _ROWS if row.reason}
BY_ALARM: Final = {row.alarm: row for row in _ROWS if row.alarm}
