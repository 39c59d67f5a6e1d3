"""Makes the data directory of a new cluster's node, from a backup or from what is left of a lost cluster.

`storage.restoring` makes the directory, and `state.restoring` turns the old cluster's state into the first one of the
new cluster. Without a backup, `survivors` finds the old state. The command runs once for each node of the new cluster.
If source, members and `bump_revision` are the same each time, all nodes begin with the same state.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from pathlib import Path

from raftkv.raft.types import ConfState, Index, Term
from raftkv.server.config import address_of, closest, cluster_id, founding_conf, member_id
from raftkv.server.errors import ConfigError
from raftkv.server.recovery.survivors import Found, recover_state
from raftkv.state.keys import Head
from raftkv.state.restoring import BUMP_MAX, BUMP_MIN, NoRoom, head_of, renew, summarize
from raftkv.state.store import StateDamaged
from raftkv.storage.backup import ShowProgress, open_backup
from raftkv.storage.engine import error_text
from raftkv.storage.errors import NodeFatal, SnapshotFailed, StoreUnusable
from raftkv.storage.keys import Identity
from raftkv.storage.log_opening import FIRST_STATE_NAME
from raftkv.storage.restoring import copy_owner, create_log, new_data_dir, restore_data_dir
from raftkv.storage.state_store import StateStore


class RestoreFailed(Exception):
    """Nothing was restored, and nothing is left behind. The text says what was wrong."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreConfig:
    """Which node will start from the backup. Wrong fields raise `ConfigError`."""

    name: str
    data_dir: Path
    initial_cluster: Mapping[str, str]
    """Name to peer address of all nodes of the new cluster, as `parse_initial_cluster` gives them."""
    initial_cluster_token: str
    bump_revision: int = BUMP_MIN
    """The new cluster begins with revision, log index and term this far above the old ones. So it uses none of them
    again."""

    def __post_init__(self) -> None:
        members = self.initial_cluster
        if not members:
            raise ConfigError("initial_cluster", "names no member; all nodes of the new cluster belong into it")
        if self.name not in members:
            hint = closest(self.name, members)
            raise ConfigError("name", f"{self.name!r} is not in --initial-cluster: {', '.join(members)}{hint}")
        if not self.initial_cluster_token or len(self.initial_cluster_token) > 256:
            raise ConfigError("initial_cluster_token", "must have 1 to 256 characters")
        if not BUMP_MIN <= self.bump_revision <= BUMP_MAX:
            raise ConfigError("bump_revision", f"{self.bump_revision} must be from {BUMP_MIN} to {BUMP_MAX}")

    @property
    def identity(self) -> Identity:
        """The identity that the node will have."""
        return Identity(
            cluster_id=cluster_id(self.initial_cluster, self.initial_cluster_token),
            node_id=self._member_id(self.name),
            name=self.name,
        )

    @property
    def conf(self) -> ConfState:
        """The first membership of the new cluster, in which all members vote."""
        return founding_conf(self.initial_cluster, self.initial_cluster_token)

    def _member_id(self, name: str) -> int:
        return member_id(name, self.initial_cluster[name], self.initial_cluster_token)


@dataclass(frozen=True, slots=True, kw_only=True)
class RecoverConfig:
    """As `RestoreConfig`, but empty fields are taken from the surviving directory. Wrong fields raise `ConfigError`."""

    data_dir: Path
    name: str = ""
    """The default is the name of the node to which the surviving directory belonged."""
    initial_cluster: Mapping[str, str]
    """The default is this node alone, at its old peer address."""
    initial_cluster_token: str
    bump_revision: int = BUMP_MIN
    salvage: bool = False
    """Use what can be read of a damaged directory."""

    def __post_init__(self) -> None:
        members = self.initial_cluster or {self.name: ""}
        # Check the given fields now, with placeholders for the empty ones.
        self._restore_config(self.name or next(iter(members)), members)

    def complete(self, found: Found) -> RestoreConfig:
        """Fill the empty fields from what was found.

        Raises:
            ConfigError: a field is empty, and the surviving directories do not contain its value.
        """
        name = self.name or found.name
        known = ", ".join(sorted(found.members)) or "none"
        if not name:
            raise ConfigError("name", f"is needed, for the log that has it cannot be read; the members were: {known}")
        if self.initial_cluster:
            return self._restore_config(name, self.initial_cluster)
        member = found.members.get(name)
        if member is None or not member.peer_urls:
            problem = f"is needed: the old cluster knew no peer address of {name!r}; its members were: {known}"
            raise ConfigError("initial_cluster", problem)
        return self._restore_config(name, {name: address_of(member.peer_urls[0])})

    def _restore_config(self, name: str, members: Mapping[str, str]) -> RestoreConfig:
        return RestoreConfig(
            name=name,
            data_dir=self.data_dir,
            initial_cluster=members,
            initial_cluster_token=self.initial_cluster_token,
            bump_revision=self.bump_revision,
        )


@dataclass(frozen=True, slots=True)
class Restored:
    """What a node will start with."""

    cluster_id: int
    node_id: int
    revision: int
    """The revision with which the new cluster begins."""
    backup_revision: int
    """The revision of the backup, or of the surviving directory."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """What was found, and what a node will start with."""

    found: Found
    config: RestoreConfig
    restored: Restored


@dataclass(frozen=True, slots=True)
class BackupStatus:
    """The content of a backup, in the fields of etcd's `snapshot status`."""

    hash: int
    """The first 32 bits of the file's SHA-256."""
    revision: int
    keys: int
    """How many keys exist at the revision."""
    size: int
    """The size of the file in bytes."""


def restore(file: Path, config: RestoreConfig, show: ShowProgress | None = None) -> Restored:
    """Make the data directory of one node from a backup. The directory is durable on return.

    Args:
        file: the backup.
        config: the node that will use the directory.
        show: called with how much of the file has been read.
    Raises:
        RestoreFailed: the file is no backup or damaged, or the directory is not empty, or the disk is full or fails.
    """
    heads: list[Head] = []  # revision, index and term: of the backup, then of the new state

    def renew_state(state: StateStore) -> tuple[Index, Term]:
        """Turn the backup's state into the new cluster's; returns the index and term after which the log begins."""
        old = head_of(state)
        if old.applied_index != backup.meta.index:
            raise SnapshotFailed(
                f"{file}: is said to be as of index {backup.meta.index}, but is of {old.applied_index}"
            )
        new = renew(state, config.bump_revision)
        heads.extend((old, new))
        return new.applied_index, new.applied_term

    with _as_restore_failed(file, config.data_dir), open_backup(file, show) as backup:
        restore_data_dir(config.data_dir, backup, config.identity, config.conf, renew_state)
    old, new = heads
    return Restored(config.identity.cluster_id, config.identity.node_id, new.revision, old.revision)


def recover(directories: Sequence[Path], config: RecoverConfig) -> Recovered:
    """Make the data directory of one node from those of a lost cluster. The new directory is durable on return.

    Args:
        directories: data directories of stopped nodes of one cluster. The new directory is made from the one that has
            the latest log. None of them is changed.
        config: the node that will use the new directory.
    Raises:
        ConfigError: a setting is missing, and the directories do not contain its value.
        RestoreFailed: a surviving directory is in use or damaged, or does not belong to a node; or the new one is not
            empty; or the disk is full.
    """
    new_dir = config.data_dir.resolve()
    for path in directories:
        if path.resolve() in (new_dir, *new_dir.parents):
            raise RestoreFailed(f"{config.data_dir}: is, or is in, a surviving directory, which must stay as it is")
    with _as_restore_failed(directories[0], config.data_dir), new_data_dir(config.data_dir) as building:
        found = recover_state(directories, building, FIRST_STATE_NAME)
        if found.damage and not config.salvage:
            raise RestoreFailed(
                f"{'; '.join(found.damage)}. What can be read ends with log entry {found.last_index}: revision "
                f"{found.revision}, {found.keys} keys. Try another surviving directory; --salvage goes on with this one"
            )
        complete = config.complete(found)
        heads: list[Head] = []  # revision, index and term of the new state

        def renew_state(state: StateStore) -> tuple[Index, Term]:
            heads.append(renew(state, config.bump_revision))
            return heads[0].applied_index, heads[0].applied_term

        create_log(building, complete.identity, complete.conf, renew_state)
        copy_owner(building, found.path)  # otherwise a node that does not run as root could not open it
    restored = Restored(complete.identity.cluster_id, complete.identity.node_id, heads[0].revision, found.revision)
    return Recovered(found, complete, restored)


@contextlib.contextmanager
def _as_restore_failed(source: Path, data_dir: Path) -> Iterator[None]:
    """Turn the expected errors into `RestoreFailed`."""
    try:
        yield
    except (NoRoom, StateDamaged) as error:  # NoRoom: revision, index or term are too high to jump ahead
        raise RestoreFailed(f"{source}: {error}") from error
    except NodeFatal as error:
        reason = error_text(error.__cause__ or error)
        raise RestoreFailed(f"{data_dir}: cannot be written: {reason}") from error
    except (SnapshotFailed, StoreUnusable, OSError) as error:
        raise RestoreFailed(str(error)) from error


def inspect(file: Path, show: ShowProgress | None = None) -> BackupStatus:
    """Read all of a backup and verify it.

    Args:
        file: the backup.
        show: called with how much of the file has been read.
    Raises:
        RestoreFailed: the file cannot be read, is no backup, or is damaged.
    """
    try:
        with open_backup(file, show) as backup:
            summary = summarize(chain.from_iterable(backup))
            hash_ = int.from_bytes(backup.digest[:4], "big")
            return BackupStatus(hash_, summary.head.revision, summary.keys, backup.size)
    except SnapshotFailed as error:
        raise RestoreFailed(str(error)) from error
    except StateDamaged as error:
        raise RestoreFailed(f"{file}: {error}") from error
