"""Tokens, the settings of JWTs, and the limits on wrong passwords.

A connection is written "address:port", and a user is identified by the hash of the password. Three token buckets limit
wrong passwords: CONNECTION_GUESSES (5) for a connection and user, USER_GUESSES (10) for an address and user, and
ADDRESS_GUESSES (30) for an address. If one of the first two is empty, even the right password is rejected.
"""

from __future__ import annotations

import asyncio
import base64
import itertools
import threading
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import bcrypt
import jwt
import pytest
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec, ed25519, rsa

from raftkv._pb.state_pb2 import StoredUser
from raftkv.server.auth import guess_limits
from raftkv.server.auth.guess_limits import ADDRESS_GUESSES, CONNECTION_GUESSES, USER_GUESSES, LoginAttempt
from raftkv.server.auth.passwords import Passwords
from raftkv.server.auth.tokens import TokenNewerThanState, Tokens
from raftkv.server.environment import Environment
from raftkv.server.errors import ConfigError, InvalidField, TooManyRequests
from raftkv.server.process.tls import NodeTls
from raftkv.server.settings.config import NodeConfig
from raftkv.server.settings.jwt_settings import load_jwt_settings
from raftkv.state.records.auth import IDENTITY, AuthState
from raftkv.state.store import MemoryStore

USER = StoredUser(name="zoë", id=2, token_key=b"key")
HASH = bcrypt.hashpw(b"right", bcrypt.gensalt(4))


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A directory with a private key for each signing method, and NAME.pub for each public key.

    The key "locked" is encrypted, and "HS256" is a secret of 32 bytes. The PEM files of the private keys have the byte
    order mark and the line endings of Windows.
    """
    directory, pem = tmp_path_factory.mktemp("keys"), serialization.Encoding.PEM
    made: dict[str, Any] = {name: ec.generate_private_key(ec.SECP256R1()) for name in ("ES256", "locked")}
    made |= {"RS256": rsa.generate_private_key(65537, 2048), "EdDSA": ed25519.Ed25519PrivateKey.generate()}
    for name, key in made.items():
        lock = serialization.BestAvailableEncryption(b"p") if name == "locked" else serialization.NoEncryption()
        text = key.private_bytes(pem, serialization.PrivateFormat.PKCS8, lock).decode()
        (directory / name).write_text(text, encoding="utf-8-sig", newline="\r\n")
        public = key.public_key().public_bytes(pem, serialization.PublicFormat.SubjectPublicKeyInfo)
        (directory / f"{name}.pub").write_bytes(public)
    (directory / "HS256").write_bytes(bytes(range(200, 232)))
    return directory


@pytest.mark.parametrize("method", ["simple", "RS256", "ES256", "EdDSA", "HS256"])
def test_a_token_is_valid_at_every_node_of_its_cluster_for_its_time(method: str, keys: Path) -> None:
    text = f"jwt,priv-key={keys / method},pub-key={keys / method}.pub,sign-method={method},ttl=1m"
    settings = load_jwt_settings(method if method == "simple" else text)
    now = 1000.0
    # `here` and `there` are nodes of cluster 1, and `foreign` is a node of cluster 2. A token is valid for 60 s.
    here, there, foreign = (Tokens(cluster, 60, settings, lambda: now) for cluster in (1, 1, 2))
    auth = AuthState(MemoryStore())

    # The token is issued at auth revision 5, which the state of the other node has not reached yet.
    token = here.issue(USER, 5, start_id=0)
    with pytest.raises(TokenNewerThanState):
        there.identity_of(token, auth)
    auth.revision = 5
    assert there.identity_of(token, auth) is None, "its user is gone"

    # The user exists now, but foreign, unsigned, altered, malformed and truncated tokens are invalid.
    auth.users[USER.name] = auth.users_by_id[USER.id] = USER
    unsigned = jwt.encode({"username": USER.name, "revision": 5, "exp": 2000, "aud": "1"}, None, "none")
    altered = token[:-9] + ("1" if token[-9] == "0" else "0") + token[-8:]
    for bad in (
        foreign.issue(USER, 5, start_id=0),
        unsigned,
        altered,
        "é.\udcff.",
        *(token[:size] for size in range(len(token))),
    ):
        assert there.identity_of(bad, auth) is None

    now += 59
    assert there.identity_of(token, auth) == IDENTITY.pack(USER.id, 5)
    now += 59
    assert bool(there.identity_of(token, auth)) == (method == "simple"), "use renews only a simple token"
    now += 60
    assert there.identity_of(token, auth) is None
    assert here.identity_of(token, auth) is None


@pytest.mark.parametrize(
    ("options", "problem"),
    [
        ("sign-method=RS256", "must be simple, or jwt"),
        ("priv-key=ES256,sign-method=none", "sign-method must be one of"),
        ("priv-key=missing,sign-method=ES256", "missing cannot be read"),
        ("priv-key=locked,sign-method=ES256", "is encrypted"),
        ("priv-key=ES256,sign-method=RS256", "not a private key for RS256"),
        ("priv-key=ES256.pub,sign-method=ES256", "not a private key for ES256"),
        ("priv-key=ES256,pub-key=locked.pub,sign-method=ES256", "not the public key"),
        ("priv-key=HS256,sign-method=HS512", "needs at least 64"),
        ("priv-key=HS256,sign-method=HS256,ttl=5", "must be a duration"),
    ],
)
def test_bad_settings_are_named(options: str, problem: str, keys: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.chdir(keys)
    with pytest.raises(ConfigError, match=problem):
        load_jwt_settings(f"jwt,{options}")


@pytest.fixture
def checks(monkeypatch: pytest.MonkeyPatch) -> list[bytes]:
    """The passwords that bcrypt has checked."""
    seen = []
    original = bcrypt.checkpw

    def checkpw(password: bytes, hashed: bytes) -> bool:
        assert threading.current_thread() is not threading.main_thread()
        seen.append(password)
        return original(password, hashed)

    monkeypatch.setattr(bcrypt, "checkpw", checkpw)
    return seen


@pytest.fixture
def checker(monkeypatch: pytest.MonkeyPatch, checks: list[bytes]) -> Iterator[Passwords]:
    """A node's password checker, whose token buckets do not refill during a test."""
    monkeypatch.setattr(guess_limits, "GUESSES_PER_S", 1e-4)
    made = Passwords(4, Environment.real(NodeTls(NodeConfig(name="n1", data_dir=Path("n1")))))
    yield made
    made.close()


async def log_in(checker: Passwords, connection: str, password: str, password_hash: bytes = HASH) -> bool | None:
    """Return whether the password is correct, or None if the login was rejected without a check."""
    try:
        return await checker.check(LoginAttempt(connection, password_hash), password)
    except TooManyRequests:
        return None


async def guess_and_reconnect(checker: Passwords, password_hash: bytes = HASH) -> list[bool | None]:
    """Try 100 wrong passwords from the address "a", each on a new connection."""
    return await asyncio.gather(*(log_in(checker, f"a:{port}", str(port), password_hash) for port in range(100, 200)))


async def test_a_repeated_password_is_checked_once(checker: Passwords, checks: list[bytes]) -> None:
    for _ in range(2):
        outcomes = await asyncio.gather(*(log_in(checker, "a:1", each) for each in ["wrong", "right"] * 50))
        assert outcomes == [False, True] * 50
    assert checks == [b"wrong", b"right"]


async def test_guesses_are_limited_for_their_address_only(checker: Passwords, checks: list[bytes]) -> None:
    assert await log_in(checker, "a:1", "right")
    assert await guess_and_reconnect(checker) == [False] * USER_GUESSES + [None] * (100 - USER_GUESSES)
    assert await log_in(checker, "a:2", "right") is None
    assert await log_in(checker, "b:1", "right")
    # Guesses at 20 other users empty the bucket of the address, which bounds the number of bcrypt checks.
    others = [await checker.hash("right", "") for _ in range(20)]
    await asyncio.gather(*(guess_and_reconnect(checker, other) for other in others))
    # The one further check is that of the right password, whose result is cached.
    assert len(checks) == 1 + ADDRESS_GUESSES


async def test_a_guessing_connection_locks_out_only_itself(checker: Passwords) -> None:
    outcomes = await asyncio.gather(*(log_in(checker, "a:1", str(number)) for number in range(100)))
    assert outcomes == [False] * CONNECTION_GUESSES + [None] * (100 - CONNECTION_GUESSES)
    assert await log_in(checker, "a:2", "right")
    assert await log_in(checker, "a:1", "right") is None


async def test_a_reconnecting_guesser_spares_running_clients_and_other_users(checker: Passwords) -> None:
    """A guesser at address "a" attacks six users, and a client at the same address has logged in as one of them."""
    assert await log_in(checker, "a:1", "right")
    bystander, *targets = [await checker.hash("right", "") for _ in range(6)]
    for target in (HASH, *targets):
        await guess_and_reconnect(checker, target)
    # The last tokens of the address are reserved for users without a recent wrong password.
    assert await log_in(checker, "a:2", "right", bystander)
    # A connection that has logged in before may overdraw the empty bucket of its user by one guess.
    assert await log_in(checker, "a:1", "right")
    # A wrong guess uses that allowance up, whether or not its password is checked.
    assert not await log_in(checker, "a:1", "wrong")
    assert await log_in(checker, "a:1", "right") is None, "an earlier login allows only one extra guess"


async def test_only_a_repeated_wrong_password_is_delayed(checker: Passwords) -> None:
    """`throttle` delays a login whose password has already been found wrong, and returns at once otherwise."""
    for password in ("right", "wrong"):
        await log_in(checker, "a:1", password)
        throttling = asyncio.create_task(checker.throttle(LoginAttempt("a:1", HASH), password))
        await asyncio.sleep(0)
        assert throttling.done() == (password == "right")
        await throttling


async def test_a_user_who_does_not_exist_looks_like_one_who_does(checker: Passwords, checks: list[bytes]) -> None:
    """The outcomes of guesses and the number of bcrypt checks must not reveal whether a user exists."""
    # A user who does not exist has no stored hash. The two rounds use different addresses and different passwords.
    for host, name, stored, first_password in (("a", "known", HASH, 0), ("b", "unknown", b"", 100)):
        connection = f"{host}:1"
        attempts = [(name, stored)] * 7 + [(f"nobody{number}", b"") for number in range(12)]
        checks.clear()
        outcomes = [
            await log_in(checker, connection, str(password), checker.attempt(connection, *attempt).password_hash)
            for password, attempt in enumerate(attempts, first_password)
        ]
        # Five of the seven guesses at the user are checked. Each of the twelve other names has a bucket of its own.
        assert outcomes == [False] * 5 + [None] * 2 + [False] * 12
        assert len(checks) == 5 + 12


async def test_odd_passwords_and_hashes(checker: Passwords) -> None:
    """`hash(password, given)` hashes the password, or else accepts `given`, a bcrypt hash in base64."""
    assert await checker.hash("", base64.b64encode(HASH).decode()) == HASH
    # The empty password fails although it matches its hash, and so do the NUL bytes that bcrypt takes for it.
    hashed = await checker.hash("", "")
    assert [await log_in(checker, "b:1", each, hashed) for each in ("", "\0", "\0\0")] == [False] * 3
    # A NUL byte and bcrypt's maximum of 72 bytes work, and a further character counts.
    for password in ("a\0b", "é" * 36):
        hashed = await checker.hash(password, "")
        assert [await log_in(checker, "a:1", each, hashed) for each in (password, password + "x")] == [True, False]
    # A user without a stored hash cannot log in with the empty password.
    assert await log_in(checker, "a:1", "", b"") is False
    # A password of 74 bytes, a hash that is not base64, and a hash with the enormous cost 31 are rejected.
    for password, given in (("é" * 37, ""), ("", "é"), ("", base64.b64encode(HASH.replace(b"$04", b"$31")).decode())):
        with pytest.raises(InvalidField):
            await checker.hash(password, given)


@pytest.mark.parametrize("method", ["simple", "ES256"])
def test_a_token_is_valid_only_for_the_start_of_the_cluster_that_issued_it(method: str, keys: Path) -> None:
    """Two starts from one backup have the same cluster ID, users and keys. A start id of 0 is a cluster of 0.11.0."""
    text = f"jwt,priv-key={keys / method},pub-key={keys / method}.pub,sign-method={method}"
    settings = load_jwt_settings(method if method == "simple" else text)
    auth = AuthState(MemoryStore())
    auth.revision = 5
    auth.users[USER.name] = auth.users_by_id[USER.id] = USER
    for issued_by, auth.start_id in itertools.product((0, 7, 8), repeat=2):
        tokens = Tokens(1, 60, settings, lambda: 1000.0)
        identity = tokens.identity_of(tokens.issue(USER, 5, issued_by), auth)
        assert (identity is not None) == (issued_by == auth.start_id)
    if settings:
        # A program that has the key can still sign its own tokens.
        claims = {"username": USER.name, "revision": 5, "exp": 2000, "aud": "1"}
        assert tokens.identity_of(jwt.encode(claims, settings.signing_key, method), auth) is not None
