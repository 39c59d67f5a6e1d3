"""Converts between the state (see `raftkv.state.layout.keys`) and the buckets of etcd's database.

    key                   <revision>_<position>[t] -> `KeyValue`. One entry for each change; `t` marks a deletion.
                          There is no table of live keys.
    meta                  the compact revision, and since etcd 3.6 the storage version
    lease                 <id> -> `EtcdLease`
    auth                  whether authentication is enabled, and the auth revision
    authUsers, authRoles  <name> -> `User`, `Role`
    alarm                 `AlarmMember` -> nothing
    cluster, members, members_removed   not converted: a restore creates new members

etcd does not store its revision. It is that of the last change, or the compact revision if that is greater.

Both directions work in one pass, and keep only users, roles and leases in memory. What does not carry over is
described in *notes*, which are sentences for the operator.
"""

from __future__ import annotations

import contextlib
import hmac
import re
import struct
from collections.abc import Callable, Iterable, Iterator
from dataclasses import dataclass, field
from itertools import chain, islice

from google.protobuf.message import DecodeError

from raftkv._pb.auth_pb2 import Permission, Role, User, UserAddOptions
from raftkv._pb.common_pb2 import KeyValue
from raftkv._pb.maintenance_pb2 import CORRUPT, AlarmMember
from raftkv._pb.state_pb2 import EtcdLease, StoredUser
from raftkv.state.layout import keys
from raftkv.state.layout.keys import CHANGE_ID, CHANGE_ID_BYTES, KEY_META_WITHOUT_ID, LEASE_ID, RECORD_HEAD, StateHeader
from raftkv.state.layout.size import RECORD_STORE_KEY_BYTES
from raftkv.state.records.auth import ROOT
from raftkv.state.records.leases import TTL_S_MAX
from raftkv.state.store import KeyValueStore, StateDamaged, write_all

Entry = tuple[bytes, bytes]
ReadBucket = Callable[[bytes], Iterator[Entry]]
"""A function that takes the name of an etcd bucket, and yields the bucket's entries in key order."""

STORAGE_VERSION_MAX = (3, 7)
# etcd's encoding of a revision: the revision number, "_", and the position of the change within that revision.
_REVISION = struct.Struct(">QcQ")
_REVISION_MAX = 1 << 62
_COMPACT_KEYS = (b"finishedCompactRev", b"scheduledCompactRev")
_BATCH_BYTES = 1 << 20
_BCRYPT_HASH = re.compile(rb"\$2[aby]\$(0[4-9]|[12][0-9]|3[01])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")
# A bcrypt hash that no password matches, for imported users whose hash is invalid. A user without any hash would count
# as certificate-only, and could never be given a password.
_HASH_OF_NOTHING = b"$2b$10$" + b"." * 53
# The default storage quota of both etcd and raftkv.
_QUOTA_BYTES = 2 << 30
_NAMES_SHOWN = 5


@dataclass(slots=True)
class Converted:
    """Statistics about the data in a conversion from or to etcd's format, and notes for the operator."""

    revision: int = 1
    compact_revision: int = -1
    keys: int = 0
    leases: int = 0
    users: int = 0
    roles: int = 0
    size_bytes: int = 0
    """The approximate number of bytes that the data will count towards the new cluster's storage quota."""
    notes: list[str] = field(default_factory=list)


def summarize_etcd(read: ReadBucket) -> Converted:
    """Check an etcd database as `import_etcd` would, and count what it contains.

    Raises:
        StateDamaged: the database is damaged, or too new.
    """
    # Keep only the hashes of the live keys, because they take less memory than the keys.
    live_keys: set[int] = set()
    with _reading():
        found = _read_meta(read)
        for _, kv, is_deletion in _changes(read, found):
            (live_keys.discard if is_deletion else live_keys.add)(hash(kv.key))
        for _ in chain(_leases(read, found), _auth(read, found, secret=b"")):
            pass
    found.keys = len(live_keys)
    return found


def import_etcd(read: ReadBucket, store: KeyValueStore, digest: bytes) -> Converted:
    """Fill the empty `store` from an etcd database.

    Every revision keeps its number, and stays readable if it was readable in etcd.

    Args:
        digest: the SHA-256 of the etcd database. The rolling hash and the users' token keys are derived from it,
            because random numbers would differ between the nodes.
    Raises:
        StateDamaged: the database is damaged, or too new.
    """
    with _reading():
        found = _read_meta(read)
        _write_in_batches(store, chain(_leases(read, found), _auth(read, found, digest)))
        _replay(_changes(read, found), store, found)
    with contextlib.closing(store.view()) as view:
        live_keys = view.iterate(keys.LIVE_KEY_PREFIX, keys.LIVE_KEY_END)
        _write_in_batches(store, _attach_to_leases(live_keys, store, found))
    state_format = keys.RESTRICTED_FORMAT if found.users or found.roles else keys.STATE_FORMAT
    header = StateHeader(1, 1, found.revision, found.compact_revision, int.from_bytes(digest[-8:]), state_format)
    store.write([(keys.STATE_KEY, header.encode())], ())
    if found.compact_revision > 0:
        # Schedule a sweep, which deletes compacted data, because etcd may have been in the middle of a compaction.
        store.write([(keys.SWEEP_KEY, CHANGE_ID.pack(0, 0))], ())
    _note_size(found)
    return found


def _note_size(found: Converted) -> None:
    if found.size_bytes > _QUOTA_BYTES // 2:
        found.notes.append("The data takes more than half of the default quota of 2 GiB. Check --quota-backend-bytes.")


@contextlib.contextmanager
def _reading() -> Iterator[None]:
    try:
        yield
    except (DecodeError, struct.error, ValueError) as error:
        # Protobuf raises ValueError for a number that is out of range.
        raise StateDamaged(f"is damaged: an entry cannot be decoded ({error})") from error


def _read_meta(read: ReadBucket) -> Converted:
    meta = dict(read(b"meta"))
    version = meta.get(b"storageVersion", b"3.5").decode(errors="replace")
    numbers = re.match(r"([0-9]{1,9})\.([0-9]{1,9})", version)
    if numbers is None or (int(numbers[1]), int(numbers[2])) > STORAGE_VERSION_MAX:
        newest = "{}.{}".format(*STORAGE_VERSION_MAX)
        raise StateDamaged(f"has the storage version {version[:20]!r}; this raftkv reads etcd's up to {newest}")
    compact_revision = max((_REVISION.unpack(meta[key])[0] for key in _COMPACT_KEYS if key in meta), default=-1)
    if compact_revision > _REVISION_MAX:
        raise StateDamaged(f"is damaged: its compact revision is {compact_revision}")
    found = Converted(max(1, compact_revision), compact_revision)
    if any(AlarmMember.FromString(key).alarm == CORRUPT for key, _ in read(b"alarm")):
        found.notes.append("etcd had a CORRUPT alarm, so its members may differ. Use a healthy member's snapshot.")
    return found


def _changes(read: ReadBucket, found: Converted) -> Iterator[tuple[bytes, KeyValue, bool]]:
    """Yield (change id, `KeyValue`, whether it is a deletion) for each change in etcd's bucket `key`.

    Also raise `found.revision` to the highest revision in that bucket.
    """
    last_change = (0, 0)
    for entry_key, value in read(b"key"):
        revision, separator, position = _REVISION.unpack_from(entry_key)
        kv = KeyValue.FromString(value)
        mark = entry_key[_REVISION.size :]
        is_put = not mark and bool(kv.key)
        if (
            (separator + mark not in (b"_", b"_t"))
            or not 0 < revision <= _REVISION_MAX
            # Reject a put and a deletion with the same revision and position, because raftkv can store only one change
            # for each such pair of numbers.
            or (kv.key and (revision, position) == last_change)
            or (is_put and not (0 < kv.create_revision <= kv.mod_revision == revision and kv.version > 0))
        ):
            raise StateDamaged(f"is damaged: change {position} of revision {revision} is invalid")
        found.revision = max(found.revision, revision)
        # Skip an entry without a key, such as the one that `etcdutl snapshot restore --bump-revision` leaves.
        if kv.key:
            last_change = revision, position
            yield CHANGE_ID.pack(revision, position), kv, not is_put


def _replay(changes: Iterable[tuple[bytes, KeyValue, bool]], store: KeyValueStore, found: Converted) -> None:
    """Write the live keys, history entries and records for etcd's `changes` to `store`.

    The layout is the one that `Overlay` writes, but the keys keep etcd's revisions and versions.
    """
    first_after_compaction = CHANGE_ID.pack(found.compact_revision + 1, 0)
    pending: dict[bytes, bytes | None] = {}
    pending_bytes = 0
    for change_id, kv, is_deletion in changes:
        key = kv.key
        live_key = keys.LIVE_KEY_PREFIX + kv.key
        old_meta = pending[live_key] if live_key in pending else store.get(live_key)
        if old_meta is not None:
            pending[history_key := keys.history_prefix(key) + change_id] = old_meta
            found.size_bytes += len(history_key) + len(old_meta)
        elif is_deletion and change_id >= first_after_compaction:
            # The key does not exist, so this deletion has no effect.
            continue
        replaced_id = keys.NO_CHANGE_ID if old_meta is None else old_meta[:CHANGE_ID_BYTES]
        numbers, value = ((0, 0, 0), b"") if is_deletion else ((kv.create_revision, kv.version, kv.lease), kv.value)
        head = RECORD_HEAD.pack(keys.TOMBSTONE * is_deletion, replaced_id, *numbers, len(key), len(value))
        pending[keys.RECORD_PREFIX + change_id] = head + key + value
        found.size_bytes += RECORD_STORE_KEY_BYTES + len(head) + len(key) + len(value)
        pending[live_key] = None if is_deletion else change_id + KEY_META_WITHOUT_ID.pack(*numbers)
        if (pending_bytes := pending_bytes + 200 + 3 * len(key) + len(value)) > _BATCH_BYTES:
            write_all(store, pending)
            pending = {}
            pending_bytes = 0
    write_all(store, pending)


def _attach_to_leases(live_keys: Iterable[Entry], store: KeyValueStore, found: Converted) -> Iterator[Entry]:
    """Count the live keys, and yield the entries that attach them to their leases."""
    orphans: list[bytes] = []
    orphan_count = 0
    for live_key, key_meta in live_keys:
        found.keys += 1
        found.size_bytes += len(live_key) + len(key_meta)
        lease = key_meta[-LEASE_ID.size :]
        if lease == keys.NO_LEASE:
            continue
        if store.get(keys.LEASE_PREFIX + lease) is not None:
            yield keys.KEYS_BY_LEASE_PREFIX + lease + live_key[1:], b""
            continue
        # This key's lease no longer exists. etcd keeps such a key, but raftkv requires that every lease that a key
        # names exists, so detach the key from the lease.
        orphan_count += 1
        orphans += [live_key[1:]][: _NAMES_SHOWN - len(orphans)]
        record_key = keys.RECORD_PREFIX + key_meta[:CHANGE_ID_BYTES]
        record = store.get(record_key) or b""
        *before_lease, _, key_length, value_length = RECORD_HEAD.unpack_from(record)
        yield record_key, RECORD_HEAD.pack(*before_lease, 0, key_length, value_length) + record[RECORD_HEAD.size :]
        yield live_key, key_meta[: -LEASE_ID.size] + keys.NO_LEASE
    if orphans:
        found.notes.append(f"Keys whose lease etcd has lost never expire, as in etcd: {_some(orphans, orphan_count)}.")


def _leases(read: ReadBucket, found: Converted) -> Iterator[Entry]:
    for _, value in read(b"lease"):
        lease = EtcdLease.FromString(value)
        if not lease.id:
            raise StateDamaged("is damaged: a lease has the id 0")
        found.leases += 1
        # Every imported lease starts with its full TTL, because its holder cannot renew it during the migration.
        ttl_ms = min(max(lease.ttl, 1), TTL_S_MAX) * 1000
        yield keys.LEASE_PREFIX + LEASE_ID.pack(lease.id), keys.LEASE_RECORD.pack(ttl_ms, 0)


def _auth(read: ReadBucket, found: Converted, secret: bytes) -> Iterator[Entry]:
    role_names = {ROOT}
    for _, value in read(b"authRoles"):
        role = Role.FromString(value)
        role.DiscardUnknownFields()
        role_names.add(name := _text("role", role.name))
        # In etcd, a permission with an empty key or an unknown type grants nothing. In raftkv it could grant wide
        # access, so drop it.
        valid = [perm for perm in role.keyPermission if perm.key and perm.permType in Permission.Type.values()]
        if len(valid) < len(role.keyPermission):
            role = Role(name=role.name, keyPermission=valid)
            found.notes.append(f"The role {name!r} has permissions without effect in etcd, which are dropped.")
        found.roles += 1
        yield keys.ROLE_PREFIX + role.name, role.SerializeToString(deterministic=True)
    has_root = False
    for _, value in read(b"authUsers"):
        user = User.FromString(value)
        found.users += 1
        stored = StoredUser(name=_text("user", user.name), roles=sorted(role_names.intersection(user.roles)))
        stored.id = stored.password_revision = 1 + found.users
        if not user.options.no_password:
            stored.password_hash = user.password if _BCRYPT_HASH.fullmatch(user.password) else _HASH_OF_NOTHING
            stored.token_key = hmac.digest(secret, user.password + user.name, "sha256")
            if stored.password_hash != user.password:
                found.notes.append(f"The user {stored.name!r} has no valid password hash, and needs a new password.")
        has_root |= stored.name == ROOT and ROOT in stored.roles
        yield keys.USER_PREFIX + user.name, stored.SerializeToString(deterministic=True)
    auth = dict(read(b"auth"))
    is_enabled = auth.get(b"authEnabled") == b"\1"
    if is_enabled and not has_root:
        raise StateDamaged("is damaged: authentication is enabled, but there is no user root with the role root")
    if found.users or found.roles:
        # New users take their ids from the auth revision, so that revision must not be below any id in use.
        revision = min(max(int.from_bytes(auth.get(b"authRevision", b"")), 1 + found.users), _REVISION_MAX)
        yield keys.AUTH_REVISIONS_KEY, keys.AUTH_REVISIONS.pack(revision, revision if is_enabled else 0)


def _text(kind: str, name: bytes) -> str:
    try:
        return name.decode()
    except UnicodeDecodeError:
        raise StateDamaged(f"has the {kind} {name!r}, whose name is not UTF-8; delete it in etcd first") from None


def _write_in_batches(store: KeyValueStore, entries: Iterable[Entry]) -> None:
    batch: list[Entry] = []
    size = 0
    for entry in entries:
        batch.append(entry)
        if (size := size + 100 + len(entry[0]) + len(entry[1])) > _BATCH_BYTES:
            store.write(batch, ())
            batch = []
            size = 0
    store.write(batch, ())


@_reading()
def export_etcd(state: Iterable[Entry], add_bucket: Callable[[bytes, Iterable[Entry]], None]) -> Converted:
    """Convert a state to etcd's format: call `add_bucket` for each of etcd's buckets, with its entries in key order.

    Args:
        state: all entries of a state's store, in key order.
    Raises:
        StateDamaged: the state has no header that this code can read, or an entry is damaged.
    """
    found = Converted()
    entries = iter(state)
    # The leases, and the metadata under the prefix `m/`. These entries are small enough to keep in memory.
    small: dict[bytes, bytes] = {}
    session_count = 0
    for key, value in entries:
        # The records of changes sort after all other database entries.
        if key >= keys.RECORD_PREFIX:
            entries = chain([(key, value)], entries)
            break
        found.keys += key.startswith(keys.LIVE_KEY_PREFIX)
        session_count += key.startswith(keys.SESSION_PREFIX)
        if key.startswith((keys.LEASE_PREFIX, b"m/")):
            small[key] = value

    def under(prefix: bytes) -> list[Entry]:
        return [(key[len(prefix) :], value) for key, value in small.items() if key.startswith(prefix)]

    header = StateHeader.decode(small.get(keys.STATE_KEY, b""))
    found.revision = header.revision
    found.compact_revision = header.compact_revision
    add_bucket(b"key", _etcd_changes(entries, found))
    _note_size(found)
    # Store the compact revision as both `finishedCompactRev` and `scheduledCompactRev`. With only the latter, etcd
    # would ignore a compact revision that lies after the last change.
    compacted = _REVISION.pack(max(0, header.compact_revision), b"_", 0)
    add_bucket(b"meta", [(key, compacted) for key in _COMPACT_KEYS if header.compact_revision >= 0])
    leases = under(keys.LEASE_PREFIX)
    users = under(keys.USER_PREFIX)
    roles = under(keys.ROLE_PREFIX)
    found.leases = len(leases)
    found.users = len(users)
    found.roles = len(roles)
    add_bucket(b"lease", _etcd_leases(leases, found.notes))
    add_bucket(b"authUsers", [(name, _etcd_user(StoredUser.FromString(value))) for name, value in users])
    add_bucket(b"authRoles", [(name, _etcd_role(Role.FromString(value))) for name, value in roles])
    revisions = small.get(keys.AUTH_REVISIONS_KEY)
    revision, enabled_at = (1, 0) if revisions is None else keys.AUTH_REVISIONS.unpack(revisions)
    add_bucket(b"auth", [(b"authEnabled", b"\1" if enabled_at else b"\0"), (b"authRevision", revision.to_bytes(8))])
    for name in (b"alarm", b"cluster", b"members", b"members_removed"):
        add_bucket(name, ())
    if quotas := [prefix for prefix, _ in under(keys.QUOTA_PREFIX)]:
        found.notes.append(f"etcd has no prefix quotas, so these are dropped: {_some(quotas, len(quotas))}.")
    if session_count:
        found.notes.append(f"etcd has no exactly-once writes, so the open sessions ({session_count}) are dropped.")
    if under(keys.ALARM_PREFIX):
        found.notes.append("The cluster had active alarms, which are dropped. See `raftkv alarm list`.")
    return found


def _etcd_changes(records: Iterable[Entry], found: Converted) -> Iterator[Entry]:
    """Convert the `records` of changes to the entries of etcd's bucket `key`.

    Compacted records that raftkv has not deleted yet are included, because they do no harm in etcd either.
    """
    revision = 0
    for record_key, record in records:
        revision, position = CHANGE_ID.unpack_from(record_key, 1)
        flags, _, create_revision, version, lease, key_length, _ = RECORD_HEAD.unpack_from(record)
        value_start = RECORD_HEAD.size + key_length
        kv = KeyValue(key=record[RECORD_HEAD.size : value_start])
        is_deletion = flags & keys.TOMBSTONE
        if not is_deletion:
            kv.create_revision = create_revision
            kv.mod_revision = revision
            kv.version = version
            kv.lease = lease
            kv.value = record[value_start:]
        found.size_bytes += len(record) + 32
        yield _REVISION.pack(revision, b"_", position) + b"t" * is_deletion, kv.SerializeToString()
    if found.revision > max(1, revision):
        # No stored change has the current revision, so record that revision in an empty entry, as `etcdutl` does.
        yield _REVISION.pack(found.revision, b"_", 0), b""


def strip_records(state: Iterable[Entry]) -> Iterator[Entry]:
    """Yield the database entries of a state, with each record of a change cut down to its header.

    The keys and values that are cut off are in the etcd database that `export_etcd` writes.
    """
    for key, value in state:
        yield key, value[: RECORD_HEAD.size] if key >= keys.RECORD_PREFIX else value


def restore_records(stripped: Iterable[list[Entry]], read: ReadBucket) -> Iterator[list[Entry]]:
    """Undo `strip_records`, and yield the complete state in blocks of bounded size.

    The missing keys and values are taken from the exported etcd database, which `read` reads.

    Raises:
        StateDamaged: the database was not exported from this state.
    """
    changes = read(b"key")
    block = list[Entry]()
    size = 0
    with _reading():
        for key, value in chain.from_iterable(stripped):
            if key >= keys.RECORD_PREFIX:
                revision, position = CHANGE_ID.unpack_from(key, 1)
                change_key, change = next(changes, (b"", b""))
                kv = KeyValue.FromString(change)
                is_same_change = change_key.startswith(_REVISION.pack(revision, b"_", position))
                if not is_same_change or RECORD_HEAD.unpack(value)[-2:] != (len(kv.key), len(kv.value)):
                    raise StateDamaged(f"is damaged: change {position} of revision {revision} is missing")
                value += kv.key + kv.value
            block.append((key, value))
            if (size := size + 100 + len(key) + len(value)) > _BATCH_BYTES:
                yield block
                block = []
                size = 0
    yield block


def _etcd_leases(leases: list[Entry], notes: list[str]) -> Iterator[Entry]:
    rounded_count = 0
    for key, value in leases:
        (lease,) = LEASE_ID.unpack(key)
        (ttl_ms, _) = keys.LEASE_RECORD.unpack(value)
        rounded_count += bool(ttl_ms % 1000)
        yield key, EtcdLease(id=lease, ttl=-(-ttl_ms // 1000)).SerializeToString()
    if rounded_count:
        notes.append(f"etcd counts TTLs in seconds, so those of some leases ({rounded_count}) are rounded up.")


def _etcd_role(role: Role) -> bytes:
    for permission in role.keyPermission:
        # etcd grants nothing for a range that starts at the empty key, so start at the first possible key instead.
        permission.key = permission.key or b"\0"
    return role.SerializeToString()


def _etcd_user(user: StoredUser) -> bytes:
    options = UserAddOptions(no_password=not user.password_hash)
    return User(
        name=user.name.encode(), password=user.password_hash, roles=user.roles, options=options
    ).SerializeToString()


def _some(names: list[bytes], count: int) -> str:
    """Format the first few `names` for a message, followed by how many more of the `count` names there are."""
    shown = ", ".join(repr(name[:80].decode(errors="backslashreplace")) for name in islice(names, _NAMES_SHOWN))
    return shown + (f" and {count - _NAMES_SHOWN} more" if count > _NAMES_SHOWN else "")
