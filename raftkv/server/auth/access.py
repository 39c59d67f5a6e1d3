"""Finds out who makes a call, and checks its rights against this node's state.

    token, or else the certificate's common name --> Caller --> reads:  checked here, against the state that is read
                                                            --> writes: carry the identity, and are checked when applied

A stream keeps the caller with which it began, even after the token's time to live.
"""

from __future__ import annotations

import contextlib
import enum
from collections.abc import Callable, Iterator

from raftkv._pb.kv_pb2 import TxnRequest
from raftkv.rpc.methods import Context
from raftkv.server.auth.tokens import NewerThanState, Tokens
from raftkv.server.errors import RequestError
from raftkv.server.jwt_settings import load_jwt_settings
from raftkv.server.node_api import NodeApi
from raftkv.state.auth import IDENTITY, NODE_IDENTITY, WITHOUT_LOGIN
from raftkv.state.commands import CommandKind, encode_as_user
from raftkv.state.results import Refusal, RefusalCode, Refused, Result
from raftkv.state.rights import ALL_RIGHTS, Rights

_AS_USER = CommandKind.AS_USER
_ALSO_FROM_NODES = (CommandKind.COMPACT, CommandKind.ALARM)
"""The state machine applies these without a user, so a node that lags must not believe that authentication is off."""


class Needs(enum.Enum):
    """Who may begin a call while authentication is on. The method itself checks the rights on keys."""

    NOTHING = enum.auto()
    USER = enum.auto()
    ROOT = enum.auto()


def refused(node: NodeApi, code: RefusalCode) -> Refused:
    """The error for a request that this node refuses as the state machine would."""
    return Refused(Refusal(code, node.machine.revision, node.machine.compact_revision))


def token_of(context: Context) -> str | None:
    """The token of a call. gRPC clients send the first header, HTTP clients the second."""
    return context.header("token") or context.header("authorization")


class Caller:
    """Who makes a call. Its methods raise `Refused` if it is no user, or lacks the right."""

    __slots__ = ("_has_token", "_identity", "_node", "common_name", "host", "is_ahead")

    def __init__(
        self,
        node: NodeApi,
        host: str = "",
        identity: bytes | None = None,
        common_name: str = "",
        has_token: bool = False,
    ) -> None:
        self._node = node
        self.host = host
        self._identity = identity  # from a valid token
        self.common_name = common_name
        self._has_token = has_token
        self.is_ahead = False
        """Whether the token is newer than this node's state."""

    @classmethod
    def of_node(cls, node: NodeApi) -> Caller:
        """The node itself, which has all rights."""
        return cls(node, identity=NODE_IDENTITY)

    def _find_identity(self) -> bytes | None:
        if self._identity or not self.common_name:
            return self._identity
        user = self._node.machine.auth.users.get(self.common_name)
        return None if user is None else IDENTITY.pack(user.id, WITHOUT_LOGIN)

    def _unknown(self) -> Refused:
        if self._has_token:
            return refused(self._node, RefusalCode.INVALID_AUTH_TOKEN)
        return refused(self._node, RefusalCode.PERMISSION_DENIED if self.common_name else RefusalCode.USER_NAME_EMPTY)

    def rights(self) -> Rights:
        """The caller's present rights."""
        auth = self._node.machine.auth
        if not auth.enabled:
            return ALL_RIGHTS
        identity = self._find_identity()
        rights = auth.rights_of(identity) if identity else None
        if rights is None:
            raise self._unknown()
        return rights

    @property
    def account(self) -> int | str:
        """Whose rate limit applies: the user's id, or without a user, the address."""
        identity = self._find_identity() if self._node.machine.auth.enabled else None
        return int(IDENTITY.unpack(identity)[0]) if identity else self.host

    def require(self, is_allowed: bool) -> None:
        if not is_allowed:
            raise refused(self._node, RefusalCode.PERMISSION_DENIED)

    def check_root(self) -> None:
        self.require(self.rights().is_root)

    def check_read(self, key: bytes, range_end: bytes) -> None:
        if self._node.machine.auth.enabled:
            self.require(self.rights().read.covers(key, range_end))

    def check_txn(self, request: TxnRequest) -> None:
        self.require(self.rights().allow_txn(request, self._node.machine.lease_is_within))

    def check_renewal(self, lease: int) -> None:
        self.require(self._node.machine.lease_is_within(lease, self.rights().write))

    async def confirm(self, check: Callable[[], object], deadline: float | None) -> None:
        """Run a check. If it fails, catch up and run it again: the right may just have been granted at another node."""
        try:
            check()
        except Refused:
            with contextlib.suppress(RequestError):  # without a quorum, this node's state decides
                await self._node.read_barrier(deadline)
            check()

    def command(self, kind: CommandKind, payload: bytes) -> tuple[CommandKind, bytes]:
        """The command that has this one applied with the caller's rights."""
        machine = self._node.machine
        identity = self._identity or self._find_identity()
        # Also while authentication seems off: it may be on when the command is applied.
        if identity and machine.has_had_restrictions:
            return _AS_USER, encode_as_user(identity, kind, payload)
        if machine.auth.enabled:
            raise self._unknown()
        return kind, payload

    async def propose(self, kind: CommandKind, payload: bytes, deadline: float | None) -> Result:
        """As `NodeApi.propose`, with the caller's rights."""
        if kind in _ALSO_FROM_NODES and not self._node.machine.auth.enabled:
            await self._node.read_barrier(deadline)
        return await self._node.propose(*self.command(kind, payload), deadline)


class Access:
    """The callers of one node."""

    def __init__(self, node: NodeApi) -> None:
        self._node = node
        self.tokens = Tokens(node.cluster_id, node.config.auth_token_ttl, load_jwt_settings(node.config.auth_token))
        self._revision = node.machine.auth.revision  # as of the last `on_applied`
        self._rechecks: dict[Callable[[], None], None] = {}

    def caller(self, context: Context) -> Caller:
        """The caller, by this node's state. Never raises: an invalid token gives a caller that fails each check."""
        node = self._node
        token = token_of(context)
        if not token:
            return Caller(node, context.peer_host, None, context.common_name if node.config.client_cert_auth else "")
        try:
            identity = self.tokens.identity_of(token.removeprefix("Bearer "), node.machine.auth)
        except NewerThanState:
            caller = Caller(node, context.peer_host, has_token=True)
            caller.is_ahead = True
            return caller
        return Caller(node, context.peer_host, identity, has_token=True)

    async def admit(self, context: Context, needs: Needs, deadline: float | None) -> Caller:
        """The caller, if it may begin the call. A node that lags behind the caller's token catches up first.

        Raises:
            Refused: the caller is no user, or not root.
            RequestError: this node could not catch up.
        """
        caller = self.caller(context)
        if caller.is_ahead:
            await self._node.read_barrier(deadline)
            caller = self.caller(context)
        if needs is not Needs.NOTHING:
            await caller.confirm(caller.check_root if needs is Needs.ROOT else caller.rights, deadline)
        return caller

    @contextlib.contextmanager
    def rechecking(self, recheck: Callable[[], None]) -> Iterator[None]:
        """During the block, call `recheck` whenever users or roles have changed. It must not raise."""
        self._rechecks[recheck] = None
        try:
            yield
        finally:
            del self._rechecks[recheck]

    def on_applied(self) -> None:
        """Call this after each apply, before watches get its changes."""
        revision = self._node.machine.auth.revision
        if revision != self._revision:
            self._revision = revision
            for recheck in list(self._rechecks):
                recheck()
