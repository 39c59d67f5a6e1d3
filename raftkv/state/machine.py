"""The replicated state machine: it applies committed entries and answers reads.

The state is kept in the *store*, a local key-value database. The `keys` module defines its layout.

An entry holds *commands*, such as puts. A *group* holds those commands of an entry that came from one node.
`apply_many` buffers the changes of several entries in an `Overlay`, and then writes them to the store atomically. After
each command, `overlay.close_revision` increments the revision if the command has changed keys.

Reads go through a `Reader`. The *sweep* deletes compacted data from the store in the background. The *rolling hash* is
chained over all applied changes, and replicas compare it to detect divergence.

Two kinds of command wrap another command. AS_USER names the user whose rights apply. SESSION_CALL names a *session*,
and the call's sequence number (`seq`) in it. A session stores a client's results, so that a retried call is executed
only once.

Results and state depend only on the entries. A refused command is a normal result, not an exception. While entries are
applied, only the store can raise, and a failed write is fatal to the node.

Invariants (see also docs/invariants.md):
- The applied index and the rolling hash are written atomically with the changes, so replaying the log from the applied
  index gives the same state.
- The revision is at least 1, and never below the compact revision. Neither number ever decreases.
- LEASE_EXPIRE adds one revision per expired lease that has keys, and REVISION_JUMP adds `JUMP_SIZE`. Any other command
  adds one revision if it changes keys, and none otherwise.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Mapping, Sequence
from functools import partial

from google.protobuf.message import DecodeError

from raftkv._pb.common_pb2 import Event
from raftkv._pb.kv_pb2 import (
    CompactionRequest,
    CompactionResponse,
    DeleteRangeRequest,
    PutRequest,
    RangeRequest,
    RangeResponse,
    TxnRequest,
    TxnResponse,
)
from raftkv._pb.lease_pb2 import LeaseGrantRequest, LeaseRevokeRequest
from raftkv._pb.maintenance_pb2 import CORRUPT, LOST_WRITES, NONE, NOSPACE, AlarmRequest, LostWrites
from raftkv._pb.quota_pb2 import QuotaDeleteRequest, QuotaSetRequest
from raftkv._pb.state_pb2 import (
    AuthChange,
    LeaseCheckpoints,
    LeaseExpire,
    MemberAttributes,
    SessionExpire,
    SessionOpen,
    SessionOpened,
)
from raftkv.state import hashing, txn
from raftkv.state.auth import AuthState
from raftkv.state.commands import JUMP_SIZE, CommandKind, Group, MalformedCall, decode_as_user, decode_session_call
from raftkv.state.compaction import sweep_start, sweep_step
from raftkv.state.keys import (
    ALARM_END,
    ALARM_ID,
    ALARM_PREFIX,
    AUTH_END,
    AUTH_PREFIX,
    CHANGE_ID,
    CONF_KEY,
    LEASE_DATA_END,
    LEASE_DATA_PREFIX,
    LOST_WRITES_PREFIX,
    MEMBER_END,
    MEMBER_ID,
    MEMBER_PREFIX,
    QUOTA_END,
    QUOTA_PREFIX,
    RECORD_PREFIX,
    RESTRICTED_FORMAT,
    ROLLBACK_FORMAT,
    SESSION_DATA_END,
    SESSION_DATA_PREFIX,
    SESSION_OFFSET_KEY,
    SIZE_KEY,
    STATE_FORMAT,
    STATE_KEY,
    SWEEP_KEY,
    StateHeader,
    prefix_end,
)
from raftkv.state.lease_key_cache import LeaseKeyCache
from raftkv.state.leases import LeaseEvent, LeaseRecord, Leases
from raftkv.state.listing_cache import ListingCache
from raftkv.state.mvcc import Reader
from raftkv.state.overlay import Overlay
from raftkv.state.plain_puts import apply_plain_puts
from raftkv.state.prefix_quotas import PrefixQuotas
from raftkv.state.ranges import read_range
from raftkv.state.results import Done, HashKVResult, PutDone, Refusal, RefusalCode, Result
from raftkv.state.rights import ALL_RIGHTS, KeyRanges, Rights
from raftkv.state.sessions import SessionEvent, Sessions
from raftkv.state.size import KeySpaceSize
from raftkv.state.store import KeyValueStore, KeyValueView

_PUT = int(CommandKind.PUT)
_SESSION_CALL = int(CommandKind.SESSION_CALL)
_AS_USER = int(CommandKind.AS_USER)
_NODE_COMMANDS = frozenset(
    (
        CommandKind.COMPACT,
        CommandKind.ALARM,
        CommandKind.REVISION_JUMP,
        CommandKind.LEASE_EXPIRE,
        CommandKind.LEASE_CHECKPOINT,
        CommandKind.MEMBER_ATTR,
        CommandKind.MEMBER_GONE,
        CommandKind.QUOTA_COUNT,
    )
)
"""Nodes propose these commands without a user. If a client requests one, such as COMPACT, the node first checks that
the client is root.
"""
_parse_put = PutRequest.FromString
_PLAIN_PUT_OVERHEAD_MAX = 5
"""A *plain put* has only a key and a value. A `PutRequest` with at most this many bytes of encoding overhead is plain.

The tags and length prefixes of the key and value take at least 4 bytes. Any other field adds at least 2 more.
A plain put with a long key or value may exceed the limit. `txn.apply_put` then applies it, with the same result.
"""

REPLICA_DIFFERS = 3
"""An `AlarmRequest` action that only nodes propose. It activates CORRUPT for a single replica that has diverged.

The alarm appears in the alarm list as usual, but only the diverged replica stops. In contrast, a CORRUPT alarm that an
operator activates stops all replicas.
"""
_ALARM_ORDINARY, _ALARM_DIVERGED = b"", b"\1"  # stored values of an ordinary and of a REPLICA_DIFFERS alarm


class StateMachine:
    """The state of one replica. It is changed by entries of the log, and by the sweep, which removes compacted data."""

    def __init__(self, store: KeyValueStore) -> None:
        """Load the state in `store`. An empty store gives the state before the first entry.

        Raises:
            StateDamaged: the state's header is not in a format that this code can read.
        """
        self.store = store
        self.applied_index = 0
        self.applied_term = 0
        self.revision = 1  # an empty store has revision 1, as in etcd
        self.compact_revision = -1  # never compacted, as in etcd
        self.jump_revision = 0
        """The revision after the last REVISION_JUMP that this object has applied, or 0."""
        self.rolling_hash = 0
        self.conf: bytes = store.get(CONF_KEY) or b""
        """The membership as of the applied index, as bytes given to `apply_many`; empty until an entry changes it."""
        self.alarms: frozenset[tuple[int, int]] = frozenset(
            ALARM_ID.unpack_from(key, len(ALARM_PREFIX)) for key, _ in store.iterate(ALARM_PREFIX, ALARM_END)
        )
        """The active alarms: (member id, alarm type)."""
        self.diverged_members: frozenset[int] = frozenset(
            ALARM_ID.unpack_from(key, len(ALARM_PREFIX))[0]
            for key, value in store.iterate(ALARM_PREFIX, ALARM_END)
            if value == _ALARM_DIVERGED
        )
        """The members whose replicas have diverged. Their CORRUPT alarms do not stop other members."""
        self.is_diverged = False
        """Whether this replica has diverged. The node sets this flag and stops serving requests."""
        self._members: dict[int, bytes] = {}  # member id -> serialized `MemberAttributes` (name and URLs)
        self._listings = ListingCache()  # the live keys under recently listed prefixes
        self._lease_keys = LeaseKeyCache()  # the keys attached to recently granted leases
        self._leases = Leases(store, self._lease_keys)
        self._sessions = Sessions(store)
        self.auth = AuthState(store)
        self.quotas = PrefixQuotas(store)
        self.write_observers: list[Callable[[Mapping[bytes, bytes | None], Sequence[bytes]], None]] = []
        """Called after each `apply_many` with the store keys and values that it wrote, where None marks a deletion.
        The second argument lists those store keys that describe leases or their attached keys."""
        self._format = STATE_FORMAT  # the store's format; RESTRICTED_FORMAT after the first user, role or quota
        self._entry_index = self._entry_term = 0  # index and term of the entry that is being applied
        # The next change to sweep, as a packed (revision, position in the revision). None if the sweep is done.
        self._sweep_position: bytes | None = store.get(SWEEP_KEY)
        encoded_header = store.get(STATE_KEY)
        if encoded_header is not None:
            (
                self.applied_index,
                self.applied_term,
                self.revision,
                self.compact_revision,
                self.rolling_hash,
                self._format,
            ) = StateHeader.decode(encoded_header)
        for key, value in store.iterate(MEMBER_PREFIX, MEMBER_END):
            self._members[MEMBER_ID.unpack_from(key, len(MEMBER_PREFIX))[0]] = value
        self.size = KeySpaceSize(store, self.applied_index)
        """The size of the key space in this replica's store."""
        self.hashes = hashing.RecentHashes(self.applied_index, self.rolling_hash)
        """The rolling hashes at the latest indexes. Nodes compare them to find a replica that has diverged."""

    # Writing

    def apply(self, entry_index: int, entry_term: int, groups: Sequence[Group]) -> list[list[Result]]:
        """Apply one committed entry: see `apply_many`."""
        return self.apply_many(((entry_index, entry_term, groups),))[0]

    def apply_many(
        self, entries: Sequence[tuple[int, int, Sequence[Group]]], conf: bytes | None = None
    ) -> list[list[list[Result]]]:
        """Apply committed entries in log order, in one write. Each entry is an (index, term, groups) tuple.

        An entry without commands, such as a new leader's first entry, has no groups. Pass such entries too, so that the
        applied index advances.

        Args:
            conf: the membership after these entries, if they change it. A change of membership takes effect when its
                entry is applied, so the new membership is written together with the applied index.
        Returns:
            For each entry, for each group, the results of its commands in their order.
        """
        overlay = Overlay(self.store, self.revision, self._listings, self._lease_keys)
        hash_input = overlay.hash_input  # what the commands of one entry add to the rolling hash
        results: list[list[list[Result]]] = []
        for index, term, groups in entries:
            assert index > self.applied_index, f"entry {index} is already applied"
            self._entry_index, self._entry_term = index, term
            results.append([self._apply_group(overlay, group) for group in groups])
            if self.quotas.prefixes:  # the key prefixes that have a quota
                # The existing keys under a new quota are counted in steps, one step per entry.
                self.quotas.count_step(overlay, overlay.reader(self.compact_revision))
            self.revision = overlay.revision
            self.rolling_hash = hashing.next_rolling_hash(self.rolling_hash, index, term, hash_input)
            self.hashes.add((index, self.rolling_hash))
            hash_input.clear()
            self.applied_index = index
            self.applied_term = term
        self._sessions.flush(overlay)
        pending = overlay.pending  # the buffered writes: store key -> value, or None for a deletion
        pending[STATE_KEY] = self._encode_header()
        self.size.bytes += overlay.added_bytes
        pending[SIZE_KEY] = self.size.encode(self.applied_index)
        if conf is not None:
            self.conf = conf
            pending[CONF_KEY] = conf
        puts = [(key, value) for key, value in pending.items() if value is not None]
        deletes = [] if len(puts) == len(pending) else [key for key, value in pending.items() if value is None]
        self.store.write(puts, deletes)
        for observer in self.write_observers:
            observer(pending, overlay.lease_store_keys)
        return results

    def _apply_group(self, overlay: Overlay, group: Group) -> list[Result]:
        results: list[Result] = []
        commands = iter(group.commands)
        while True:
            if self.alarms and any(alarm_type != LOST_WRITES for _, alarm_type in self.alarms):
                command = next(commands, None)
            else:  # Fast path for plain puts. It returns the first command that it cannot handle.
                command = apply_plain_puts(commands, overlay, self._sessions, results, self.auth, self.quotas)
            if command is None:
                return results
            _, kind, payload = command  # the first field matters only to the node that proposed the command
            revision_before = overlay.revision
            try:
                result = self._apply_with_rights(overlay, kind, payload)
            except (DecodeError, MalformedCall):
                result = Refusal(RefusalCode.MALFORMED, overlay.revision, self.compact_revision)
            overlay.close_revision()
            if self.quotas.prefixes and kind != CommandKind.REVISION_JUMP:  # it would visit each skipped revision
                self.quotas.update_usage(overlay, overlay.reader(self.compact_revision), revision_before)
            if isinstance(result, Refusal):
                # A refused command has added nothing to the hash, but replicas must agree on the refusal, too.
                overlay.hash_input.append(b"refused" + bytes((result.code,)))
            results.append(result)

    def _apply_with_rights(self, overlay: Overlay, kind: int, payload: bytes) -> Result:
        """Apply a command with the rights of its user.

        A missing or invalid login is refused before the session sees the call. The session therefore does not store
        this refusal as the call's result, and the client can log in and retry the same call.
        """
        rights: Rights | None = ALL_RIGHTS
        if kind == _AS_USER:
            identity, kind, payload = decode_as_user(payload)
            rights = self.auth.rights_of(identity)
        elif self.auth.enabled and _needs_user(kind, payload):
            return self._to_result(overlay, RefusalCode.USER_NAME_EMPTY)
        if rights is None:
            return self._to_result(overlay, RefusalCode.INVALID_AUTH_TOKEN)
        if kind == _SESSION_CALL:
            return self._apply_session_call(overlay, payload, rights)
        return self._apply_command(overlay, kind, payload, rights)

    def _is_allowed(self, overlay: Overlay, kind: int, payload: bytes, rights: Rights) -> bool:
        """Return whether the `rights` of a non-root user permit this command."""
        lease_is_within = partial(self._leases.is_within, overlay)
        if kind == _PUT:
            return rights.allow_put(_parse_put(payload), lease_is_within)
        if kind == CommandKind.TXN:
            return rights.allow_txn(TxnRequest.FromString(payload), lease_is_within)
        if kind == CommandKind.DELETE_RANGE:
            return rights.allow_delete(DeleteRangeRequest.FromString(payload))
        if kind == CommandKind.LEASE_REVOKE:
            # Revoking deletes the lease's keys, so all of them must be within the ranges that the user may write.
            return lease_is_within(LeaseRevokeRequest.FromString(payload).ID, rights.write)
        return kind in (CommandKind.LEASE_GRANT, CommandKind.SESSION_OPEN, CommandKind.SESSION_EXPIRE)

    def _apply_command(self, overlay: Overlay, kind: int, payload: bytes, rights: Rights) -> Result:
        """Apply a command, or the command in a SESSION_CALL. The caller must then call `overlay.close_revision`.

        Raises:
            DecodeError: the payload does not match the kind. Nothing has changed.
        """
        if not rights.is_root and not self._is_allowed(overlay, kind, payload, rights):
            return self._to_result(overlay, RefusalCode.PERMISSION_DENIED)
        if self.alarms and (code := self._alarm_refusal(kind, payload)):
            return Refusal(code, overlay.revision, self.compact_revision)
        if kind == _PUT:
            return self._put(overlay, payload)
        return self._apply_other(overlay, kind, payload, rights.user_id)

    def _put(self, overlay: Overlay, payload: bytes) -> Result:
        request = _parse_put(payload)
        key, value = request.key, request.value
        # An empty value is not encoded at all, so the overhead identifies a plain put only if there is a value.
        if value and len(payload) - len(key) - len(value) <= _PLAIN_PUT_OVERHEAD_MAX and not self.quotas.prefixes:
            overlay.put(key, value, lease=0)
            return PutDone(overlay.revision + 1)  # the revision that `close_revision` is about to complete
        return txn.apply_put(overlay, request, self.compact_revision, self._lease_exists, self.quotas)

    def _apply_other(self, overlay: Overlay, kind: int, payload: bytes, user_id: int) -> Result:
        if kind == CommandKind.TXN:
            request = TxnRequest.FromString(payload)
            return txn.apply_txn(overlay, request, self.compact_revision, self._lease_exists, self.quotas)
        if kind == CommandKind.DELETE_RANGE:
            return txn.apply_delete(overlay, DeleteRangeRequest.FromString(payload), self.compact_revision)
        if kind == CommandKind.COMPACT:
            return self._compact(overlay, CompactionRequest.FromString(payload))
        if kind == CommandKind.REVISION_JUMP:
            return self._to_result(overlay, RefusalCode.MALFORMED if payload else self._jump(overlay))
        if kind == CommandKind.MEMBER_ATTR:
            return self._set_member(overlay, payload)
        if kind == CommandKind.MEMBER_GONE:
            return self._remove_member(overlay, payload)
        if kind == CommandKind.ALARM:
            return self._set_alarm(overlay, AlarmRequest.FromString(payload))
        if CommandKind.LEASE_GRANT <= kind <= CommandKind.LEASE_CHECKPOINT:
            return self._apply_lease(overlay, kind, payload)
        if kind == CommandKind.SESSION_OPEN:
            open_result = self._sessions.open(overlay, SessionOpen.FromString(payload), self._entry_index)
            if isinstance(open_result, SessionOpened):
                self._sessions.claim_for_user(overlay, open_result.session, user_id)
            return self._to_result(overlay, open_result)
        if kind == CommandKind.SESSION_EXPIRE:
            refusal_code = self._sessions.expire(overlay, SessionExpire.FromString(payload), self._entry_term, user_id)
            return self._to_result(overlay, refusal_code)
        return self._to_result(overlay, self._apply_auth_or_quota(overlay, kind, payload))

    def _apply_auth_or_quota(self, overlay: Overlay, kind: int, payload: bytes) -> Result | RefusalCode | None:
        """Apply a command that manages users, roles or quotas."""
        result: Result | RefusalCode | None = None
        if kind == CommandKind.AUTH_CHANGE:
            result = self.auth.apply(overlay, AuthChange.FromString(payload))
        elif kind == CommandKind.QUOTA_SET:
            result = self.quotas.set(overlay, QuotaSetRequest.FromString(payload))
        elif kind == CommandKind.QUOTA_DELETE:
            result = self.quotas.delete(overlay, QuotaDeleteRequest.FromString(payload).prefix)
        elif kind != CommandKind.QUOTA_COUNT:  # QUOTA_COUNT is a no-op whose entry triggers `quotas.count_step`
            return RefusalCode.UNKNOWN_COMMAND
        elif payload:
            return RefusalCode.MALFORMED
        if self.auth.users or self.auth.roles or self.quotas.prefixes:
            # This locks out older versions, which would ignore permissions and quotas.
            self._format = max(self._format, RESTRICTED_FORMAT)
        return result

    def _apply_lease(self, overlay: Overlay, kind: int, payload: bytes) -> Result:
        leases = self._leases
        result: Result | RefusalCode | None
        if kind == CommandKind.LEASE_GRANT:
            result = leases.grant(overlay, LeaseGrantRequest.FromString(payload))
        elif kind == CommandKind.LEASE_REVOKE:
            result = leases.revoke(overlay, LeaseRevokeRequest.FromString(payload))
        elif kind == CommandKind.LEASE_EXPIRE:
            result = leases.expire(overlay, LeaseExpire.FromString(payload), self._entry_term)
        else:
            result = leases.checkpoint(overlay, LeaseCheckpoints.FromString(payload), self._entry_term)
        return self._to_result(overlay, result)

    def _apply_session_call(self, overlay: Overlay, call: bytes, rights: Rights) -> Result:
        # The client has received the answers to all calls with a `seq` below `first_incomplete`.
        session, seq, first_incomplete, kind, payload = decode_session_call(call)
        if not self._sessions.claim_for_user(overlay, session, rights.user_id):  # another user owns the session
            return self._to_result(overlay, RefusalCode.SESSION_EXPIRED)
        early_answer = self._sessions.check_call(overlay, session, seq, first_incomplete, kind)
        if early_answer is not None:  # the stored result of a retried call, or a refusal
            return self._to_result(overlay, early_answer)
        try:
            result = self._apply_command(overlay, kind, payload, rights)
        except DecodeError:
            result = Refusal(RefusalCode.MALFORMED, overlay.revision, self.compact_revision)
        self._sessions.store_answer(overlay, session, seq, result, self.compact_revision)
        return result

    def _to_result(self, overlay: Overlay, result: Result | RefusalCode | None) -> Result:
        """Turn None (a success without a response) into `Done`, and a refusal code into a `Refusal`."""
        if result is None:
            return Done(overlay.revision)
        if isinstance(result, RefusalCode):
            return Refusal(result, overlay.revision, self.compact_revision)
        return result

    def _compact(self, overlay: Overlay, request: CompactionRequest) -> CompactionResponse | Refusal:
        revision = request.revision
        if revision <= self.compact_revision:
            return Refusal(RefusalCode.COMPACTED, overlay.revision, self.compact_revision)
        if revision > overlay.revision:
            return Refusal(RefusalCode.FUTURE_REVISION, overlay.revision, self.compact_revision)
        self._sweep_position = sweep_start(self._sweep_position, self.compact_revision)
        self.compact_revision = revision
        overlay.pending[SWEEP_KEY] = self._sweep_position
        overlay.hash_input.append(b"compact" + revision.to_bytes(8, "big"))
        response = CompactionResponse()
        response.header.revision = overlay.revision
        return response

    def _jump(self, overlay: Overlay) -> Done:
        """Do to the running state what a restore does to a backup; `raftkv.state.restoring` has the reasons."""
        overlay.revision += JUMP_SIZE
        self.jump_revision = overlay.revision
        self._compact(overlay, CompactionRequest(revision=overlay.revision))
        self._leases.restart_all(overlay)
        self._sessions.skip_ids(overlay, JUMP_SIZE)
        self.auth.skip_revisions(overlay, JUMP_SIZE)
        self._format = ROLLBACK_FORMAT
        return Done(overlay.revision)

    def _set_member(self, overlay: Overlay, payload: bytes) -> Done | Refusal:
        member_id = MemberAttributes.FromString(payload).id
        if not member_id:
            return Refusal(RefusalCode.MALFORMED, overlay.revision, self.compact_revision)
        # Store the payload as received, because re-encoding could give different bytes in different protobuf versions.
        self._members[member_id] = payload
        overlay.pending[MEMBER_PREFIX + MEMBER_ID.pack(member_id)] = payload
        overlay.hash_input.append(b"member" + len(payload).to_bytes(4, "big") + payload)
        return Done(overlay.revision)

    def _remove_member(self, overlay: Overlay, payload: bytes) -> Done:
        member_id = MemberAttributes.FromString(payload).id
        self._members.pop(member_id, None)
        overlay.pending[MEMBER_PREFIX + MEMBER_ID.pack(member_id)] = None
        overlay.hash_input.append(b"member gone" + MEMBER_ID.pack(member_id))
        return Done(overlay.revision)

    def _set_alarm(self, overlay: Overlay, request: AlarmRequest) -> Done | Refusal:
        """Activate an alarm, or deactivate all matching alarms.

        When deactivating, member 0 and type NONE are wildcards; see `alarm_matches`.
        """
        member, alarm_type = request.memberID, request.alarm
        diverged = self.diverged_members
        if request.action == AlarmRequest.ACTIVATE and alarm_type in (NOSPACE, CORRUPT):
            alarms = self.alarms | {(member, int(alarm_type))}
            if alarm_type == CORRUPT:
                diverged -= {member}  # an operator's alarm takes precedence
        elif request.action == REPLICA_DIFFERS and member and alarm_type == CORRUPT:
            if (member, CORRUPT) in self.alarms:
                return Done(overlay.revision)
            alarms = self.alarms | {(member, int(CORRUPT))}
            diverged |= {member}
        elif request.action == AlarmRequest.ACTIVATE and alarm_type == LOST_WRITES and request.lost_writes.directory:
            key = _lost_writes_prefix(member) + request.lost_writes.directory.rpartition("/")[2].encode()
            if overlay.get(key) is not None:  # a repeated report must not bring back an alarm that was cleared
                return Done(overlay.revision)
            overlay.set_internal_entry(key, request.lost_writes.SerializeToString(deterministic=True))
            self._format = ROLLBACK_FORMAT
            alarms = self.alarms | {(member, int(LOST_WRITES))}
        elif request.action == AlarmRequest.DEACTIVATE:
            alarms = frozenset(alarm for alarm in self.alarms if not alarm_matches(request, *alarm))
            for cleared_member, cleared_type in sorted(self.alarms - alarms):
                if cleared_type == LOST_WRITES:
                    prefix = _lost_writes_prefix(cleared_member)
                    for key, _ in list(overlay.iterate(prefix, prefix_end(prefix))):
                        overlay.set_internal_entry(key, b"")
            diverged = frozenset(member_id for member_id in diverged if (member_id, CORRUPT) in alarms)
        else:
            return Refusal(RefusalCode.MALFORMED, overlay.revision, self.compact_revision)
        for alarm in sorted(alarms ^ self.alarms):
            overlay.pending[ALARM_PREFIX + ALARM_ID.pack(*alarm)] = b"" if alarm in alarms else None
            overlay.hash_input.append(b"alarm" + ALARM_ID.pack(*alarm) + bytes((alarm in alarms,)))
        for member_id in sorted(diverged ^ self.diverged_members):
            if (member_id, CORRUPT) in alarms:
                value = _ALARM_DIVERGED if member_id in diverged else _ALARM_ORDINARY
                overlay.pending[ALARM_PREFIX + ALARM_ID.pack(member_id, CORRUPT)] = value
                overlay.hash_input.append(b"differs" + MEMBER_ID.pack(member_id) + value)
        self.alarms, self.diverged_members = alarms, diverged
        return Done(overlay.revision)

    @property
    def corrupt(self) -> bool:
        """Whether a cluster-wide CORRUPT alarm is active, which stops every node."""
        return any(alarm_type == CORRUPT and member not in self.diverged_members for member, alarm_type in self.alarms)

    def _alarm_refusal(self, kind: int, payload: bytes) -> RefusalCode | None:
        """Return the code with which an active alarm refuses this command, or None if the command may run.

        The node that received the request checked the alarms too, but an alarm may have been activated since then.
        The retry of an executed SESSION_CALL does not reach this check: it gets the stored result despite any alarm.
        """
        if kind in (CommandKind.ALARM, CommandKind.REVISION_JUMP, CommandKind.MEMBER_ATTR, CommandKind.MEMBER_GONE):
            return None
        if self.corrupt:
            return RefusalCode.CORRUPT
        if all(alarm_type != NOSPACE for _, alarm_type in self.alarms):
            return None
        if kind in (_PUT, CommandKind.LEASE_GRANT) or (
            kind == CommandKind.TXN and txn.needs_space(TxnRequest.FromString(payload))
        ):
            return RefusalCode.NO_SPACE
        return None

    def _lease_exists(self, lease: int) -> bool:
        return lease in self._leases.records

    def _encode_header(self) -> bytes:
        return StateHeader(
            self.applied_index, self.applied_term, self.revision, self.compact_revision, self.rolling_hash, self._format
        ).encode()

    # Reading

    @property
    def members(self) -> dict[int, MemberAttributes]:
        """The latest attributes of each member, by id, in the order of ids."""
        return {member_id: MemberAttributes.FromString(self._members[member_id]) for member_id in sorted(self._members)}

    @property
    def has_had_restrictions(self) -> bool:
        """Whether every member must support users, roles and quotas: one has existed, or `has_had_rollback`."""
        return self._format >= RESTRICTED_FORMAT

    @property
    def has_had_rollback(self) -> bool:
        """Whether the revision has ever jumped, or lost writes were reported. If so, every member must support both."""
        return self._format >= ROLLBACK_FORMAT

    def lost_writes(self, member: int) -> list[LostWrites]:
        """Return the losses that the LOST_WRITES alarm of `member` stands for, the oldest first."""
        prefix = _lost_writes_prefix(member)
        return [LostWrites.FromString(value) for _, value in self.store.iterate(prefix, prefix_end(prefix)) if value]

    def reader(self, view: KeyValueView | None = None) -> Reader:
        """Return a reader of the current key space.

        Args:
            view: `store.view()`, taken after the last apply. With a view, the reader may be used in any thread while
                entries are applied. Without a view, the reader is valid only until the next apply or sweep.
        """
        is_sweep_done = self._sweep_position is None
        if view is not None:
            return Reader(view, self.revision, self.compact_revision, swept=is_sweep_done, count=view.count)
        return Reader(self.store, self.revision, self.compact_revision, swept=is_sweep_done, listings=self._listings)

    def range(self, request: RangeRequest, range_keys_max: int | None = None) -> RangeResponse:
        """Serve a range read. Raise RangeTooLong if the range has more than `range_keys_max` keys."""
        return read_range(self.reader(), request, range_keys_max=range_keys_max)

    def read_txn(self, request: TxnRequest) -> TxnResponse:
        """Run a read-only transaction: see `txn.read_txn`."""
        return txn.read_txn(self.reader(), request)

    def changes(self, from_revision: int, limit: int, *, prev_kv: bool = False) -> Iterator[tuple[int, list[Event]]]:
        """Yield the changes from a revision on: see `Reader.changes`."""
        return self.reader().changes(from_revision, limit, prev_kv=prev_kv)

    # Leases and sessions

    @property
    def leases(self) -> Mapping[int, LeaseRecord]:
        """All leases by id, as of the applied index. A live view: it changes with the next apply."""
        return self._leases.records

    def lease_keys(self, lease: int) -> list[bytes]:
        """Return the sorted keys attached to a lease, or an empty list if there is no such lease."""
        return self._leases.keys_of(self.store, lease)

    def lease_is_within(self, lease: int, ranges: KeyRanges) -> bool:
        """Return whether all keys attached to a lease are in `ranges`."""
        return self._leases.is_within(self.store, lease, ranges)

    def take_lease_events(self) -> list[LeaseEvent]:
        """Return and clear the lease events since the last call, in order.

        No events are collected before the first call, so they cannot accumulate without a consumer. To track leases,
        call this method once, read `leases`, and then call this method again after each apply.
        """
        return self._leases.take_events()

    @property
    def sessions(self) -> Mapping[int, int]:
        """The time to live in milliseconds of all sessions, by id. A live view: it changes with the next apply."""
        return self._sessions.ttls

    def take_session_events(self) -> list[SessionEvent]:
        """Return and clear the session events since the last call, in order. Use this like `take_lease_events`."""
        return self._sessions.take_events()

    # Physical compaction

    @property
    def sweeping(self) -> bool:
        """Whether any compacted data is left to remove. A `physical` compaction request waits until this is False."""
        return self._sweep_position is not None

    def sweep(self, budget: int) -> bool:
        """Examine up to `budget` stored changes, and remove their compacted data in one small write.

        Returns:
            Whether there is more to remove.
        """
        if self._sweep_position is not None:
            step = sweep_step(self.store, self._sweep_position, self.compact_revision, budget)
            self.size.bytes -= step.bytes  # the bytes that this step frees
            puts, deletes = [(SIZE_KEY, self.size.encode(self.applied_index))], step.deletes
            if step.next_change is None:
                deletes.append(SWEEP_KEY)
            else:
                puts.append((SWEEP_KEY, step.next_change))
            self.store.write(puts, deletes)
            self._sweep_position = step.next_change
        return self._sweep_position is not None

    def store_split_keys(self) -> list[bytes]:
        """Return keys that split the store into parts of about 64 MiB, for processing the whole store incrementally."""
        # If the saved size was unusable, `bytes` is only the change since the node started, and may be negative.
        parts = 1 + (max(0, self.size.bytes) >> 26)
        revisions_per_part = -(-self.revision // parts)  # rounded up
        # Nearly all data is in the records of changes, whose store keys are ordered by revision.
        split_revisions = range(revisions_per_part, self.revision, revisions_per_part)
        return [RECORD_PREFIX + CHANGE_ID.pack(revision, 0) for revision in split_revisions]

    # Comparing replicas

    def hash(self) -> int:
        """Return the lower 32 bits of the rolling hash. Replicas with the same applied index return the same value."""
        return self.rolling_hash & 0xFFFFFFFF

    def hash_kv(self, revision: int) -> HashKVResult:
        """Hash the key space at a revision in a single step. For large stores, use `hashing.hash_kv_steps`."""
        return hashing.hash_kv(self.reader(), revision)

    def dump(self) -> Iterator[bytes]:
        """Yield the whole replicated state as canonical bytes, which are identical for equal states."""
        members = [(member_id, self._members[member_id]) for member_id in sorted(self._members)]
        yield b"conf " + self.conf
        yield from (b"alarm " + ALARM_ID.pack(*alarm) for alarm in sorted(self.alarms))
        yield from (b"differs " + MEMBER_ID.pack(member) for member in sorted(self.diverged_members))
        yield from (
            b"lost " + key + value
            for key, value in self.store.iterate(LOST_WRITES_PREFIX, prefix_end(LOST_WRITES_PREFIX))
        )
        yield from (b"lease " + key + value for key, value in self.store.iterate(LEASE_DATA_PREFIX, LEASE_DATA_END))
        yield from (
            b"session " + key + value for key, value in self.store.iterate(SESSION_DATA_PREFIX, SESSION_DATA_END)
        )
        if session_offset := self.store.get(SESSION_OFFSET_KEY):
            yield b"session offset " + session_offset
        yield from (b"auth " + key + value for key, value in self.store.iterate(AUTH_PREFIX, AUTH_END))
        yield from (b"quota " + key + value for key, value in self.store.iterate(QUOTA_PREFIX, QUOTA_END))
        yield from hashing.dump(self.reader(), self._encode_header(), members)


def alarm_matches(request: AlarmRequest, member: int, alarm_type: int) -> bool:
    """Return whether a GET or DEACTIVATE means this alarm.

    Type NONE stands for LOST_WRITES only with `all_types`. Tools that do not know this alarm would otherwise report the
    cluster as unhealthy, or clear the alarm unseen together with NOSPACE.
    """
    is_any_type = request.alarm == NONE and (request.all_types or alarm_type != LOST_WRITES)
    return request.memberID in (0, member) and (is_any_type or request.alarm == alarm_type)


def _lost_writes_prefix(member: int) -> bytes:
    return LOST_WRITES_PREFIX + MEMBER_ID.pack(member)


def _needs_user(kind: int, payload: bytes) -> bool:
    """Return whether this command can only come from a client, and must therefore carry a user."""
    if kind == CommandKind.SESSION_EXPIRE:
        # `proposer_term` is set if the leader expires the session, and is 0 if a client closes its own session.
        return not SessionExpire.FromString(payload).proposer_term
    return kind not in _NODE_COMMANDS
