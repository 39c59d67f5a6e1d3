"""Hashes and checks passwords with bcrypt, in a worker thread.

One check takes about 60 ms of CPU time, so fifty checks per second would occupy three cores. Therefore the result of
each check is cached, whether the password was correct or not. A password whose result is not cached counts as a
*guess*, unless it turns out to be correct. Guesses are rate-limited.

A `LoginAttempt` holds the client's address and the user's stored password hash. A user who does not exist or has no
password gets a *decoy* hash, so that neither the limits nor the time of a login tell which users exist.
"""

from __future__ import annotations

import asyncio
import base64
import hmac
import re

from raftkv.common.shield import shield
from raftkv.server.auth.guess_limits import GuessLimits, LoginAttempt, reject_if_must_wait
from raftkv.server.environment import Environment
from raftkv.server.errors import InvalidField, TooManyRequests

PASSWORD_BYTES_MAX = 72
"""bcrypt ignores any further bytes of a password."""
PENDING_CHECKS_MAX = 1_000
"""How many checks may wait for the worker thread."""
CACHED_RESULTS_MAX = 10_000
REPEATED_FAILURE_BATCH_S = 0.25
"""A login that repeats a known wrong password sleeps until the clock reaches a multiple of this interval. Such logins
thus wake together, and share the linearizable read that looks up their users.
"""
_BCRYPT_HASH = re.compile(rb"\$2[aby]\$(0[4-9]|1[0-6])\$[./A-Za-z0-9]{21}[.Oeu][./A-Za-z0-9]{31}")


class Passwords:
    """The password checks of one node. Token buckets limit the guesses and the failed bcrypt checks."""

    def __init__(self, cost: int, environment: Environment) -> None:
        self._environment = environment
        # This is bcrypt's cost factor for new hashes.
        self._cost = cost
        self._thread = environment.executor(1, "raftkv-passwords")
        # This lock is held while the thread checks a password.
        self._bcrypt_lock = asyncio.Lock()
        self._limits = GuessLimits(environment.clock)
        self._pending_checks: dict[bytes, asyncio.Task[bool]] = {}  # by `_digest`
        # The cache maps each `_digest` to whether the password was correct, with the oldest result first.
        self._cached_results: dict[bytes, bool] = {}
        self._digest_key = environment.random.randbytes(32)

    def close(self) -> None:
        """Cancel the pending checks and stop the worker thread."""
        for task in self._pending_checks.values():
            task.cancel()
        self._thread.shutdown(wait=False, cancel_futures=True)

    async def hash(self, password: str, hashed: str) -> bytes:
        """Return the hash to store for `password`.

        If `password` is empty, the client may instead supply a ready-made bcrypt hash in `hashed`, in base64.

        Raises:
            InvalidField: the password is too long, or `hashed` is not a bcrypt hash.
        """
        if hashed and not password:
            return _decode_hash(hashed)
        raw = password.encode()
        if len(raw) > PASSWORD_BYTES_MAX:
            raise InvalidField("password", f"it is longer than bcrypt's limit of {PASSWORD_BYTES_MAX} bytes")
        return await asyncio.wrap_future(self._thread.submit(self._environment.hash_password, raw, self._cost))

    async def is_empty(self, password_hash: bytes) -> bool:
        """Return whether `password_hash` is the hash of the empty password."""
        return await asyncio.wrap_future(self._thread.submit(self._environment.check_password, b"", password_hash))

    def attempt(self, connection: str, name: str, password_hash: bytes) -> LoginAttempt:
        """Return the `LoginAttempt` for a login as the user `name`.

        `password_hash` is that user's stored hash. If it is empty, a decoy hash that depends on `name` takes its place.
        """
        if not password_hash:
            noise = base64.b64encode(hmac.digest(self._digest_key, name.encode(), "sha512"), altchars=b"./")
            password_hash = b"$2b$%02d$%b.%b" % (self._cost, noise[:21], noise[21:52])
        return LoginAttempt(connection, password_hash)

    async def throttle(self, attempt: LoginAttempt, password: str) -> None:
        """Reject or delay a login before the node looks up the user with a linearizable read.

        That read uses CPU time on every node. A password that is cached as wrong still needs the read, because the
        user's password may just have changed at another node. Such logins sleep until the next multiple of
        `REPEATED_FAILURE_BATCH_S`, so that they share one read.

        Raises:
            TooManyRequests: the client has no guesses left for this user.
        """
        self._limits.check_guess_allowed(attempt)
        digest = self._digest(attempt, _significant_bytes(attempt, password))
        if digest not in self._cached_results and digest not in self._pending_checks:
            try:
                self._limits.check_bcrypt_allowed(attempt)
            except TooManyRequests:
                # A rejected login still counts as a guess, because the rejection can reveal that the password was
                # wrong. See `_start_check`.
                self._limits.charge_guess(attempt)
                raise
        elif self._cached_results.get(digest) is False:
            elapsed_s = asyncio.get_running_loop().time() % REPEATED_FAILURE_BATCH_S
            await asyncio.sleep(REPEATED_FAILURE_BATCH_S - elapsed_s)

    async def check(self, attempt: LoginAttempt, password: str) -> bool:
        """Return whether the password is correct. An empty password never is, even if it matches the hash.

        Raises:
            TooManyRequests: the login exceeds a limit, so the password was not checked.
        """
        self._limits.check_guess_allowed(attempt)
        raw = _significant_bytes(attempt, password)
        # bcrypt cannot tell the empty password from one that consists of NUL bytes.
        is_empty = not raw.strip(b"\0")
        if is_empty or not attempt.password_hash or len(raw) > PASSWORD_BYTES_MAX:
            self._limits.charge_guess(attempt)
            return False
        digest = self._digest(attempt, raw)
        is_correct = self._cached_results.get(digest)
        if is_correct is None:
            task = self._pending_checks.get(digest) or self._start_check(attempt, raw, digest)
            # The shield lets the check finish even if the client cancels its call. Otherwise such a client could keep
            # the thread busy, and its failed checks would never count against the limits.
            is_correct = await shield(task)
        if is_correct:
            self._limits.record_success(attempt)
        return is_correct

    def _digest(self, attempt: LoginAttempt, password: bytes) -> bytes:
        """Return the cache key for a check. It is an HMAC, so that the cache holds no passwords."""
        return hmac.digest(self._digest_key, attempt.password_hash + password, "sha256")

    def _start_check(self, attempt: LoginAttempt, password: bytes, digest: bytes) -> asyncio.Task[bool]:
        # Count the guess first, because the client can learn something even if bcrypt never runs. If the correct
        # password is cached, it is accepted at once. A rejection or a delay then reveals that the guess was wrong.
        self._limits.charge_guess(attempt)
        self._limits.check_bcrypt_allowed(attempt)
        # If too many checks are waiting, raise TooManyRequests with a retry delay of 1 s.
        reject_if_must_wait(1.0 if len(self._pending_checks) >= PENDING_CHECKS_MAX else 0.0)
        task = self._pending_checks[digest] = asyncio.create_task(self._run_check(attempt, password, digest))
        # Retrieve the exception, or asyncio would log it when all callers have been cancelled.
        task.add_done_callback(lambda _: task.cancelled() or task.exception())
        return task

    async def _run_check(self, attempt: LoginAttempt, password: bytes, digest: bytes) -> bool:
        try:
            async with self._bcrypt_lock:
                # Check the IP address's limit on wrong passwords again, because other password checks may have reached
                # that limit while this one waited for the lock.
                self._limits.check_bcrypt_allowed(attempt)
                future = self._thread.submit(self._environment.check_password, password, attempt.password_hash)
                is_correct = await asyncio.wrap_future(future)
        finally:
            del self._pending_checks[digest]
        if is_correct:
            self._limits.charge_guess(attempt, tokens=-1)  # refund the guess
        else:
            self._limits.record_failure(attempt)
        if len(self._cached_results) >= CACHED_RESULTS_MAX:
            del self._cached_results[next(iter(self._cached_results))]
        self._cached_results[digest] = is_correct
        return is_correct


def _significant_bytes(attempt: LoginAttempt, password: str) -> bytes:
    # etcd lets users set passwords that exceed bcrypt's limit, and ignores the excess bytes. So truncate the password
    # if the hash comes from etcd, whose hashes begin with $2a$.
    return password.encode()[: PASSWORD_BYTES_MAX if attempt.password_hash.startswith(b"$2a$") else None]


def _decode_hash(hashed: str) -> bytes:
    try:
        decoded = base64.b64decode(hashed, validate=True)
    except ValueError:
        decoded = b""
    if not _BCRYPT_HASH.fullmatch(decoded):
        raise InvalidField("hashedPassword", "it must be a bcrypt hash of cost 4 to 16, in base64")
    return decoded
