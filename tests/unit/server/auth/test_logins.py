"""Tokens, the settings of JWTs, and the limits on wrong passwords."""

from __future__ import annotations

import asyncio
import base64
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
from raftkv.state.auth import IDENTITY, AuthState
from raftkv.state.store import MemoryStore

USER = StoredUser(name="zoë", id=2, token_key=b"key")
HASH = bcrypt.hashpw(b"right", bcrypt.gensalt(4))


@pytest.fixture(scope="module")
def keys(tmp_path_factory: pytest.TempPathFactory) -> Path:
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
    settings, now = load_jwt_settings(method if method == "simple" else text), 1000.0
    here, there, foreign = (Tokens(cluster, 60, settings, lambda: now) for cluster in (1, 1, 2))
    auth, token = AuthState(MemoryStore()), here.issue(USER, 5)
    with pytest.raises(TokenNewerThanState):
        there.identity_of(token, auth)
    auth.revision = 5
    assert there.identity_of(token, auth) is None, "its user is gone"
    auth.users[USER.name] = auth.users_by_id[USER.id] = USER
    unsigned = jwt.encode({"username": USER.name, "revision": 5, "exp": 2000, "aud": "1"}, None, "none")
    altered = token[:-9] + ("1" if token[-9] == "0" else "0") + token[-8:]
    for bad in (foreign.issue(USER, 5), unsigned, altered, "é.\udcff.", *(token[:size] for size in range(len(token)))):
        assert there.identity_of(bad, auth) is None
    now += 59
    assert there.identity_of(token, auth) == IDENTITY.pack(2, 5)
    now += 59
    assert bool(there.identity_of(token, auth)) == (method == "simple"), "use renews only a simple token"
    now += 60
    assert there.identity_of(token, auth) is here.identity_of(token, auth) is None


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
    seen, original = [], bcrypt.checkpw

    def checkpw(password: bytes, hashed: bytes) -> bool:
        assert threading.current_thread() is not threading.main_thread()
        seen.append(password)
        return original(password, hashed)

    monkeypatch.setattr(bcrypt, "checkpw", checkpw)
    return seen


@pytest.fixture
def checker(monkeypatch: pytest.MonkeyPatch, checks: list[bytes]) -> Iterator[Passwords]:
    monkeypatch.setattr(guess_limits, "GUESSES_PER_S", 1e-4)  # no bucket fills during a test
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
    others = [await checker.hash("right", "") for _ in range(20)]
    await asyncio.gather(*(guess_and_reconnect(checker, other) for other in others))
    assert len(checks) == 1 + ADDRESS_GUESSES


async def test_a_guessing_connection_locks_out_only_itself(checker: Passwords) -> None:
    outcomes = await asyncio.gather(*(log_in(checker, "a:1", str(number)) for number in range(100)))
    assert outcomes == [False] * CONNECTION_GUESSES + [None] * (100 - CONNECTION_GUESSES)
    assert await log_in(checker, "a:2", "right")
    assert await log_in(checker, "a:1", "right") is None


async def test_a_reconnecting_guesser_spares_running_clients_and_other_users(checker: Passwords) -> None:
    assert await log_in(checker, "a:1", "right")
    bystander, *targets = [await checker.hash("right", "") for _ in range(6)]
    for target in (HASH, *targets):
        await guess_and_reconnect(checker, target)
    assert await log_in(checker, "a:2", "right", bystander)
    assert await log_in(checker, "a:1", "right")
    assert not await log_in(checker, "a:1", "wrong")
    assert await log_in(checker, "a:1", "right") is None, "an earlier login allows only one extra guess"


async def test_only_a_repeated_wrong_password_is_delayed(checker: Passwords) -> None:
    for password in ("right", "wrong"):
        await log_in(checker, "a:1", password)
        throttling = asyncio.create_task(checker.throttle(LoginAttempt("a:1", HASH), password))
        await asyncio.sleep(0)
        assert throttling.done() == (password == "right")
        await throttling


async def test_a_user_who_does_not_exist_looks_like_one_who_does(checker: Passwords, checks: list[bytes]) -> None:
    outcomes = {}
    for host, name, stored in (("a", "known", HASH), ("b", "unknown", b"")):
        attempts = [(name, stored)] * 7 + [(f"nobody{number}", b"") for number in range(12)]
        checks.clear()
        outcomes[name] = (
            [
                await log_in(checker, f"{host}:1", str(number), checker.attempt(f"{host}:1", *attempt).password_hash)
                for number, attempt in enumerate(attempts, 100 * len(outcomes))
            ],
            len(checks),
        )
    assert outcomes["known"] == outcomes["unknown"] == ([False] * 5 + [None] * 2 + [False] * 12, 17)


async def test_odd_passwords_and_hashes(checker: Passwords) -> None:
    assert await checker.hash("", base64.b64encode(HASH).decode()) == HASH
    for password in ("", "a\0b", "é" * 36):
        hashed = await checker.hash(password, "")
        assert [await log_in(checker, "a:1", each, hashed) for each in (password, password + "x")] == [True, False]
    assert await log_in(checker, "a:1", "", b"") is False
    for password, given in (("é" * 37, ""), ("", "é"), ("", base64.b64encode(HASH.replace(b"$04", b"$31")).decode())):
        with pytest.raises(InvalidField):
            await checker.hash(password, given)
