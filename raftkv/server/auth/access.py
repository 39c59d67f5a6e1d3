"""Identifies the caller of a gRPC call, and checks the caller's permissions.

The caller is identified by its token or, without a token, by the common name in its client certificate. An open stream
stays logged in even after its token has expired.

The *auth revision* counts changes to users and roles. A caller's *identity* is the user id and the auth revision at
login, packed into bytes by the struct `IDENTITY`. A caller with a certificate does not log in, so its identity has the
placeholder revision `WITHOUT_LOGIN`.

For a read, this module checks the permissions, using the same state that serves the read. For a write, the identity
goes into the Raft log with the command, and the state machine checks the permissions when it applies the command.

A *read barrier* waits until this node has applied everything that the cluster has committed so far.
"""

from __future__ import annotations

import asyncio
import contextlib
import enum
from collections.abc import Callable, Iterator

from raftkv._pb.kv_pb2 import TxnRequest
from raftkv.rpc.methods import Context
from raftkv.server.auth.tokens import TokenNewerThanState, Tokens
from raftkv.server.errors import RequestError
from raftkv.server.grpc_errors import result_name
from raftkv.server.health.verdict import Needs
from raftkv.server.logs.security import Refusals, log_audit
from raftkv.server.node_api import NodeApi
from raftkv.server.settings.jwt_settings import load_jwt_settings
from raftkv.state.commands import CommandKind, encode_as_user
from raftkv.state.records.auth import IDENTITY, NODE_IDENTITY, WITHOUT_LOGIN
from raftkv.state.results import Refusal, RefusalCode, Refused, Result
from raftkv.state.rights import ALL_RIGHTS, Rights

# `try_to_catch_up` waits this long before it concludes that the node has no leader. An election takes less time.
LEADERLESS_AFTER_S = 0.5
_AS_USER = CommandKind.AS_USER
_KINDS_ALLOWED_WITHOUT_USER = (CommandKind.COMPACT, CommandKind.ALARM)
"""Nodes propose these commands themselves, so the state machine accepts them without a user. A lagging node may not
know yet that authentication is enabled, and would then let an anonymous client propose them. `Caller.propose` prevents
that with a read barrier."""


class RequiredLogin(enum.Enum):
    """The login that a gRPC method requires while authentication is enabled.

    This does not cover the permissions for keys, which each method checks itself.
    """

    NONE = enum.auto()
    ANY_USER = enum.auto()
    ROOT = enum.auto()


def refusal_error(node: NodeApi, code: RefusalCode) -> Refused:
    """Return the same error that the state machine (`node.machine`) produces for `code`."""
    return Refused(Refusal(code, node.machine.revision, node.machine.compact_revision))


async def try_to_catch_up(node: NodeApi, deadline: float | None) -> bool:
    """Wait until this node has applied all committed entries, and return True.

    Return False instead if the node turns out to have no leader.
    """
    barrier = asyncio.ensure_future(node.read_barrier(deadline))
    try:
        while not barrier.done():
            await asyncio.wait([barrier], timeout=LEADERLESS_AFTER_S)
            if not barrier.done() and not node.leader and node.verdict.offers >= Needs.LOG:
                return False
        barrier.result()
        return True
    finally:
        barrier.cancel()


def token_of(context: Context) -> str | None:
    """Return the token of a call. gRPC clients send the `token` header, and HTTP clients send `authorization`."""
    return context.header("token") or context.header("authorization")


class Caller:
    """The client behind a call. The checks raise `Refused` if the client is not a valid user or lacks a permission."""

    __slots__ = ("_has_token", "_identity", "_node", "common_name", "has_newer_token", "host")

    def __init__(
        self,
        node: NodeApi,
        host: str = "",
        identity: bytes | None = None,
        common_name: str = "",
        has_token: bool = False,
    ) -> None:
        self._node = node
        self.host = host  # the client's IP address
        # The identity from the caller's token, or None if the caller has no valid token.
        self._identity = identity
        # The common name in the client's certificate.
        self.common_name = common_name
        self._has_token = has_token
        self.has_newer_token = False
        """Whether the token names an auth revision that this node has not applied yet."""

    @classmethod
    def for_node_itself(cls, node: NodeApi) -> Caller:
        """Return a caller that represents the node itself and has all permissions."""
        return cls(node, identity=NODE_IDENTITY)

    def _find_identity(self) -> bytes | None:
        if self._identity or not self.common_name:
            return self._identity
        user = self._node.machine.auth.users.get(self.common_name)
        return None if user is None else IDENTITY.pack(user.id, WITHOUT_LOGIN)

    def _unidentified_error(self) -> Refused:
        if self._has_token:
            return refusal_error(self._node, RefusalCode.INVALID_AUTH_TOKEN)
        return refusal_error(
            self._node, RefusalCode.PERMISSION_DENIED if self.common_name else RefusalCode.USER_NAME_EMPTY
        )

    def rights(self) -> Rights:
        """Return the caller's current permissions."""
        auth = self._node.machine.auth
        if not auth.enabled:
            return ALL_RIGHTS
        identity = self._find_identity()
        rights = auth.rights_of(identity) if identity else None
        if rights is None:
            raise self._unidentified_error()
        return rights

    @property
    def rate_limit_key(self) -> int | str:
        """The key for rate limits: the user id, or the IP address if there is no user."""
        identity = self._find_identity() if self._node.machine.auth.enabled else None
        # The first field of an identity is the user id.
        return int(IDENTITY.unpack(identity)[0]) if identity else self.host

    @property
    def user_name(self) -> str:
        """The caller's user name for log messages, or "" if the caller has none."""
        user = self._identity and self._node.machine.auth.users_by_id.get(IDENTITY.unpack(self._identity)[0])
        return user.name if user else self.common_name

    def require(self, is_allowed: bool) -> None:
        if not is_allowed:
            raise refusal_error(self._node, RefusalCode.PERMISSION_DENIED)

    def check_root(self) -> None:
        self.require(self.rights().is_root)

    def check_read(self, key: bytes, range_end: bytes) -> None:
        if self._node.machine.auth.enabled:
            self.require(self.rights().read.covers(key, range_end))

    def check_txn(self, request: TxnRequest) -> None:
        # `lease_is_within(lease, ranges)` returns whether all keys attached to the lease are in the ranges.
        self.require(self.rights().allow_txn(request, self._node.machine.lease_is_within))

    def check_txn_keys(self, request: TxnRequest) -> None:
        """Like `check_txn`, but do not check the leases of the puts, because there may be thousands of them."""
        self.require(self.rights().allow_txn(request, lambda lease, ranges: True))

    def check_may_renew(self, lease: int) -> None:
        """Require write permission for all keys that are attached to the lease."""
        self.require(self._node.machine.lease_is_within(lease, self.rights().write))

    async def check_with_catch_up(
        self, check: Callable[[], object], deadline: float | None, *, waits_for_leader: bool = True
    ) -> None:
        """Run the permission check `check`, and repeat it after a read barrier if it fails.

        The first attempt may fail merely because this node has not yet applied a recently granted permission.
        """
        try:
            check()
        except Refused as refused:
            # If the read barrier fails, repeat the check on the state that this node has.
            with contextlib.suppress(RequestError):
                # Do not wait for a leader if `waits_for_leader` is False or the token is invalid. A client with an
                # invalid token must log in again, which may succeed without a quorum.
                if not waits_for_leader or refused.refusal.code is RefusalCode.INVALID_AUTH_TOKEN:
                    await try_to_catch_up(self._node, deadline)
                else:
                    await self._node.read_barrier(deadline)
            check()

    def wrap_with_identity(self, kind: CommandKind, payload: bytes) -> tuple[CommandKind, bytes]:
        """Wrap a command with the caller's identity, so that the state machine checks the caller's permissions."""
        machine = self._node.machine
        identity = self._identity or self._find_identity()
        # Attach the caller's identity even while authentication is disabled, because authentication may be enabled
        # before the command is applied. Skip the wrapper that carries the identity if the cluster has never had
        # users, because there are then no permissions to check.
        if identity and machine.has_had_users:
            return _AS_USER, encode_as_user(identity, kind, payload)
        if machine.auth.enabled:
            raise self._unidentified_error()
        return kind, payload

    async def propose(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        """Propose a command with the caller's permissions, and return its result."""
        if kind in _KINDS_ALLOWED_WITHOUT_USER and not self._node.machine.auth.enabled:
            await self._node.read_barrier(deadline)
        return await self._node.propose(*self.wrap_with_identity(kind, payload), deadline)

    async def execute(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        """Propose a command as `propose` does, but raise `Refused` if the state machine rejects it."""
        result = await self.propose(kind, payload, deadline)
        if isinstance(result, Refusal):
            raise Refused(result)
        return result


class Access:
    """Creates the `Caller` for each call, and notifies open calls when permissions change."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        jwt = load_jwt_settings(node.config.auth_token)
        self.tokens = Tokens(node.cluster_id, node.config.auth_token_ttl, jwt, node.environment.wall_clock)
        self.refusals = Refusals()
        # The auth revision as of the last call of `on_applied`.
        self._auth_revision = node.machine.auth.revision
        self._auth_change_callbacks: dict[Callable[[], None], None] = {}  # an ordered set

    def caller(self, context: Context) -> Caller:
        """Identify the caller from this node's state.

        An invalid token yields a caller that fails every check while authentication is enabled.
        """
        node = self._node
        token = token_of(context)
        if not token:
            common_name = context.common_name if node.config.client_cert_auth else ""
            return Caller(node, context.peer_host, common_name=common_name)
        try:
            identity = self.tokens.identity_of(token.removeprefix("Bearer "), node.machine.auth)
        except TokenNewerThanState:
            caller = Caller(node, context.peer_host, has_token=True)
            caller.has_newer_token = True
            return caller
        return Caller(node, context.peer_host, identity, has_token=True)

    async def authorize(
        self, context: Context, needs: RequiredLogin, deadline: float | None, *, waits_for_leader: bool = True
    ) -> Caller:
        """Return the caller if it satisfies `needs`. If the token is newer than this node's state, catch up first.

        If `waits_for_leader` is False, a node that has no leader decides from its local state, which may be stale.

        Raises:
            Refused: the caller is not a valid user, or is not root although `needs` requires that.
            RequestError: this node could not catch up.
        """
        caller = self.caller(context)
        if caller.has_newer_token:
            await (self._node.read_barrier(deadline) if waits_for_leader else try_to_catch_up(self._node, deadline))
            caller = self.caller(context)
        if needs is not RequiredLogin.NONE:
            # `caller.rights` serves as a check, because it raises if the caller is not a valid user.
            check = caller.check_root if needs is RequiredLogin.ROOT else caller.rights
            await caller.check_with_catch_up(check, deadline, waits_for_leader=waits_for_leader)
        return caller

    def report_denial(self, caller: Caller, context: Context, method: str, reason: str) -> None:
        """Count and log a call that was denied because it lacks a login or a permission."""
        self.refusals.add(method, reason, user=caller.user_name, address=context.peer_address)

    @contextlib.contextmanager
    def audit(self, method: str, request: bytes, context: Context) -> Iterator[None]:
        """Write an audit record for the call that is served inside the `with` block, including the call's result."""
        # Look up the user's name before the call runs, because the call may delete the user.
        user = self.caller(context).user_name
        result = "OK"
        try:
            yield
        except BaseException as error:
            result = result_name(error, method)
            raise
        finally:
            log_audit(method, request, user=user, address=context.peer_address, result=result)

    @contextlib.contextmanager
    def on_auth_change(self, callback: Callable[[], None]) -> Iterator[None]:
        """During the block, call `callback` whenever users or roles have changed. `callback` must not raise."""
        self._auth_change_callbacks[callback] = None
        try:
            yield
        finally:
            del self._auth_change_callbacks[callback]

    def on_applied(self) -> None:
        """Run the `on_auth_change` callbacks if users or roles have changed.

        Call this after the node has applied log entries, before watches receive the resulting events.
        """
        revision = self._node.machine.auth.revision
        if revision != self._auth_revision:
            self._auth_revision = revision
            for callback in list(self._auth_change_callbacks):
                callback()
