"""The replicated authentication state: users, roles, and whether authentication is enabled.

Each change increments the *auth revision*. A command in the Raft log carries the *identity* of its caller: the user id,
and the *login revision*, which is the auth revision at which the user logged in. Each replica looks up the user's
rights when it applies the command. A change of rights therefore takes effect with the next command.

An identity becomes invalid when its user is deleted or gets a new password, or when authentication is disabled and
enabled again. docs/internals/invariants.md lists the authentication guarantees (A1 to A4).
"""

from __future__ import annotations

import struct
from typing import Final

from raftkv._pb import auth_pb2 as pb
from raftkv._pb.state_pb2 import AuthChange, StoredUser
from raftkv.state.layout.keys import (
    AUTH_REVISIONS,
    AUTH_REVISIONS_KEY,
    ROLE_END,
    ROLE_PREFIX,
    USER_END,
    USER_PREFIX,
    key_interval,
    read_start_id,
)
from raftkv.state.results import RefusalCode
from raftkv.state.rights import ALL_KEYS, ALL_RIGHTS, KeyRanges, Rights
from raftkv.state.store import ReadableStore
from raftkv.state.writing.overlay import Overlay

ROOT: Final = "root"
"""The role with all rights. While authentication is on, the user "root" must have this role."""
IDENTITY: Final = struct.Struct("<QQ")  # user id, login revision
WITHOUT_LOGIN: Final = (1 << 64) - 1
"""The login revision of a caller that presents a client certificate instead of logging in. It is higher than any real
auth revision, so the login never counts as outdated. The identity stays valid until its user is deleted.
"""
NODE_IDENTITY: Final = IDENTITY.pack(0, 0)
"""The identity for writes that a node initiates itself. No user has the id 0."""


class AuthState:
    """The users and roles of one replica, loaded into memory.

    Changes are saved through an `Overlay`, which buffers writes to the database. A refused change has no effect and
    returns a `RefusalCode`.
    """

    def __init__(self, store: ReadableStore) -> None:
        encoded_revisions = store.get(AUTH_REVISIONS_KEY)
        # As in etcd, the auth revision starts at 1.
        revision, enabled_at = (1, 0) if encoded_revisions is None else AUTH_REVISIONS.unpack(encoded_revisions)
        self.revision: int = revision
        # The auth revision that turned authentication on, or 0 while authentication is off.
        self._enabled_at: int = enabled_at
        self.enabled = bool(enabled_at)
        self.start_id = read_start_id(store)
        """The random number to which auth tokens are bound, because another cluster may have the same users."""
        users = [StoredUser.FromString(value) for _, value in store.iterate(USER_PREFIX, USER_END)]
        self.users = {user.name: user for user in users}
        self.users_by_id = {user.id: user for user in users}
        roles = [pb.Role.FromString(value) for _, value in store.iterate(ROLE_PREFIX, ROLE_END)]
        self.roles = {role.name.decode(): role for role in roles}
        # A cache of each user's rights, by user id.
        self._rights: dict[int, Rights] = {}

    def rights_of(self, identity: bytes) -> Rights | None:
        """Return the current rights of an identity, or None if the identity is no longer valid."""
        if not self.enabled or identity == NODE_IDENTITY:
            return ALL_RIGHTS
        user_id, login_revision = IDENTITY.unpack(identity)
        user = self.users_by_id.get(user_id)
        # A login is outdated if it predates the user's current password or the latest enabling of authentication.
        if user is None or login_revision < user.password_revision or login_revision < self._enabled_at:
            return None
        rights = self._rights.get(user_id)
        if rights is None:
            rights = self._rights[user_id] = self._merged_rights(user)
        return rights

    def _merged_rights(self, user: StoredUser) -> Rights:
        if ROOT in user.roles:
            return Rights(user.id, read=ALL_KEYS, write=ALL_KEYS, is_root=True)
        permissions = [perm for role in user.roles for perm in self.roles[role].keyPermission]
        return Rights(
            user.id,
            read=KeyRanges(
                key_interval(perm.key, perm.range_end) for perm in permissions if perm.permType != pb.Permission.WRITE
            ),
            write=KeyRanges(
                key_interval(perm.key, perm.range_end) for perm in permissions if perm.permType != pb.Permission.READ
            ),
        )

    def apply(self, overlay: Overlay, change: AuthChange) -> RefusalCode | None:
        """Apply one change. Each field of `AuthChange` is handled by a method below: `user_add` by `_user_add`, etc."""
        field_name = change.WhichOneof("change")
        if field_name is None:
            return RefusalCode.MALFORMED
        if field_name == ("enable" if self.enabled else "disable"):
            # Authentication is already in the requested state.
            return None
        refusal: RefusalCode | None = getattr(self, f"_{field_name}")(overlay, getattr(change, field_name))
        if refusal is None:
            self.revision += 1
            self._rights.clear()
            overlay.set_internal_entry(AUTH_REVISIONS_KEY, AUTH_REVISIONS.pack(self.revision, self._enabled_at))
        return refusal

    def skip_revisions(self, overlay: Overlay, count: int) -> None:
        """Advance the auth revision by `count`, and invalidate every login.

        New users take their ids from the auth revision, so this also skips user ids.
        """
        self.revision += count
        self._enabled_at = self.revision if self.enabled else 0
        overlay.set_internal_entry(AUTH_REVISIONS_KEY, AUTH_REVISIONS.pack(self.revision, self._enabled_at))

    def _enable(self, overlay: Overlay, request: pb.AuthEnableRequest) -> RefusalCode | None:
        if ROOT not in self.users:
            return RefusalCode.ROOT_USER_MISSING
        if ROOT not in self.users[ROOT].roles:
            return RefusalCode.ROOT_ROLE_MISSING
        self.enabled = True
        self._enabled_at = self.revision + 1
        return None

    def _disable(self, overlay: Overlay, request: pb.AuthDisableRequest) -> None:
        self.enabled = False
        self._enabled_at = 0

    def _user_add(self, overlay: Overlay, request: StoredUser) -> RefusalCode | None:
        if request.name in self.users:
            return RefusalCode.USER_EXISTS
        user = StoredUser(name=request.name, id=self.revision + 1)
        self.users[user.name] = self.users_by_id[user.id] = user
        self._set_password(overlay, user, request)
        return None

    def _user_change_password(self, overlay: Overlay, request: StoredUser) -> RefusalCode | None:
        user = self.users.get(request.name)
        if user is None:
            return RefusalCode.USER_NOT_FOUND
        # A user without a password authenticates only by certificate, and must not be given a password.
        if not user.password_hash:
            return RefusalCode.INVALID_AUTH_MANAGEMENT
        self._set_password(overlay, user, request)
        return None

    def _set_password(self, overlay: Overlay, user: StoredUser, request: StoredUser) -> None:
        user.password_hash = request.password_hash
        # `token_key` signs the user's simple (non-JWT) auth tokens. A new password comes with a new key.
        user.token_key = request.token_key
        user.password_revision = self.revision + 1
        _store_user(overlay, user)

    def _user_delete(self, overlay: Overlay, request: pb.AuthUserDeleteRequest) -> RefusalCode | None:
        """Delete a user.

        Leases have no owner, so the leases that the user was renewing remain until they expire.
        """
        if self.enabled and request.name == ROOT:
            return RefusalCode.INVALID_AUTH_MANAGEMENT
        if request.name not in self.users:
            return RefusalCode.USER_NOT_FOUND
        del self.users_by_id[self.users.pop(request.name).id]
        overlay.set_internal_entry(USER_PREFIX + request.name.encode(), None)
        return None

    def _user_grant_role(self, overlay: Overlay, request: pb.AuthUserGrantRoleRequest) -> RefusalCode | None:
        user = self.users.get(request.user)
        if user is None:
            return RefusalCode.USER_NOT_FOUND
        # The root role exists implicitly, so it need not be in `roles`.
        if request.role != ROOT and request.role not in self.roles:
            return RefusalCode.ROLE_NOT_FOUND
        user.roles[:] = sorted({*user.roles, request.role})
        _store_user(overlay, user)
        return None

    def _user_revoke_role(self, overlay: Overlay, request: pb.AuthUserRevokeRoleRequest) -> RefusalCode | None:
        if self.enabled and request.name == request.role == ROOT:
            return RefusalCode.INVALID_AUTH_MANAGEMENT
        user = self.users.get(request.name)
        if user is None:
            return RefusalCode.USER_NOT_FOUND
        if request.role not in user.roles:
            return RefusalCode.ROLE_NOT_GRANTED
        user.roles.remove(request.role)
        _store_user(overlay, user)
        return None

    def _role_add(self, overlay: Overlay, request: pb.AuthRoleAddRequest) -> RefusalCode | None:
        if request.name in self.roles:
            return RefusalCode.ROLE_EXISTS
        self._store_role(overlay, request.name, [])
        return None

    def _role_delete(self, overlay: Overlay, request: pb.AuthRoleDeleteRequest) -> RefusalCode | None:
        if self.enabled and request.role == ROOT:
            return RefusalCode.INVALID_AUTH_MANAGEMENT
        if self.roles.pop(request.role, None) is None:
            return RefusalCode.ROLE_NOT_FOUND
        overlay.set_internal_entry(ROLE_PREFIX + request.role.encode(), None)
        # Sort the users: replicas compare a hash of their writes, so all must write in the same order.
        for _, user in sorted(self.users.items()):
            if request.role in user.roles:
                user.roles.remove(request.role)
                _store_user(overlay, user)
        return None

    def _role_grant_permission(
        self, overlay: Overlay, request: pb.AuthRoleGrantPermissionRequest
    ) -> RefusalCode | None:
        if request.name not in self.roles:
            return RefusalCode.ROLE_NOT_FOUND
        key = request.perm.key
        range_end = request.perm.range_end
        # As in etcd, an empty `range_end` selects only `key`, and a zero byte selects all keys from `key` on.
        is_empty_range = range_end != b"\0" and key >= range_end if range_end else not key
        if is_empty_range or request.perm.permType not in pb.Permission.Type.values():
            return RefusalCode.INVALID_AUTH_MANAGEMENT
        self._store_role(overlay, request.name, [*self._other_permissions(request.name, key, range_end), request.perm])
        return None

    def _role_revoke_permission(
        self, overlay: Overlay, request: pb.AuthRoleRevokePermissionRequest
    ) -> RefusalCode | None:
        if request.role not in self.roles:
            return RefusalCode.ROLE_NOT_FOUND
        remaining_permissions = self._other_permissions(request.role, request.key, request.range_end)
        if len(remaining_permissions) == len(self.roles[request.role].keyPermission):
            return RefusalCode.PERMISSION_NOT_GRANTED
        self._store_role(overlay, request.role, remaining_permissions)
        return None

    def _other_permissions(self, role: str, key: bytes, range_end: bytes) -> list[pb.Permission]:
        """Return the permissions of a role, except the permission for exactly this range."""
        return [perm for perm in self.roles[role].keyPermission if (perm.key, perm.range_end) != (key, range_end)]

    def _store_role(self, overlay: Overlay, name: str, permissions: list[pb.Permission]) -> None:
        role = pb.Role(name=name.encode(), keyPermission=sorted(permissions, key=lambda perm: perm.key))
        self.roles[name] = role
        overlay.set_internal_entry(ROLE_PREFIX + role.name, role.SerializeToString(deterministic=True))


def _store_user(overlay: Overlay, user: StoredUser) -> None:
    overlay.set_internal_entry(USER_PREFIX + user.name.encode(), user.SerializeToString(deterministic=True))
