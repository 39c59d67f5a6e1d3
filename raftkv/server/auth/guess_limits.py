"""Rate limits on wrong passwords, designed so that a guessing client does not lock out other clients.

Three token buckets apply, and a wrong password costs one token. From the narrowest to the widest, they are:

1. Per connection and user. This bucket is smaller and refills more slowly than bucket 2. So one guessing connection
   cannot empty bucket 2, and other connections from the same IP address can still log in as that user.
2. Per IP address and user. This bucket stops a client that reconnects for each guess. A connection that has logged in
   as the user before may overdraw the bucket by one token, so that an established client can still renew its login.
3. Per IP address, for all users. This bucket bounds the CPU time for bcrypt. If the address has recently sent a
   wrong password for a user, its logins as that user cannot take the last few tokens. This *reserve* lets the address
   still log in as other users.

When bucket 1 or 2 allows no more guesses, even the correct password is rejected. Suppose it were accepted. Then every
rejection would reveal that the guess was wrong, and the client could keep guessing without limit.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv.common.host_port import split_host_port
from raftkv.server.errors import TooManyRequests
from raftkv.server.load.limits import RETRY_AFTER_S
from raftkv.server.load.token_buckets import TokenBuckets
from raftkv.server.tasks import Clock

CONNECTION_GUESSES = 5
"""The size of bucket 1, which limits the wrong passwords per connection and user."""
USER_GUESSES = 10
"""The size of bucket 2, which limits the wrong passwords per IP address and user."""
ADDRESS_GUESSES = 30
"""The size of bucket 3, which limits the wrong passwords per IP address for all users together."""
ADDRESS_RESERVE = 10
"""How many of the `ADDRESS_GUESSES` are reserved for users without a recent wrong password."""
GUESSES_PER_S = 0.1
"""The refill rate of the token buckets that limit wrong passwords. The per-connection buckets refill at a third of this
rate.
"""
RECENT_FAILURE_S = 600.0
"""How long a wrong password counts as recent."""
REMEMBERED_LOGINS_MAX = 10_000
"""How many successful logins are remembered. The connection of a remembered login may exceed the limit on wrong
passwords for its IP address and user by one guess.
"""


class LoginAttempt(NamedTuple):
    """The origin and the user of a login."""

    connection: str
    """The client's `host:port`."""
    password_hash: bytes
    """The user's stored password hash, which also identifies the user. A user who does not exist or has no password
    gets a decoy hash.
    """

    @property
    def host(self) -> str:
        return split_host_port(self.connection)[0]

    @property
    def host_and_user(self) -> tuple[str, bytes]:
        return self.host, self.password_hash


class GuessLimits:
    """The token buckets with which one node limits wrong passwords.

    A `TokenBuckets(refill rate, size)` holds one bucket per key. Its `wait_s(key, tokens=1)` returns the time until
    that bucket holds this many tokens, or 0 if it already does.
    """

    def __init__(self, clock: Clock) -> None:
        self._by_connection = TokenBuckets(GUESSES_PER_S / 3, CONNECTION_GUESSES, clock)
        self._by_address_and_user = TokenBuckets(GUESSES_PER_S, USER_GUESSES, clock)
        self._by_address = TokenBuckets(GUESSES_PER_S, ADDRESS_GUESSES, clock)
        # There is one bucket, of size 1, for each IP address and user. Its token is missing if the address has recently
        # sent a wrong password for the user.
        self._recent_failures = TokenBuckets(1 / RECENT_FAILURE_S, 1, clock)
        # The dict serves as an ordered set, with the oldest login first.
        self._successful_logins: dict[LoginAttempt, None] = {}

    def check_guess_allowed(self, attempt: LoginAttempt) -> None:
        """Raise `TooManyRequests` unless this user may make another guess from this connection and address."""
        # A connection that has logged in as this user before may try a password even if the bucket for its address and
        # user is empty. That attempt overdraws the bucket.
        required_tokens = 0 if attempt in self._successful_logins else 1
        user_wait_s = self._by_address_and_user.wait_s(attempt.host_and_user, required_tokens)
        reject_if_must_wait(max(self._by_connection.wait_s(attempt), user_wait_s))

    def check_bcrypt_allowed(self, attempt: LoginAttempt) -> None:
        """Raise `TooManyRequests` unless the limit for the whole IP address allows another bcrypt check."""
        reserved_tokens = ADDRESS_RESERVE if self._recent_failures.wait_s(attempt.host_and_user) else 0
        reject_if_must_wait(self._by_address.wait_s(attempt.host, reserved_tokens + 1))

    def charge_guess(self, attempt: LoginAttempt, tokens: int = 1) -> None:
        """Charge a password guess to two buckets: that of the connection and user, and that of the address and user.

        Callers pass a negative `tokens` to refund a guess that was correct.
        """
        self._by_connection.take(attempt, tokens)
        self._by_address_and_user.take(attempt.host_and_user, tokens)

    def record_failure(self, attempt: LoginAttempt) -> None:
        """Charge the IP address's token bucket for a password that bcrypt has found to be wrong."""
        self._by_address.take(attempt.host)
        if not self._recent_failures.wait_s(attempt.host_and_user):
            self._recent_failures.take(attempt.host_and_user)

    def record_success(self, attempt: LoginAttempt) -> None:
        """Remember that the connection knows the user's password."""
        self._successful_logins.pop(attempt, None)
        self._successful_logins[attempt] = None
        if len(self._successful_logins) > REMEMBERED_LOGINS_MAX:
            del self._successful_logins[next(iter(self._successful_logins))]


def reject_if_must_wait(wait_s: float) -> None:
    """If `wait_s` is not 0, reject the login. The client is told to wait that long, but at least `RETRY_AFTER_S`."""
    if wait_s:
        raise TooManyRequests("logins", max(wait_s, RETRY_AFTER_S))
