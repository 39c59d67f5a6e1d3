"""Debian's etcdctl grants, renews, inspects and revokes leases, and attaches keys to them.

The tests run on three real raftkv nodes, and again on etcd 3.4 and 3.5. They share that cluster, and each test keeps
its keys under its own `prefix`. `etcdctl(...)` runs a command that must succeed, and returns its output.
`etcdctl.json(...)` parses the output of `-w json`, and `etcdctl.refused(...)` returns the error of a command that must
fail. `grant` returns the hexadecimal ID of a new lease with that TTL. `running` runs etcdctl in the background during a
block. Its `lines` are the output so far, and its `wait` waits until they meet a condition.

The input of `etcdctl txn` has the comparisons, the success branch and the failure branch, with an empty line after
each.
"""

from __future__ import annotations

import re
import time

import pytest
from click.testing import CliRunner

from raftkv import Client
from raftkv.cli import cli
from tests.compat.running import grant, running
from tests.support.clusters import Cluster, Etcdctl
from tests.support.waiting import until

pytestmark = [pytest.mark.system, pytest.mark.integration]


def test_grant_look_revoke(etcdctl: Etcdctl, prefix: str) -> None:
    lease = grant(etcdctl, 100)
    for key in ("b", "a"):
        assert etcdctl("put", f"{prefix}{key}", "v", f"--lease={lease}") == "OK\n"
    look = etcdctl("lease", "timetolive", lease, "--keys")
    told = re.fullmatch(
        rf"lease {lease} granted with TTL\(100s\), remaining\(\d\ds\), attached keys\(\[(.*)\]\)\n", look
    )
    assert told
    # etcd lists the keys in any order.
    assert sorted(told[1].split()) == [f"{prefix}a", f"{prefix}b"]
    assert f"{lease}\n" in etcdctl("lease", "list")
    assert etcdctl.json("get", f"{prefix}a")["kvs"][0]["lease"] == int(lease, 16)
    before = etcdctl.json("get", f"{prefix}a")["header"]["revision"]
    assert etcdctl("lease", "revoke", lease) == f"lease {lease} revoked\n"
    after = etcdctl.json("get", prefix, "--prefix")
    assert after.get("count", 0) == 0
    # The revocation deletes both keys in one revision.
    assert after["header"]["revision"] == before + 1
    assert etcdctl("lease", "timetolive", lease) == f"lease {lease} already expired\n"
    assert lease not in etcdctl("lease", "list")


def test_a_lease_below_zero(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """A program may choose a negative ID. etcdctl and raftkv's command line both show and accept it with its sign."""
    with Client(raftkv_or_etcd.endpoints, timeout=30) as client:
        client.grant_lease(100, id=-255)
    assert "\n-0000000000000ff\n" in "\n" + etcdctl("lease", "list")
    etcdctl("put", f"{prefix}k", "v", "--lease=-ff")
    assert f"attached keys([{prefix}k])" in etcdctl("lease", "timetolive", "--keys", "--", "-ff")
    ours = CliRunner().invoke(cli, ["lease", "timetolive", "-0000000000000ff", "--keys", *at(raftkv_or_etcd)])
    assert ours.output.startswith("lease -0000000000000ff granted with TTL(100s)")
    assert f"attached keys([{prefix}k])" in ours.output
    revoked = CliRunner().invoke(cli, ["lease", "revoke", "-ff", *at(raftkv_or_etcd)])
    assert revoked.output == "lease -0000000000000ff revoked\n"
    assert etcdctl("get", f"{prefix}k") == ""


def at(raftkv_or_etcd: Cluster) -> list[str]:
    """Return the options that point raftkv's command line at the cluster."""
    return ["--endpoints", ",".join(raftkv_or_etcd.endpoints), "--timeout", "30s"]


def test_unknown_leases(etcdctl: Etcdctl, prefix: str) -> None:
    assert "etcdserver: requested lease not found" in etcdctl.refused("lease", "revoke", "123456789")
    assert "etcdserver: requested lease not found" in etcdctl.refused("put", f"{prefix}k", "v", "--lease=123456789")
    assert etcdctl("lease", "timetolive", "123456789") == "lease 0000000123456789 already expired\n"
    kept = etcdctl.run("lease", "keep-alive", "--once", "123456789")
    assert "expired or revoked" in kept.stdout + kept.stderr or "requested lease not found" in kept.stdout + kept.stderr


def test_times_out_of_bounds(etcdctl: Etcdctl) -> None:
    granted = etcdctl.json("lease", "grant", "1")
    # The shortest TTL is 2 s, and the longest is 9,000,000,000 s.
    assert granted["TTL"] == 2
    assert "etcdserver: too large lease TTL" in etcdctl.refused("lease", "grant", "9000000001")


def test_a_lease_that_is_kept_alive_lives(raftkv_or_etcd: Cluster, etcdctl: Etcdctl, prefix: str) -> None:
    """Two leases of 6 s outlive their TTL while they are renewed, and expire afterwards.

    An etcdctl in the background renews `kept`. Whenever it prints a renewal, the test renews `lease` with a single
    call.
    """
    lease = grant(etcdctl, 6)
    kept = grant(etcdctl, 6)
    with running(raftkv_or_etcd, "lease", "keep-alive", kept) as keeper:
        etcdctl("put", f"{prefix}k", "v", f"--lease={lease}")
        etcdctl("put", f"{prefix}also", "v", f"--lease={kept}")
        count = 1
        # The keeper prints a line every 2 s, so five lines take longer than the TTL.
        while count <= 5:
            keeper.wait(lambda lines, count=count: len(lines) >= count)
            count = len(keeper.lines) + 1
            renewed = time.monotonic()
            assert etcdctl("lease", "keep-alive", "--once", lease) == f"lease {lease} keepalived with TTL(6)\n"
        assert etcdctl("get", prefix, "--prefix", "--print-value-only") == "v\nv\n"
        keeper.process.kill()
    assert set(keeper.lines) == {f"lease {kept} keepalived with TTL(6)"}
    until(lambda: etcdctl("get", f"{prefix}k") == "")
    # The lease expires no earlier than its TTL after the last renewal, and before twice that time.
    assert 6 <= time.monotonic() - renewed < 12
    until(lambda: etcdctl("get", f"{prefix}also") == "")
    assert etcdctl("lease", "timetolive", kept) == f"lease {kept} already expired\n"


def test_a_put_without_lease_detaches_the_key(etcdctl: Etcdctl, prefix: str) -> None:
    """A plain put detaches a key from its lease, whereas a put with `--ignore-lease` leaves it attached."""
    lease = grant(etcdctl, 100)
    etcdctl("put", f"{prefix}kept", "v", f"--lease={lease}")
    etcdctl("put", f"{prefix}gone", "v", f"--lease={lease}")
    etcdctl("put", f"{prefix}kept", "w")
    etcdctl("put", f"{prefix}gone", "w", "--ignore-lease")
    etcdctl("lease", "revoke", lease)
    assert etcdctl("get", prefix, "--prefix", "--keys-only").split() == [f"{prefix}kept"]


def test_a_transaction_puts_under_a_lease(etcdctl: Etcdctl, prefix: str) -> None:
    lease = grant(etcdctl, 100)
    puts = f"put {prefix}a 1 --lease={lease}\nput {prefix}b 2 --lease={lease}\nput {prefix}free 3"
    assert etcdctl("txn", stdin=f'ver("{prefix}a") = "0"\n\n{puts}\n\n\n') == "SUCCESS\n\nOK\n\nOK\n\nOK\n"
    kvs = etcdctl.json("get", prefix, "--prefix")["kvs"]
    assert [pair.get("lease", 0) for pair in kvs] == [int(lease, 16), int(lease, 16), 0]
    assert len({pair["mod_revision"] for pair in kvs}) == 1
    assert len(etcdctl.json("lease", "timetolive", lease, "--keys")["keys"]) == 2
    # A put without a lease detaches the key a, so only b goes with the lease.
    etcdctl("txn", stdin=f'ver("{prefix}a") = "1"\n\nput {prefix}a 4\n\n\n')
    etcdctl("lease", "revoke", lease)
    assert etcdctl("get", prefix, "--prefix", "--keys-only").split() == [f"{prefix}a", f"{prefix}free"]


def test_a_transaction_under_an_unknown_lease_does_nothing(etcdctl: Etcdctl, prefix: str) -> None:
    lease = grant(etcdctl, 100)
    before = etcdctl.json("get", f"{prefix}a")["header"]["revision"]
    story = f'ver("{prefix}a") = "0"\n\nput {prefix}a 1 --lease={lease}\nput {prefix}b 2 --lease=12345\n\n\n'
    assert "etcdserver: requested lease not found" in etcdctl.refused("txn", stdin=story)
    after = etcdctl.json("get", prefix, "--prefix")
    assert after.get("count", 0) == 0
    assert after["header"]["revision"] == before
    assert etcdctl.json("lease", "timetolive", lease, "--keys")["keys"] is None
    # The branch that is not taken asks for no lease.
    other = f'ver("{prefix}a") > "0"\n\nput {prefix}b 2 --lease=12345\n\nput {prefix}a 1 --lease={lease}\n\n'
    assert etcdctl("txn", stdin=other) == "FAILURE\n\nOK\n"


def test_a_transaction_sees_the_keys_of_a_dead_lease_gone(etcdctl: Etcdctl, prefix: str) -> None:
    """A transaction that requires the key to be absent fails while the lease lives, and succeeds after its expiry."""
    lease = grant(etcdctl, 6)
    etcdctl("put", f"{prefix}k", "v", f"--lease={lease}")
    story = f'ver("{prefix}k") = "0"\n\nput {prefix}taken by-me\n\nget {prefix}k\n\n'
    assert etcdctl("txn", stdin=story).startswith("FAILURE")
    until(lambda: etcdctl("txn", stdin=story).startswith("SUCCESS"))
    assert etcdctl("get", f"{prefix}taken", "--print-value-only") == "by-me\n"


def test_leases_are_the_same_seen_from_every_member(etcdctl: Etcdctl, prefix: str) -> None:
    """Each member grants one lease. Every member then lists all three, reports on them, and renews the first."""
    leases = [grant(Etcdctl((endpoint,)), 200) for endpoint in etcdctl.endpoints]
    for endpoint, lease in zip(etcdctl.endpoints, leases, strict=True):
        Etcdctl((endpoint,))("put", f"{prefix}{lease}", "v", f"--lease={lease}")
    for endpoint in etcdctl.endpoints:
        one = Etcdctl((endpoint,))
        # After a linearizable read, this member has applied all grants and puts.
        one("get", f"{prefix}k")
        assert set(leases) <= set(one("lease", "list").split())
        ids = {entry["id"] for entry in one.json("lease", "list")["leases"]}
        assert {int(lease, 16) for lease in leases} <= ids
        for lease in leases:
            look = one.json("lease", "timetolive", lease, "--keys")
            assert look["id"] == int(lease, 16)
            assert look["granted-ttl"] == 200
            assert len(look["keys"]) == 1
            assert 150 < look["ttl"] <= 200
        assert one("lease", "keep-alive", "--once", leases[0]) == f"lease {leases[0]} keepalived with TTL(200)\n"
    # A lease that is revoked through one member is gone for the next.
    Etcdctl(etcdctl.endpoints[:1])("lease", "revoke", leases[-1])
    assert "etcdserver: requested lease not found" in Etcdctl(etcdctl.endpoints[1:2]).refused(
        "put", f"{prefix}late", "v", f"--lease={leases[-1]}"
    )


def test_a_keeper_learns_that_its_lease_is_gone(etcdctl: Etcdctl, raftkv_or_etcd: Cluster) -> None:
    lease = grant(etcdctl, 6)
    with running(raftkv_or_etcd, "lease", "keep-alive", lease) as keeper:
        keeper.wait(lambda lines: lines)
        etcdctl("lease", "revoke", lease)
        keeper.wait(lambda lines: lines[-1] == f"lease {lease} expired or revoked.")
        assert keeper.process.wait(timeout=30) == 0
    gone = etcdctl.json("lease", "timetolive", lease)
    assert gone["id"] == int(lease, 16)
    assert gone["ttl"] == -1
    assert gone["granted-ttl"] == 0
