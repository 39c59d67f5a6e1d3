"""Formats the report printed by `raftkv recover`, which builds a new cluster from a surviving node's data.

The report has four parts: the recovered data, the writes that may be missing, the new node and its effects on clients,
and the operator's next steps. `raftkv snapshot restore` shares the lines about repaired and replaced data.
"""

from __future__ import annotations

from collections.abc import Iterator
from datetime import datetime
from pathlib import Path
from typing import TYPE_CHECKING

from raftkv.cli.printing.output import escaped
from raftkv.common.node_files import REPLACED
from raftkv.common.own_files import foreign_paths
from raftkv.common.user_text import shell_word

if TYPE_CHECKING:
    from raftkv.server.recovery.restore import Mended, Recovered, RestoreConfig
    from raftkv.server.recovery.survivors import OldClusterSummary


def report(recovered: Recovered) -> str:
    """Return the text of the report."""
    # `old_cluster` is a summary of the surviving node's data directory.
    survivor = recovered.old_cluster
    config = recovered.config  # the new node's settings
    member_count = len(config.initial_cluster)
    membership = (
        "the only node of a new cluster" if member_count == 1 else f"one of the {member_count} nodes of a new cluster"
    )
    return "\n".join(
        [
            f"Found in {survivor.path}, which was not changed:",
            *_indented(_describe_survivor(survivor)),
            "",
            "What may be missing:",
            *_indented(_describe_possible_loss(survivor)),
            "",
            f"Created {config.data_dir}: node {config.name}, {membership}.",
            *([f"  old data   moved to {recovered.restored.replaced}"] if recovered.restored.replaced else []),
            *_indented(describe_moved_files(recovered.restored.replaced)),
            *_indented(_effects_on_clients(recovered)),
            "",
            "Next:",
            *_indented(_next_steps(survivor, config)),
        ]
    )


def describe_mending(mended: Mended) -> Iterator[str]:
    """Yield the lines that say how the data was damaged, and which keys the repair has changed."""
    yield f"The data was damaged: {mended.problem}. If an intact member has all the writes, use that instead."
    yield from (f"  key dropped, because it was deleted or has no value: {escaped(key)}" for key in mended.dropped)
    yield from (f"  key set to its latest value: {escaped(key)}" for key in mended.revived)


def _indented(lines: Iterator[str]) -> Iterator[str]:
    return (f"  {line}" for line in lines)


def _describe_survivor(survivor: OldClusterSummary) -> Iterator[str]:
    if survivor.name:
        yield f"node             {survivor.name}, of a cluster of {survivor.cluster_size}"
    yield f"revision         {survivor.revision}"
    yield f"keys             {survivor.keys}"
    yield f"last log entry   index {survivor.last_index}, term {survivor.last_term}"
    uncommitted_note = "; they are kept because they may have been acknowledged" if survivor.uncommitted else ""
    yield f"uncommitted      {survivor.uncommitted} of the log entries, as far as this node knew{uncommitted_note}"
    yield f"last written     {_format_time(survivor.last_written_at)}, according to the log files' timestamps"
    # If the user supplies several directories, recovery uses only the most up-to-date one.
    for other in survivor.others:
        yield (
            f"not used         {other.path} of node {other.name}, whose log is no newer: "
            f"index {other.last_index}, term {other.last_term}"
        )
    # The notes describe problems that were repaired without data loss.
    yield from (f"note             {note}" for note in survivor.notes)


def _describe_possible_loss(survivor: OldClusterSummary) -> Iterator[str]:
    for problem in survivor.damage:
        yield f"Unreadable data: {problem}"
    if survivor.mended:
        yield from describe_mending(survivor.mended)
    for path in survivor.preserved:
        quoted = shell_word(path)
        yield f"Writes in {path}, which its node set aside. They may have been acknowledged, and were not read."
        yield f"  Export them with `raftkv lost-writes {quoted}`; if it asks for --from-revision, 1 exports everything."
        yield f"  Or recover from that data instead: `raftkv recover {quoted} --data-dir NEW`."
    # `has_majority` means that the user supplied the directories of a majority of the old cluster's nodes.
    if survivor.has_majority:
        yield "Nothing, unless one of these directories was rolled back, for example to a volume snapshot. They are a"
        yield "majority of the old cluster, so every acknowledged write is in one of them. You need no new cluster:"
        yield "you can simply restart the nodes, which preserves sessions, watches and revisions."
        return
    yield "Writes that were acknowledged after this node received its last log entry, which arrived no later than"
    yield (
        f"{_format_time(survivor.last_written_at)}. This node cannot tell whether there were any such writes; "
        "a lost disk or a later backup would show them."
    )
    for path in survivor.not_on_record if survivor.others else ():
        yield f"{path} does not count towards a majority: it is a copy, or is not a voter's registered directory."


def _effects_on_clients(recovered: Recovered) -> Iterator[str]:
    """Yield the lines that explain how the recovery affects clients."""
    survivor = recovered.old_cluster
    yield f"leases     {survivor.leases}, kept with their keys; each gets its full TTL again when the cluster starts"
    yield "locks      still held, with the same fencing tokens; new tokens are greater than the old cluster's"
    # A session is the server-side state that lets a client retry a write without applying it twice.
    yield (
        f"sessions   {survivor.sessions}, closed; their in-flight writes are not retried and fail with OutcomeUnknown"
    )
    yield "watches    fail because their revision is compacted; clients must read again and watch from there"
    # `restored` describes the new cluster. The cluster id is derived from the members and --initial-cluster-token.
    if recovered.restored.cluster_id == survivor.cluster_id:
        yield "clients    find the new cluster automatically: it has the same members and token as the old one"
    else:
        yield "clients    must be restarted, because the cluster id has changed"
    if survivor.alarms:
        yield f"alarms     {survivor.alarms}, still active; see `raftkv alarm list`, clear with `raftkv alarm disarm`"


def describe_moved_files(replaced: Path | None) -> Iterator[str]:
    """Yield lines that list the files which `--replace` has moved with the old data, but which are not raftkv's."""
    paths = list(foreign_paths(replaced, REPLACED)) if replaced else []
    if paths:
        yield "These files are not raftkv's, and were moved with the old data:"
        yield from (f"  {path}" for path in paths)


def _next_steps(survivor: OldClusterSummary, config: RestoreConfig) -> Iterator[str]:
    yield "1. Make sure that no other node of the old cluster is running or ever starts again with its old data."
    peers = [name for name in config.initial_cluster if name != config.name]
    if peers:
        yield f"2. Run this command for {', '.join(peers)} too, with their --name and --data-dir. Then start all nodes."
        if survivor.path.name.startswith("replaced-"):
            yield f"   As OLD_DIR, give them {shell_word(survivor.path)} or a copy of it."
    yield f"{3 if peers else 2}. Start this node with these options instead of its old ones; keep its other options:"
    yield f"   {' '.join(map(shell_word, _start_command(survivor, config)))}"


def _start_command(survivor: OldClusterSummary, config: RestoreConfig) -> Iterator[str]:
    """Yield the command-line arguments that start the new node."""
    yield from ("raftkv", "node", "--name", config.name, "--data-dir", str(config.data_dir.absolute()))
    members = ",".join(f"{name}={address}" for name, address in config.initial_cluster.items())
    yield from ("--initial-cluster", members)
    if config.initial_cluster_token != "raftkv-cluster":  # the default token
        yield from ("--initial-cluster-token", config.initial_cluster_token)
    yield from ("--listen-peer", config.initial_cluster[config.name])
    member = survivor.members.get(config.name)
    if member is not None and member.client_urls:
        yield from ("--listen-client", member.client_urls[0].rpartition("://")[2])


def _format_time(unix_time: float) -> str:
    return datetime.fromtimestamp(unix_time).astimezone().isoformat(" ", "seconds")
