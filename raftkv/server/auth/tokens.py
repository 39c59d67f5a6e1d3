"""Issues and verifies auth tokens. Tokens are signed, so any node can verify them and they need not be stored.

A token contains the *auth revision*, which counts changes to users and roles. There are two formats:

    simple   <cluster id>.<user id>.<auth revision>.<login time>.<signature>, signed with the user's secret `token_key`.
             As in etcd, each use restarts the token's TTL, but only at the node that receives the token.
    JWT      etcd's claims `username`, `revision` and `exp`, and the cluster id as `aud`. It expires at `exp`.

A cluster that was restored or formed anew can have the same id, users and auth revision as an earlier one. A token is
therefore bound to the cluster's start id: by the signature of a simple token, or by the claim `start` of a JWT.

Verifying a token yields an *identity*: the user id and the auth revision at login, packed with the struct `IDENTITY`.
This module does not check whether the identity has been revoked since the login. `AuthState.rights_of` does that.
"""

from __future__ import annotations

import hmac
import math
import re
from dataclasses import dataclass

from raftkv._pb.state_pb2 import StoredUser
from raftkv.server.settings.jwt_settings import JwtSettings
from raftkv.server.tasks import Clock
from raftkv.state.records.auth import IDENTITY, AuthState

CACHED_TOKENS_MAX = 20_000
"""The size of the cache of verified tokens. Only the cache knows when a simple token was last used. After an eviction,
the token's TTL therefore counts from the login again."""
_SIMPLE_TOKEN = re.compile(r"([0-9a-f]{1,16}\.){4}[0-9a-f]{32}")


class TokenNewerThanState(Exception):
    """The token names an auth revision that this node has not applied."""


@dataclass(slots=True)
class _VerifiedToken:
    identity: bytes
    expires_at: float


class Tokens:
    """The tokens of one node."""

    def __init__(self, cluster_id: int, ttl_s: float, jwt: JwtSettings | None, wall_clock: Clock) -> None:
        self._cluster_id = cluster_id
        self._cluster_id_hex = f"{cluster_id:x}"
        # A TTL in the JWT settings takes precedence over `ttl_s`.
        self._ttl_s = jwt.ttl_s if jwt and jwt.ttl_s else ttl_s
        self._jwt = jwt
        self._clock = wall_clock
        self._cache: dict[str, _VerifiedToken] = {}

    def issue(self, user: StoredUser, revision: int, start_id: int) -> str:
        """Return a token for a user whose password was correct at this auth revision."""
        now = math.ceil(self._clock())
        if self._jwt is None:
            body = f"{self._cluster_id_hex}.{user.id:x}.{revision:x}.{now:x}"
            return f"{body}.{_signature(user, body, start_id)}"
        import jwt

        claims = {
            "username": user.name,
            "revision": revision,
            "exp": now + int(self._ttl_s),
            "aud": self._cluster_id_hex,
            "start": f"{start_id:x}",
        }
        return jwt.encode(claims, self._jwt.signing_key, self._jwt.method)

    def identity_of(self, token: str, auth: AuthState) -> bytes | None:
        """Return the identity in a token, or None if the token is invalid or has expired.

        Raises:
            TokenNewerThanState: this node must catch up before it can verify the token.
        """
        verified = self._cache.get(token)
        if verified is None:
            verified = self._verify_jwt(token, auth, self._jwt) if self._jwt else self._verify_simple(token, auth)
            if verified is None:
                return None
            self._add_to_cache(token, verified)
        now = self._clock()
        if now >= verified.expires_at:
            return None
        if self._jwt is None:
            verified.expires_at = now + self._ttl_s
        return verified.identity

    def _add_to_cache(self, token: str, verified: _VerifiedToken) -> None:
        if len(self._cache) >= CACHED_TOKENS_MAX:
            # Evict the half of the cached tokens that expires first.
            by_expiry = sorted(self._cache.items(), key=lambda item: item[1].expires_at)
            self._cache = dict(by_expiry[CACHED_TOKENS_MAX // 2 :])
        self._cache[token] = verified

    def _verify_simple(self, token: str, auth: AuthState) -> _VerifiedToken | None:
        if not _SIMPLE_TOKEN.fullmatch(token):
            return None
        body, _, signature = token.rpartition(".")
        cluster_id, user_id, revision, issued_at = [int(part, 16) for part in body.split(".")]
        if cluster_id != self._cluster_id:
            return None
        if revision > auth.revision:
            raise TokenNewerThanState
        user = auth.users_by_id.get(user_id)
        if user is None or not user.token_key:
            return None
        if not hmac.compare_digest(signature, _signature(user, body, auth.start_id)):
            return None
        return _VerifiedToken(IDENTITY.pack(user_id, revision), issued_at + self._ttl_s)

    def _verify_jwt(self, token: str, auth: AuthState, settings: JwtSettings) -> _VerifiedToken | None:
        import jwt

        try:
            # Leave `exp` to `identity_of`, which checks the expiry on every use.
            claims = jwt.decode(
                token, settings.verifying_key, [settings.method], {"verify_exp": False}, audience=self._cluster_id_hex
            )
            user = auth.users.get(claims["username"])
            revision = int(claims["revision"])
            expires = float(claims["exp"])
        except jwt.PyJWTError, KeyError, TypeError, ValueError:
            return None
        if revision > auth.revision:
            raise TokenNewerThanState
        # An operator's own program that signs tokens cannot know the start id, and so omits the claim.
        if user is None or revision < 0 or claims.get("start") not in (None, f"{auth.start_id:x}"):
            return None
        return _VerifiedToken(IDENTITY.pack(user.id, revision), expires)


def _signature(user: StoredUser, body: str, start_id: int) -> str:
    signed = f"{body}.{start_id:x}" if start_id else body
    return hmac.digest(user.token_key, signed.encode(), "sha256")[:16].hex()
