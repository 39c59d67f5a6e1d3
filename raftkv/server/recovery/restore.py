"""Creates the data directory for a node of a new cluster, from a backup or from the remains of a lost cluster.

`restore` starts from a backup file, or from a snapshot of etcd. `recover` starts from the *surviving* data directories
of a cluster that has lost its majority. Of several directories, it uses the one with the most up-to-date log, called
*the* surviving directory. `inspect` and `export` read a backup without restoring it.

The operator runs the chosen operation once for each node of the new cluster. Given the same source, members and
`bump_revision`, all nodes start with the same state.

The *state* is the state machine's database. Its *header* (`StateHeader`) holds its revision and the index and term of
its last applied entry.
"""

from __future__ import annotations

import contextlib
import dataclasses
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from dataclasses import dataclass
from functools import partial
from itertools import chain
from pathlib import Path
from typing import NamedTuple

from raftkv.common.safe_messages import SafeToLog
from raftkv.raft.types import ConfState, Index, Term
from raftkv.server.errors import ConfigError
from raftkv.server.recovery.survivors import OldClusterSummary, recover_state
from raftkv.server.settings.config import address_of, cluster_id, did_you_mean_hint, founding_conf, member_id
from raftkv.server.snapshots.portable import PortableBackup, open_any_backup
from raftkv.state.backups.etcd_buckets import Converted as Converted
from raftkv.state.backups.etcd_buckets import export_etcd, import_etcd, summarize_etcd
from raftkv.state.backups.restoring import (
    BUMP_MAX,
    BUMP_MIN,
    BumpOverflow,
    convert_for_new_cluster,
    read_state_header,
    restored_revision,
    summarize,
)
from raftkv.state.integrity.consistency import StateInconsistent, header_in, readable
from raftkv.state.integrity.mending import Mended as Mended
from raftkv.state.integrity.mending import mend
from raftkv.state.store import StateDamaged
from raftkv.storage.errors import NodeFatal, SnapshotFailed, StoreUnusable
from raftkv.storage.etcd.bolt import BoltReader, BoltWriter
from raftkv.storage.leveldb.engine import error_text
from raftkv.storage.log.keys import Identity
from raftkv.storage.log.opening import FIRST_STATE_NAME
from raftkv.storage.restoring import copy_owner, create_log, new_data_dir, restore_data_dir
from raftkv.storage.restoring_in_place import is_unused_recovery, note_sources, original_source
from raftkv.storage.snapshots.backup import Backup, ShowProgress
from raftkv.storage.state_store import StateStore

_RECOVERED_TWICE = (
    "this is the result of an earlier recovery, whose replaced-… directory is gone. The new node cannot form a "
    "cluster with the nodes of that recovery. To join them, give that replaced-… directory as OLD_DIR"
)


class RestoreFailed(SafeToLog):
    """The operation failed and left no files behind. The message gives the reason."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RestoreConfig:
    """Describes the node to restore and its new cluster. Invalid fields raise `ConfigError`."""

    name: str
    data_dir: Path
    initial_cluster: Mapping[str, str]
    """The peer address of every node of the new cluster, by name."""
    initial_cluster_token: str
    """As in etcd, a string that goes into the ids of the cluster and its members."""
    bump_revision: int = BUMP_MIN
    """The least amount by which the revision rises; see `restored_revision`."""
    keep_revision: bool = False
    """Whether to keep the revision and the history of a snapshot of etcd, which no client has used since."""
    skip_hash_check: bool = False
    """Whether to accept etcd's own database file, which has no checksum."""
    replace: bool = False
    """Whether to move the data of a stopped node in `data_dir` aside, instead of failing."""

    def __post_init__(self) -> None:
        members = self.initial_cluster
        if not members:
            raise ConfigError("initial_cluster", "names no member; it must list all nodes of the new cluster")
        if self.name not in members:
            hint = did_you_mean_hint(self.name, members)
            raise ConfigError("name", f"{self.name!r} is not in --initial-cluster: {', '.join(members)}{hint}")
        if not self.initial_cluster_token or len(self.initial_cluster_token) > 256:
            raise ConfigError("initial_cluster_token", "must have 1 to 256 characters")
        if not BUMP_MIN <= self.bump_revision <= BUMP_MAX:
            raise ConfigError("bump_revision", f"{self.bump_revision} must be from {BUMP_MIN} to {BUMP_MAX}")
        if self.keep_revision and self.bump_revision != BUMP_MIN:
            raise ConfigError("keep_revision", "contradicts --bump-revision; give only one of them")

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
    """Like `RestoreConfig`, but empty fields default to values from the surviving directory.

    Invalid fields raise `ConfigError`.
    """

    data_dir: Path
    name: str = ""
    """The default is the node name in the surviving directory."""
    initial_cluster: Mapping[str, str]
    """The default is this node alone, at its old peer address."""
    initial_cluster_token: str
    bump_revision: int = BUMP_MIN
    salvage: bool = False
    """Whether to continue with the readable part of a damaged directory instead of failing."""
    replace: bool = False
    """Whether to move existing data in `data_dir` aside, instead of failing.

    With this flag, `data_dir` may be one of the surviving directories.
    """

    def __post_init__(self) -> None:
        members = self.initial_cluster or {self.name: ""}
        # Validate the given fields by building a `RestoreConfig`, with placeholders for the empty fields.
        self._restore_config(self.name or next(iter(members)), members)

    def complete(self, old_cluster: OldClusterSummary) -> RestoreConfig:
        """Fill in the empty fields from `old_cluster`, and return the complete configuration.

        Raises:
            ConfigError: a field is empty, and the surviving directories do not contain its value.
        """
        name = self.name or old_cluster.name
        member_names = ", ".join(sorted(old_cluster.members)) or "none"
        if not name:
            raise ConfigError(
                "name", f"is required because the log that records it cannot be read; the members were: {member_names}"
            )
        if self.initial_cluster:
            return self._restore_config(name, self.initial_cluster)
        member = old_cluster.members.get(name)
        if member is None or not member.peer_urls:
            problem = f"is required: the old cluster had no peer address for {name!r}; its members were: {member_names}"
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
    """The result of `restore`: the ids of the new node, and what it was made from."""

    cluster_id: int
    node_id: int
    backup_revision: int
    """The revision of the backup, or of the surviving directory."""
    least_revision: int
    """The revision from which the first leader raises it."""
    from_etcd: Converted | None = None
    """A report on the imported data if the restored file was a snapshot of etcd, and None otherwise."""
    replaced: Path | None = None
    """The directory to which the previous contents of the data directory were moved, if they were replaced."""
    mended: Mended | None = None
    """The repairs that were made to the keys, if the backup's state was inconsistent."""


@dataclass(frozen=True, slots=True)
class Recovered:
    """The result of `recover`: a description of the old cluster, the settings used, and the new node's ids."""

    old_cluster: OldClusterSummary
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


def restore(file: Path, config: RestoreConfig, show_progress: ShowProgress | None = None) -> Restored:
    """Create one node's data directory from a backup. The directory is durable on return.

    Args:
        file: the backup.
        config: describes the node that will use the directory.
        show_progress: a callback that reports the progress of reading the file.
    Raises:
        ConfigError: `config.keep_revision` is set, but the file is not a snapshot of etcd.
        RestoreFailed: the file is not a valid backup, the directory is not empty, or the disk is full or failing.
    """

    def convert_state(state: StateStore) -> _Conversion:
        old_header = read_state_header(state)
        if old_header.applied_index != index:
            raise SnapshotFailed(
                f"{file}: claims to be at index {index}, but its state is at {old_header.applied_index}"
            )
        mended = mend(state)
        header = convert_for_new_cluster(state, config.bump_revision)
        restored = dataclasses.replace(_restored(config, old_header.revision), mended=mended)
        return _Conversion(header.applied_index, header.applied_term, restored)

    with (
        _as_restore_failed(file, config.data_dir),
        open_any_backup(file, config.skip_hash_check, show_progress) as backup,
    ):
        if isinstance(backup, BoltReader):
            return _restore_from_etcd(backup, config)
        if config.keep_revision:
            raise ConfigError("keep_revision", "applies only to a snapshot of etcd, but this is a backup of raftkv")
        index = backup.meta.index
        conversion, replaced = restore_data_dir(
            config.data_dir, backup, config.identity, config.conf, convert_state, replace=config.replace
        )
    return dataclasses.replace(conversion.restored, replaced=replaced)


class _Conversion(NamedTuple):
    applied_index: Index
    applied_term: Term
    restored: Restored


def _restored(
    config: RestoreConfig,
    old_revision: int,
    replaced: Path | None = None,
    imported: Converted | None = None,
) -> Restored:
    identity = config.identity
    least_revision = old_revision if config.keep_revision else restored_revision(old_revision, config.bump_revision)
    return Restored(identity.cluster_id, identity.node_id, old_revision, least_revision, imported, replaced)


def _restore_from_etcd(snapshot: BoltReader, config: RestoreConfig) -> Restored:
    with new_data_dir(config.data_dir, replace=config.replace) as new:
        with contextlib.closing(StateStore.open(new.staging_dir / FIRST_STATE_NAME, create=True)) as state:
            imported = import_etcd(snapshot.entries, state, snapshot.digest)
            header = (
                read_state_header(state)
                if config.keep_revision
                else convert_for_new_cluster(state, config.bump_revision)
            )
        create_log(new.staging_dir, config.identity, config.conf, lambda _: header)
    if not snapshot.has_hash:
        imported.notes.append("If etcd was killed, or this member was behind, its file lacks the latest writes.")
    return _restored(config, imported.revision, new.replaced, imported)


def recover(
    directories: Sequence[Path], config: RecoverConfig, on_step: Callable[[str], None] = lambda step: None
) -> Recovered:
    """Create one node's data directory from the directories of a lost cluster. The result is durable on return.

    Args:
        directories: the data directories of stopped nodes of one cluster. The one with the most up-to-date log is used.
            None of them is modified, except that `config.replace` can recover one in place, by moving its files aside.
            Until a node has run in that directory, any further recovery from it reads the moved files.
        config: describes the node that will use the new directory.
        on_step: called with a description of each long step as it begins.
    Raises:
        ConfigError: a setting is missing, and the directories do not contain its value.
        RestoreFailed: a source is in use, damaged or not a data directory, the target directory is not empty, or the
            disk is full.
    """
    new_dir = config.data_dir.resolve()
    for path in directories:
        if path.resolve() in new_dir.parents or (path.resolve() == new_dir and not config.replace):
            raise RestoreFailed(
                f"{config.data_dir}: must be outside the surviving directories, which must remain unchanged, "
                "or be one of them with --replace"
            )
    with (
        _as_restore_failed(directories[0], config.data_dir),
        new_data_dir(config.data_dir, replace=config.replace, sources=directories) as new,
    ):
        staging_dir = new.staging_dir
        sources = list(dict.fromkeys(map(original_source, directories)))
        old_cluster = recover_state(sources, staging_dir, FIRST_STATE_NAME, on_step)
        if old_cluster.damage and not config.salvage:
            raise RestoreFailed(
                f"{'; '.join(old_cluster.damage)}. The readable data ends with log entry {old_cluster.last_index}: "
                f"revision {old_cluster.revision}, {old_cluster.keys} keys. "
                "Try another surviving directory, or use --salvage to continue with this one"
            )
        if is_unused_recovery(old_cluster.path):
            old_cluster = dataclasses.replace(old_cluster, notes=[*old_cluster.notes, _RECOVERED_TWICE])
        restore_config = config.complete(old_cluster)
        on_step(f"Writing {config.data_dir}")
        note_sources(config.data_dir, staging_dir, sources)
        convert_state = partial(convert_for_new_cluster, bump=config.bump_revision)
        create_log(staging_dir, restore_config.identity, restore_config.conf, convert_state)
        # Give the new directory the old one's owner, so that the node can open it even if root ran the recovery.
        copy_owner(staging_dir, old_cluster.path)
    restored = _restored(restore_config, old_cluster.revision, new.replaced)
    if replaced := new.replaced:
        # `replace` has moved the old data, so the report must name the new paths.
        old_cluster = dataclasses.replace(
            old_cluster,
            path=replaced if old_cluster.path.resolve() == new_dir else old_cluster.path,
            preserved=[
                replaced / path.name if path.parent.resolve() == new_dir else path for path in old_cluster.preserved
            ],
        )
    return Recovered(old_cluster, restore_config, restored)


@contextlib.contextmanager
def _as_restore_failed(source: Path, data_dir: Path) -> Iterator[None]:
    """Turn the expected errors into `RestoreFailed`. `source` is the backup or old directory to name in messages."""
    try:
        yield
    except StateInconsistent as error:
        raise _inconsistent(source, error) from error
    except (BumpOverflow, StateDamaged) as error:
        raise RestoreFailed(f"{source}: {error}") from error
    except NodeFatal as error:  # a disk failure
        reason = error_text(error.__cause__ or error)
        raise RestoreFailed(f"{data_dir}: cannot be written: {reason}") from error
    except (SnapshotFailed, StoreUnusable, OSError) as error:
        raise RestoreFailed(str(error)) from error


def _inconsistent(file: Path, error: StateInconsistent) -> RestoreFailed:
    return RestoreFailed(
        f"{file}: the node that gave this backup had damaged data: {error}. Use another member's backup, or "
        "`raftkv snapshot restore`, which repairs the keys and lists them"
    )


def _readable_entries(backup: Backup | PortableBackup) -> Iterator[tuple[bytes, bytes]]:
    """Yield the backup's entries that are not compacted. Raise `StateInconsistent` if they contradict each other."""
    return readable(header_in(chain.from_iterable(backup.preview())), chain.from_iterable(backup))


def inspect(file: Path, show_progress: ShowProgress | None = None, *, skip_hash_check: bool = False) -> BackupStatus:
    """Read all of a backup or of a snapshot of etcd, and verify it.

    Args:
        file: the backup.
        show_progress: a callback that reports the progress of reading the file.
        skip_hash_check: as in `RestoreConfig`.
    Raises:
        RestoreFailed: the file is unreadable, damaged or not a backup.
    """
    with _as_restore_failed(file, file), open_any_backup(file, skip_hash_check, show_progress) as backup:
        if isinstance(backup, BoltReader):
            found = summarize_etcd(backup.entries)
            return BackupStatus(int.from_bytes(backup.digest[:4]), found.revision, found.keys, backup.size)
        summary = summarize(_readable_entries(backup))
        return BackupStatus(int.from_bytes(backup.digest[:4]), summary.head.revision, summary.keys, backup.size)


def export(
    file: Path, write: Callable[[bytes], None], scratch_dir: Path | None, show_progress: ShowProgress | None = None
) -> Converted:
    """Convert a backup into a snapshot of etcd, and pass its bytes to `write` after the whole backup is verified.

    Args:
        scratch_dir: where to assemble the snapshot; None means $TMPDIR.
    Raises:
        RestoreFailed: the file is not a valid backup.
        OSError: the snapshot cannot be written.
    """
    try:
        with (
            open_any_backup(file, show_progress=show_progress) as backup,
            tempfile.TemporaryFile(dir=scratch_dir) as scratch,
        ):
            if isinstance(backup, BoltReader):
                raise RestoreFailed(f"{file}: is a snapshot of etcd already")
            writer = BoltWriter(scratch)
            exported = export_etcd(_readable_entries(backup), writer.add_bucket)
            writer.finish(write)
    except SnapshotFailed as error:
        raise RestoreFailed(str(error)) from error
    except StateInconsistent as error:
        raise _inconsistent(file, error) from error
    except StateDamaged as error:
        raise RestoreFailed(f"{file}: {error}") from error
    return exported
