"""The Auth service, which manages users and roles and serves logins. It is compatible with etcd v3's Auth.

Changes go through the Raft log and are applied by `raftkv.state.records.auth`. Queries and logins are linearizable
reads, except for a login with `allow_stale` at a node without a leader.

`node.machine` is the node's state machine. *Restriction* is the collective term for users, roles and quotas. The *auth
revision* counts changes to users and roles. Each handler receives its serialized request as `raw`. A handler
parses even a request without fields, in order to reject malformed bytes.
"""

from __future__ import annotations

from typing import Any

from raftkv._pb import auth_pb2 as pb
from raftkv._pb.state_pb2 import AuthChange, StoredUser
from raftkv.server.auth.access import Access, Caller, RequiredLogin, refusal_error, try_to_catch_up
from raftkv.server.auth.passwords import Passwords
from raftkv.server.errors import (
    AuthFailed,
    AuthNotEnabled,
    InvalidField,
    NoLeader,
    PermissionNotGiven,
    RequestError,
    RoleNameEmpty,
    TooManyRequests,
)
from raftkv.server.health.verdict import Needs
from raftkv.server.load.limits import request_limits
from raftkv.server.node_api import NodeApi, encode_response
from raftkv.server.services.methods import Context, Service, ServiceMethod, deadline_of
from raftkv.state.commands import CommandKind
from raftkv.state.records.auth import ROOT, AuthState
from raftkv.state.results import RefusalCode
from raftkv.state.validate import check_size

NAME_BYTES_MAX = 1024
"""The longest name of a user or a role. A JWT contains the user's name, and must fit into a header."""

_CHANGES: tuple[tuple[str, Any, str], ...] = (
    ("AuthEnable", pb.AuthEnableRequest, "enable"),
    ("AuthDisable", pb.AuthDisableRequest, "disable"),
    ("UserAdd", pb.AuthUserAddRequest, "user_add"),
    ("UserDelete", pb.AuthUserDeleteRequest, "user_delete"),
    ("UserChangePassword", pb.AuthUserChangePasswordRequest, "user_change_password"),
    ("UserGrantRole", pb.AuthUserGrantRoleRequest, "user_grant_role"),
    ("UserRevokeRole", pb.AuthUserRevokeRoleRequest, "user_revoke_role"),
    ("RoleAdd", pb.AuthRoleAddRequest, "role_add"),
    ("RoleDelete", pb.AuthRoleDeleteRequest, "role_delete"),
    ("RoleGrantPermission", pb.AuthRoleGrantPermissionRequest, "role_grant_permission"),
    ("RoleRevokePermission", pb.AuthRoleRevokePermissionRequest, "role_revoke_permission"),
)
"""For each method that changes users or roles: its name, its request type, and its field in `AuthChange`."""


class AuthService:
    """Serves raftkv.v1.Auth, which has the same methods as etcdserverpb.Auth."""

    def __init__(self, node: NodeApi, access: Access, passwords: Passwords) -> None:
        self._node = node
        # `Access` identifies the caller of each request, and issues tokens.
        self._access = access
        self._passwords = passwords
        self._limits = request_limits(node.config)

    def service(self) -> Service:
        """Return the service for registration with the gRPC server."""
        # `login` says who may call the method while authentication is enabled. By default, only root may.
        # `inflight_limited=False` exempts the method from the node's limits on requests in flight.
        return Service(
            ("raftkv.v1.Auth", "etcdserverpb.Auth"),
            (
                ServiceMethod(
                    "Authenticate",
                    self.authenticate,
                    inflight_limited=False,
                    login=RequiredLogin.NONE,
                    needs=Needs.MEMBERSHIP,
                ),
                ServiceMethod(
                    "AuthStatus",
                    self.status,
                    inflight_limited=False,
                    login=RequiredLogin.NONE,
                    strict_login=RequiredLogin.ROOT,
                ),
                ServiceMethod("UserGet", self.user_get, inflight_limited=False, login=RequiredLogin.ANY_USER),
                ServiceMethod("RoleGet", self.role_get, inflight_limited=False, login=RequiredLogin.ANY_USER),
                ServiceMethod("UserList", self.user_list, inflight_limited=False),
                ServiceMethod("RoleList", self.role_list, inflight_limited=False),
                *(self._change_method(*change) for change in _CHANGES),
            ),
        )

    async def authenticate(self, raw: bytes, context: Context) -> bytes:
        """Exchange a name and a password for a token.

        A node that is out of service still logs in root, who must be able to examine and defragment that node. It logs
        in other users with the root role only if it still receives log entries, and so would learn that the role was
        revoked. It logs in no other users.
        """
        request = pb.AuthenticateRequest.FromString(raw)
        verdict = self._node.verdict
        if request.name != ROOT:
            has_root_role = ROOT in _copy_user(self._node.machine.auth, request.name).roles
            verdict.check(Needs.LOG if has_root_role else Needs.DATA)
        try:
            return await self._log_in(request, context)
        except RequestError as error:
            if isinstance(error, TooManyRequests):
                self._report_failure(request, context, "TOO_MANY_REQUESTS")
            # Only a node with healthy and current data may reject a login. A node that is out of service raises
            # `OutOfService` in place of `error`.
            verdict.check()
            raise

    async def _log_in(self, request: pb.AuthenticateRequest, context: Context) -> bytes:
        """Check the password against the auth state, and return the response with a new token.

        The SDK sets `allow_stale`, so that its stale reads keep working during an outage. It can then log in to a node
        that has had no leader for `LEADERLESS_AFTER_S`. If that node has missed a password change, it accepts the old
        password, but the nodes that know the new password reject the resulting token. etcd's clients do not set the
        field, so they need a quorum to log in, unless the cluster has never had a user, role or quota.
        """
        if self._node.machine.auth.enabled:
            password_hash = _copy_user(self._node.machine.auth, request.name).password_hash
            # Reject or delay password guessing before the costly linearizable read below. A `LoginAttempt` identifies
            # the user by the stored password hash.
            await self._passwords.throttle(
                self._passwords.attempt(context.peer_address, request.name, password_hash), request.password
            )
        is_current = True
        if self._node.verdict.offers < Needs.LOG:
            self._node.verdict.check(Needs.MEMBERSHIP)
            # This node receives no log entries, so its copy of the password may be stale. If the password has changed,
            # the other nodes reject the token that this node issues.
            is_current = False
        elif request.allow_stale and self._node.machine.auth.enabled:
            is_current = await try_to_catch_up(self._node, deadline_of(context))
        else:
            await self._read_auth_state(context)
        auth = self._node.machine.auth
        if not auth.enabled:
            raise AuthNotEnabled
        # Read the auth revision before checking the password. If the password changes during the check, the token will
        # carry a revision from before that change, and will therefore be invalid.
        user = _copy_user(auth, request.name)
        revision = auth.revision
        start_id = auth.start_id
        attempt = self._passwords.attempt(context.peer_address, request.name, user.password_hash)
        if not await self._passwords.check(attempt, request.password):
            self._report_failure(request, context, "AUTH_FAILED")
            # If this node's state may be stale, the password may be correct but newer than that state. The client then
            # gets `NoLeader`, and not `AuthFailed`.
            raise AuthFailed if is_current else NoLeader
        token = self._access.tokens.issue(user, revision, start_id)
        return encode_response(self._node, pb.AuthenticateResponse(token=token))

    def _report_failure(self, request: pb.AuthenticateRequest, context: Context, reason: str) -> None:
        # Keep an unknown user name out of the node's log, because it may be a password typed in the wrong place.
        user = request.name if request.name in self._node.machine.auth.users else ""
        self._access.refusals.add("Authenticate", reason, user=user, address=context.peer_address)

    async def status(self, raw: bytes, context: Context) -> bytes:
        """Report whether authentication is enabled."""
        pb.AuthStatusRequest.FromString(raw)
        _, auth = await self._read_auth_state(context)
        return encode_response(self._node, pb.AuthStatusResponse(enabled=auth.enabled, authRevision=auth.revision))

    async def user_get(self, raw: bytes, context: Context) -> bytes:
        """List the roles of a user. Only root and that user may call this."""
        name = pb.AuthUserGetRequest.FromString(raw).name
        caller, auth = await self._read_auth_state(context)
        rights = caller.rights()
        caller.require(rights.is_root or auth.users_by_id[rights.user_id].name == name)
        if name not in auth.users:
            raise refusal_error(self._node, RefusalCode.USER_NOT_FOUND)
        return encode_response(self._node, pb.AuthUserGetResponse(roles=auth.users[name].roles))

    async def role_get(self, raw: bytes, context: Context) -> bytes:
        """List the permissions of a role. Only root and users with that role may call this."""
        name = pb.AuthRoleGetRequest.FromString(raw).role
        caller, auth = await self._read_auth_state(context)
        rights = caller.rights()
        caller.require(rights.is_root or name in auth.users_by_id[rights.user_id].roles)
        if name not in auth.roles:
            raise refusal_error(self._node, RefusalCode.ROLE_NOT_FOUND)
        root_permissions = [pb.Permission(permType=pb.Permission.READWRITE, range_end=b"\0")]  # all keys
        permissions = root_permissions if name == ROOT else auth.roles[name].keyPermission
        return encode_response(self._node, pb.AuthRoleGetResponse(perm=permissions))

    async def user_list(self, raw: bytes, context: Context) -> bytes:
        """List the names of all users."""
        pb.AuthUserListRequest.FromString(raw)
        caller, auth = await self._read_auth_state(context)
        caller.check_root()
        return encode_response(self._node, pb.AuthUserListResponse(users=sorted(auth.users)))

    async def role_list(self, raw: bytes, context: Context) -> bytes:
        """List the names of all roles."""
        pb.AuthRoleListRequest.FromString(raw)
        caller, auth = await self._read_auth_state(context)
        caller.check_root()
        return encode_response(self._node, pb.AuthRoleListResponse(roles=sorted(auth.roles)))

    async def _read_auth_state(self, context: Context) -> tuple[Caller, AuthState]:
        """Wait until this node has applied all committed entries, then return the caller and the auth state.

        The wait is skipped if there is no leader and the cluster has never had a user or role. A client that has a
        password logs in before its first read. If that login waited for a leader, it would hold up the client's
        serializable reads, which must work without a leader.
        """
        if self._node.leader or self._node.machine.has_had_users:
            await self._node.read_barrier(deadline_of(context))
        return self._access.caller(context), self._node.machine.auth

    def _change_method(self, name: str, request_type: Any, field: str) -> ServiceMethod:
        """Build the RPC method for one row of `_CHANGES`."""

        async def call(raw: bytes, context: Context) -> bytes:
            with self._access.audit(name, raw, context):
                return await change(raw, context)

        async def change(raw: bytes, context: Context) -> bytes:
            caller = self._access.caller(context)
            check_size(len(raw), self._limits)
            request = request_type.FromString(raw)
            request.DiscardUnknownFields()
            self._validate(request)
            if isinstance(request, pb.AuthEnableRequest):
                await self._check_roots_password(context)
            if isinstance(request, pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest):
                request = await self._with_hashed_password(request)
            payload = AuthChange(**{field: request}).SerializeToString()
            await caller.execute(CommandKind.AUTH_CHANGE, payload, deadline_of(context))
            # The response to every change has only a header, so one message type serves for all of them.
            return encode_response(self._node, pb.AuthEnableResponse())

        return ServiceMethod(name, call, mutates=True, inflight_limited=False)

    def _validate(self, request: object) -> None:
        if isinstance(request, pb.AuthUserAddRequest) and not request.name:
            raise refusal_error(self._node, RefusalCode.USER_NAME_EMPTY)
        if isinstance(request, pb.AuthRoleAddRequest) and not request.name:
            raise RoleNameEmpty
        if isinstance(request, pb.AuthUserAddRequest | pb.AuthRoleAddRequest):
            size = len(request.name.encode())
            if size > NAME_BYTES_MAX:
                raise InvalidField("name", f"it is {size} bytes long; the maximum is {NAME_BYTES_MAX}")
        if isinstance(request, pb.AuthRoleGrantPermissionRequest) and not request.HasField("perm"):
            raise PermissionNotGiven

    async def _check_roots_password(self, context: Context) -> None:
        """Refuse to enable authentication if root's password is empty, because root could not log in with it."""
        _, auth = await self._read_auth_state(context)
        password_hash = _copy_user(auth, ROOT).password_hash
        if not auth.enabled and password_hash and await self._passwords.is_empty(password_hash):
            raise InvalidField("", "root's password is empty, so root could not log in; run `raftkv user passwd root`")

    async def _with_hashed_password(
        self, request: pb.AuthUserAddRequest | pb.AuthUserChangePasswordRequest
    ) -> StoredUser:
        """Return the user record to propose, which has the password's hash in place of the password.

        Each new password comes with a new key for signing the user's simple tokens. A change to the empty password also
        invalidates the user's tokens, but a client certificate still works.
        """
        if isinstance(request, pb.AuthUserAddRequest) and request.options.no_password:
            return StoredUser(name=request.name)
        password = request.password
        if isinstance(request, pb.AuthUserChangePasswordRequest) and not password and not request.hashedPassword:
            # As in etcd 3.5, changing a password to the empty string makes every password login of that user fail.
            # Storing a random password that nobody knows has that effect on nodes of every version. Storing an empty
            # hash would permanently restrict the user to logging in with a certificate.
            password = self._node.environment.random.randbytes(32).hex()
        # Instead of a password, the client may send its bcrypt hash as `hashedPassword`.
        password_hash = await self._passwords.hash(password, request.hashedPassword)
        # `token_key` is the secret that signs this user's tokens.
        token_key = self._node.environment.random.randbytes(32)
        return StoredUser(name=request.name, password_hash=password_hash, token_key=token_key)


def _copy_user(auth: AuthState, name: str) -> StoredUser:
    """Return a copy of the user, unaffected by later log entries. The copy is empty if the user does not exist."""
    user = StoredUser()
    if name in auth.users:
        user.CopyFrom(auth.users[name])
    return user
