"""Hashes and checks passwords with bcrypt, in one thread beside the event loop, and limits wrong guesses.

One check takes a core some 60 ms, so fifty a second would take three cores. Therefore:

- The outcome of each check is remembered. Clients that repeat a password, right or wrong, cost one check together.
- An address gets few wrong guesses for each user. Beyond them it is refused even with the right password, because
  otherwise a remembered outcome would let it guess without limit.
- An address gets few wrong guesses for all users together. Beyond them it gets only remembered outcomes.
"""

from __future__ import annotations

import asyncio
import base64
import concurrent.futures
import hmac
import re
import secrets

import bcrypt

from raftkv.server.errors import InvalidField, TooManyRequests
from raftkv.server.limits import RETRY_AFTER_S
from raftkv.server.token_buckets import TokenBuckets

PASSWORD_BYTES_MAX = 72
"""bcrypt uses no more of a password."""
GUESSES_PER_S = 0.1
USER_GUESSES = 10
ADDRESS_GUESSES = 30
"""How many wrong passwords an address may try at once, for one user and for all. Then `GUESSES_PER_S` applies."""
WAITING_MAX = 1_000
"""How many checks may wait for the thread."""
OUTCOMES_MAX = 10_000
_HASH = re.compile(rb"\$2[aby]\$(0[4-9]|1[0-6])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")


class Passwords:
    """The password checks of one node."""

    def __init__(self, cost: int) -> None:
        self._cost = cost
        self._thread = concurrent.futures.ThreadPoolExecutor(1, thread_name_prefix="raftkv-passwords")
        self._turn = asyncio.Lock()  # held while the thread checks a password
        self._checks: dict[bytes, asyncio.Task[bool]] = {}  # those that wait or run; keys as in `_outcomes`
        self._by_user = TokenBuckets(GUESSES_PER_S, USER_GUESSES)
        self._by_address = TokenBuckets(GUESSES_PER_S, ADDRESS_GUESSES)
        self._outcomes: dict[bytes, bool] = {}  # by a keyed digest of hash and password; the oldest first
        self._digest_key = secrets.token_bytes(32)

    def close(self) -> None:
        """End the checks and the thread."""
        for task in self._checks.values():
            task.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def hash(self, password: str, hashed: str) -> bytes:
        """The hash to store: that of `password`, or else `hashed`, which is a hash in base64, as in etcd.

        Raises:
            InvalidField: the password is too long, or `hashed` is no hash.
        """
        if hashed and not password:
            return _decode_hash(hashed)
        raw = password.encode()
        if len(raw) > PASSWORD_BYTES_MAX:
            raise InvalidField("password", f"it has more than {PASSWORD_BYTES_MAX} bytes, the most that bcrypt uses")
        return await asyncio.wrap_future(self._thread.submit(bcrypt.hashpw, raw, bcrypt.gensalt(self._cost)))

    def admit(self, host: str, password_hash: bytes) -> None:
        """Refuse a login if its address has no guess left for the user with this hash.

        Raises:
            TooManyRequests
        """
        _refuse_for(self._by_user.wait_s((host, password_hash)))

    async def check(self, host: str, password: str, password_hash: bytes) -> bool:
        """Whether the password is right. The hash is empty if the user does not exist or has no password.

        Raises:
            TooManyRequests: the password was not checked.
        """
        self.admit(host, password_hash)
        raw, guesser = password.encode(), (host, password_hash)
        if not password_hash or len(raw) > PASSWORD_BYTES_MAX:
            self._by_user.take(guesser)
            return False
        digest = hmac.digest(self._digest_key, password_hash + raw, "sha256")
        if digest in self._outcomes:
            return self._outcomes[digest]
        if digest not in self._checks:
            # The guess counts at once: an answer that takes long already shows that it is not the remembered password.
            self._by_user.take(guesser)
            _refuse_for(self._by_address.wait_s(host) or (1.0 if len(self._checks) >= WAITING_MAX else 0.0))
            task = self._checks[digest] = asyncio.create_task(self._check_in_turn(host, raw, password_hash, digest))
            task.add_done_callback(lambda done: done.cancelled() or done.exception())  # all callers may have left
        # The check goes on if its callers leave. Otherwise they could keep the thread busy without being counted.
        return await asyncio.shield(self._checks[digest])

    async def _check_in_turn(self, host: str, raw: bytes, password_hash: bytes, digest: bytes) -> bool:
        try:
            async with self._turn:
                _refuse_for(self._by_address.wait_s(host))
                is_right = await asyncio.wrap_future(self._thread.submit(bcrypt.checkpw, raw, password_hash))
        finally:
            del self._checks[digest]
        if is_right:
            self._by_user.take((host, password_hash), -1)
        else:
            self._by_address.take(host)
        if len(self._outcomes) >= OUTCOMES_MAX:
            del self._outcomes[next(iter(self._outcomes))]
        self._outcomes[digest] = is_right
        return is_right


def _refuse_for(wait_s: float) -> None:
    if wait_s:
        raise TooManyRequests("logins", max(wait_s, RETRY_AFTER_S))


def _decode_hash(hashed: str) -> bytes:
    try:
        decoded = base64.b64decode(hashed, validate=True)
    except ValueError:
        decoded = b""
    if not _HASH.fullmatch(decoded):
        raise InvalidField("hashedPassword", "it must be a bcrypt hash of cost 4 to 16, in base64")
    return decoded
