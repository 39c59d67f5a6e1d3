"""What an operator learns from a real node about changes, refusals and the certificates of clients.

`ask_raftkv(endpoint, ...)` runs a command, and returns its exit code, stdout and stderr. `metric(address, name,
**labels)` returns the sum of a metric's samples. `Authority(folder).issue(name)` makes a certificate for that user
name.
"""

import logging
import os
from datetime import timedelta

import pytest

from raftkv import TLS, Client, PermissionDenied, RaftkvError, Unauthenticated
from raftkv.local.certificates import Authority
from tests.support.commands import ask_raftkv
from tests.support.nodes import Nodes, facts, http, metric
from tests.support.waiting import until

pytestmark = pytest.mark.integration
PASSWORD = "pa55-w0rd"


@pytest.fixture
def nodes(tmp_path):
    with Nodes(tmp_path, 1) as nodes:
        yield nodes


def secure(nodes, *flags, tls=None):
    """Start the nodes, and enable authentication with the users root and shop. shop may read and write shop/."""
    for name in nodes.names:
        nodes.start(name, "--bcrypt-cost=4", *flags)
    with Client(nodes.endpoints, tls=tls, timeout=60) as client:
        for user in ("root", "shop"):
            client.auth.add_user(user, PASSWORD)
            client.auth.add_role(user)
            client.auth.grant_role(user, user)
        client.auth.grant_permission("shop", "readwrite", "shop/", prefix=True)
        client.auth.enable()


def connect(nodes, user, password=PASSWORD, **options):
    return Client(nodes.endpoints, user=user, password=password, timeout=60, **options)


def logged(nodes, event, **fields):
    """Return the lines of that event in n1's log that have these fields."""
    return [each for each in facts(nodes, "n1", event) if fields.items() <= each.items()]


def test_changes_and_backups_are_logged_with_user_address_and_result(nodes, tmp_path):
    secure(nodes)
    for words in (
        "user grant-role shop root",
        "user grant-role nobody root",
        f"snapshot save {tmp_path}/backup",
        f"member add n2 --learner --peer-urls http://{nodes.peer['n2']}",
        "member remove n2",
        "auth disable",
    ):
        ask_raftkv(nodes.client["n1"], *words.split(), "--user", f"root:{PASSWORD}")
    # A node that joins through the peer port is added without a user. Its line is the last, so the log is then
    # complete.
    nodes.start("n2", "--join", nodes.peer["n1"])
    until(lambda: logged(nodes, "audit", method="MemberAdd", user="", subject="n2", result="OK"))
    lines = logged(nodes, "audit", user="root")
    assert [(each["method"], each.get("subject"), each["result"]) for each in lines] == [
        ("UserGrantRole", "shop", "OK"),
        ("UserGrantRole", "nobody", "USER_NOT_FOUND"),
        ("Snapshot", None, "OK"),
        ("MemberAdd", "n2", "OK"),
        ("MemberRemove", None, "OK"),
        ("AuthDisable", None, "OK"),
    ]
    assert all(each["address"].startswith("127.0.0.1:") for each in lines)
    # The permission that `secure` has granted is logged with its range.
    assert logged(nodes, "audit", role="shop", permission="READWRITE", key="shop/", range_end="shop0")
    assert PASSWORD not in nodes.log("n1")


def test_refusals_are_counted_on_every_path_and_logged_at_a_bounded_rate(nodes):
    """Two logins fail, 52 calls of shop are denied, and a token is invalid. All are logged, but not every repetition.

    The log never has a denied key or the password, even if the password was typed as the user name or the token.
    """
    secure(nodes)
    for user, password in (("shop", PASSWORD + "!"), (PASSWORD, "shop")):
        with connect(nodes, user, password) as client, pytest.raises(Unauthenticated):
            client.get("shop/k")
    with connect(nodes, "shop") as shop:
        for call in (*[lambda: shop.put("private", "")] * 50, shop.auth.disable):
            with pytest.raises(PermissionDenied):
                call()
        with pytest.raises(PermissionDenied), shop.watch("private") as watch:
            next(iter(watch))
    assert http(nodes.client["n1"], "/v3/kv/range", {"key": "YQ=="}, token=PASSWORD)[0] == 401
    until(lambda: logged(nodes, "login_needed", reason="INVALID_AUTH_TOKEN"))
    # The name of an unknown user is left out, because it may be a password.
    assert {each["user"] for each in logged(nodes, "login_failed")} == {"shop", ""}
    denied = logged(nodes, "call_denied", user="shop")
    # The blocking `watch` first reads the revision of its key.
    assert {each["method"] for each in denied} == {"Put", "AuthDisable", "Range", "Watch"}
    assert len(denied) < 10
    assert metric(nodes.client["n1"], "raftkv_auth_failures_total", event="call_denied") >= 52
    assert not logged(nodes, "audit", method="AuthDisable")
    assert PASSWORD not in nodes.log("n1")
    assert "private" not in nodes.log("n1")


@pytest.mark.parametrize("flags", [(), ("--strict-auth",)])
def test_a_passing_check_is_no_refusal(nodes, flags):
    """`raftkv health` and `raftkv doctor` cause no counted failure, as root, as shop, or without a user.

    With --strict-auth, the commands need a user.
    """
    secure(nodes, f"--listen-metrics={nodes.spare}", *flags)
    before = metric(nodes.spare, "raftkv_auth_failures_total")
    for login in (f"--user=root:{PASSWORD}", f"--user=shop:{PASSWORD}", *([] if flags else [""])):
        for command in ("health", "health --cluster", "doctor"):
            code, output, *_ = ask_raftkv(nodes.client["n1"], *f"{command} {login}".split())
            assert code == 0, output
            assert metric(nodes.spare, "raftkv_auth_failures_total") == before, (command, login, nodes.log("n1"))
    assert not logged(nodes, "call_denied")


@pytest.mark.parametrize("log_format", ["json", "console"])
def test_a_name_cannot_forge_a_line(nodes, log_format):
    """Six role names have a line break or a control character. Each stays in the printable line of its `RoleAdd`."""
    nodes.start("n1", f"--log-format={log_format}")
    with Client(nodes.endpoints, timeout=60) as client:
        for separator in "\n\r\x0b\x85\u2028\x1b":
            client.auth.add_role(f"a{separator}forged")
    until(lambda: nodes.log("n1").count("forged") == 6)
    assert all(line.isprintable() and "RoleAdd" in line for line in nodes.log("n1").split("\n") if "forged" in line)


def test_an_expired_certificate_is_named_to_root_and_the_sdk_says_why_it_is_refused(nodes, tmp_path, caplog):
    """The certificate of shop expires while shop is connected, and a restart of the node then ends that connection.

    Doctor reports both stages to every caller, but only root sees the certificate's name and the client's address.
    """
    authority = Authority(tmp_path / "certificates")
    own, root, other = map(authority.issue, ("n1", "root", "other"))
    flags = f"--cert-file={own.cert}", f"--key-file={own.key}", f"--trusted-ca-file={own.ca}", "--client-cert-auth"

    def tls(files):
        return TLS(ca=files.ca, cert=files.cert, key=files.key)

    def doctor(files, *login):
        words = "doctor", "-o", "json", "--cacert", files.ca, "--cert", files.cert, "--key", files.key
        return ask_raftkv(nodes.client["n1"], *words, *login)[1]

    secure(nodes, *flags, tls=tls(root))
    assert "client_certificate" not in doctor(root)
    with Client(nodes.endpoints, tls=tls(authority.issue("shop", valid_for=timedelta(seconds=6)))) as shop:
        shop.put("shop/k", "")
        # The open connection outlives the certificate, and keeps working.
        until(lambda: "client_certificate_outlived" in doctor(other))
        assert "client_certificate_expired" not in doctor(root)
        assert "'shop'" in doctor(root)
        assert "'shop'" in doctor(other, f"--user=root:{PASSWORD}")
        assert "shop" not in doctor(other)
        shop.put("shop/k", "")
        # After the restart, the handshake fails, and the SDK logs the reason.
        nodes.stop("n1")
        nodes.start("n1", *flags)
        until(lambda: any(e.levelno == logging.WARNING and "certificate expired" in e.message for e in caplog.records))
        with pytest.raises(RaftkvError):
            shop.get("shop/k", timeout=0.2)
    until(lambda: "client_certificate_expired" in doctor(other))
    assert "most recently 127.0.0.1" in doctor(root)
    assert "most recently" not in doctor(other)


def test_the_jwt_key_changes_with_a_restart_of_all_nodes(tmp_path):
    """A client whose token was signed with the old key logs in again by itself, and keeps its lock and its watch."""
    (key := tmp_path / "jwt").write_text(os.urandom(32).hex())
    flag = f"--auth-token=jwt,priv-key={key},sign-method=HS256"
    with Nodes(tmp_path, 3) as nodes:
        secure(nodes, flag)
        with connect(nodes, "shop") as shop, shop.lock("shop/lock", ttl=120) as lock, shop.watch("shop/k") as watch:
            key.write_text(os.urandom(32).hex())
            for name in nodes.names:
                nodes.stop(name)
            for name in nodes.names:
                nodes.start(name, flag)
            shop.put("shop/k", "new", guards=[lock])
            assert next(iter(watch)).value == b"new"
