"""Issues and verifies tokens. A token is signed, so every node accepts it, and a login writes nothing.

    simple   <cluster>.<user id>.<auth revision>.<time of the login>.<signature>, signed with the user's token key.
             As in etcd, it expires at a node when that node has not seen it for its time to live.
    JWT      etcd's claims `username`, `revision` and `exp`, and the cluster as `aud`. It expires at `exp`.

A verified token yields an identity. `AuthState.rights_of` says whether that has ended since.
"""

from __future__ import annotations

import hmac
import math
import re
import time
from collections.abc import Callable
from dataclasses import dataclass

from raftkv._pb.state_pb2 import StoredUser
from raftkv.server.jwt_settings import JwtSettings
from raftkv.state.auth import IDENTITY, AuthState

VERIFIED_MAX = 20_000
"""A node remembers this many tokens. It verifies any other again, and counts its time to live from the login."""
_SIMPLE = re.compile(r"([0-9a-f]{1,16}\.){4}[0-9a-f]{32}")


class NewerThanState(Exception):
    """The token names an auth revision that this node has not applied."""


@dataclass(slots=True)
class _Verified:
    identity: bytes
    expires: float


class Tokens:
    """The tokens of one node."""

    def __init__(
        self, cluster_id: int, ttl_s: float, jwt: JwtSettings | None, clock: Callable[[], float] = time.time
    ) -> None:
        self._cluster_id = cluster_id
        self._audience = f"{cluster_id:x}"
        self._ttl_s = jwt.ttl_s if jwt and jwt.ttl_s else ttl_s
        self._jwt = jwt
        self._clock = clock
        self._verified: dict[str, _Verified] = {}

    def issue(self, user: StoredUser, revision: int) -> str:
        """A token for a user whose password was right at this auth revision."""
        now = math.ceil(self._clock())
        if self._jwt is None:
            body = f"{self._audience}.{user.id:x}.{revision:x}.{now:x}"
            return f"{body}.{_signature(user, body)}"
        import jwt

        claims = {"username": user.name, "revision": revision, "exp": now + int(self._ttl_s), "aud": self._audience}
        return jwt.encode(claims, self._jwt.signing_key, self._jwt.method)

    def identity_of(self, token: str, auth: AuthState) -> bytes | None:
        """The identity in a token; None if the token is invalid or has expired.

        Raises:
            NewerThanState: the answer may be different when this node has caught up.
        """
        verified = self._verified.get(token)
        if verified is None:
            verified = self._verify_jwt(token, auth, self._jwt) if self._jwt else self._verify_simple(token, auth)
            if verified is None:
                return None
            self._remember(token, verified)
        now = self._clock()
        if now >= verified.expires:
            return None
        if self._jwt is None:
            verified.expires = now + self._ttl_s
        return verified.identity

    def _remember(self, token: str, verified: _Verified) -> None:
        if len(self._verified) >= VERIFIED_MAX:
            by_expiry = sorted(self._verified.items(), key=lambda item: item[1].expires)
            self._verified = dict(by_expiry[VERIFIED_MAX // 2 :])
        self._verified[token] = verified

    def _verify_simple(self, token: str, auth: AuthState) -> _Verified | None:
        if not _SIMPLE.fullmatch(token):
            return None
        body, _, signature = token.rpartition(".")
        cluster_id, user_id, revision, issued = [int(part, 16) for part in body.split(".")]
        if cluster_id != self._cluster_id:
            return None
        if revision > auth.revision:
            raise NewerThanState
        user = auth.users_by_id.get(user_id)
        if user is None or not user.token_key or not hmac.compare_digest(signature, _signature(user, body)):
            return None
        return _Verified(IDENTITY.pack(user_id, revision), issued + self._ttl_s)

    def _verify_jwt(self, token: str, auth: AuthState, settings: JwtSettings) -> _Verified | None:
        import jwt

        try:
            claims = jwt.decode(
                token, settings.verifying_key, [settings.method], {"verify_exp": False}, audience=self._audience
            )
            user, revision, expires = auth.users.get(claims["username"]), int(claims["revision"]), float(claims["exp"])
        except (jwt.PyJWTError, KeyError, TypeError, ValueError):
            return None
        if revision > auth.revision:
            raise NewerThanState
        return None if user is None or revision < 0 else _Verified(IDENTITY.pack(user.id, revision), expires)


def _signature(user: StoredUser, body: str) -> str:
    return hmac.digest(user.token_key, body.encode(), "sha256")[:16].hex()
