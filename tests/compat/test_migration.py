"""Moves data from a real etcd (3.4 or 3.5) to a real raftkv node and back, as docs/operate/migrating.md describes.

`store.serving(program, data_dir)` runs one server during a block, where `store.etcd` is etcd and `NODE` is raftkv. Each
data directory has a name under the test's folder.
"""

from __future__ import annotations

import contextlib
import random
import subprocess

import grpc
import pytest

from raftkv import Client
from raftkv._pb import auth_pb2, kv_pb2, lease_pb2, watch_pb2
from raftkv.raft.types import ConfState, SnapshotMeta
from raftkv.state.layout.keys import STATE_KEY, StateHeader
from tests.support.clusters import Etcdctl, etcd_program, get_json
from tests.support.commands import NODE, run_raftkv
from tests.support.kinds import ETCDS
from tests.support.ports import own_port
from tests.support.waiting import until
from tests.unit.state.driver import Driver
from tests.unit.storage.backups import write_backup

pytestmark = [pytest.mark.system, pytest.mark.integration]

KEYS = [b"\0", b"a\0\xff", b"\xff\xff", *(b"team/%d" % number for number in range(40))]
PASSWORDS = {"root": "secret", "anna": "pässwort", "long": "x" * 72 + "etcd ignores the rest"}


class Store:
    """One address, at which etcd and raftkv serve in turn. `kind` is the version of etcd, where "etcd" is 3.4."""

    def __init__(self, folder, kind):
        self.etcd = [etcd_program(kind, "etcd")]
        self.etcdctl = etcd_program(kind, "etcdctl")
        self.etcdutl = Etcdctl((), program=etcd_program(kind, "etcdutl"))
        self.folder = folder
        self.address = f"127.0.0.1:{own_port()}"
        self.peer = f"http://127.0.0.1:{own_port()}"
        self.kind = kind
        self.metadata = ()

    def flags(self, data_dir):
        """Return the flags that name the only member and its data directory, for a server or for a restore."""
        return ["--name=a", f"--data-dir={self.folder / data_dir}", f"--initial-cluster=a={self.peer}"]

    @contextlib.contextmanager
    def serving(self, program, data_dir):
        urls = [f"--{flag}-client-urls=http://{self.address}" for flag in ("listen", "advertise")]
        urls += [f"--{flag}-peer-urls={self.peer}" for flag in ("listen", "initial-advertise")]
        command = [*program, *self.flags(data_dir), *urls, "--bcrypt-cost=4"]
        with (self.folder / f"{data_dir}.log").open("ab") as log:
            process = subprocess.Popen(command, stdout=log, stderr=log)
        try:
            until(lambda: get_json(self.address, "/health").get("health") == "true")
            with grpc.insecure_channel(self.address, [("grpc.use_local_subchannel_pool", 1)]) as self.channel:
                self.metadata = ()
                yield
        finally:
            process.kill()
            process.wait()

    def call(self, service, name, /, **fields):
        """Make a gRPC call as the user who has logged in, and return the response."""
        module = {"KV": kv_pb2, "Lease": lease_pb2, "Auth": auth_pb2}[service]
        method = module.DESCRIPTOR.services_by_name[service].methods_by_name[name]
        request = getattr(module, method.input_type.name)(**fields)
        send = self.channel.unary_unary(f"/etcdserverpb.{service}/{name}")
        raw = send(request.SerializeToString(), timeout=30, metadata=self.metadata)
        return getattr(module, method.output_type.name).FromString(raw)

    def attempt(self, service, name, /, **fields):
        """Return the response without its header, or the text of the error."""
        try:
            response = self.call(service, name, **fields)
        except grpc.RpcError as error:
            return error.details()
        response.ClearField("header")
        return response

    def log_in(self, name):
        self.metadata = ()
        self.metadata = (("token", self.call("Auth", "Authenticate", name=name, password=PASSWORDS[name]).token),)

    def revision(self):
        return self.call("KV", "Range", key=b"any").header.revision

    def events(self, first):
        """Return all events from a revision on, or the compact revision."""
        last = self.revision()
        events = []
        create = dict(key=b"\0", range_end=b"\0", start_revision=first, prev_kv=True)  # noqa: C408
        request = watch_pb2.WatchRequest(create_request=create).SerializeToString()
        stream = self.channel.stream_stream("/etcdserverpb.Watch/Watch")(iter([request]), 30, self.metadata)
        for response in map(watch_pb2.WatchResponse.FromString, stream):
            events += [(event.type, event.kv, event.prev_kv) for event in response.events]
            if response.canceled or (events and events[-1][1].mod_revision == last):
                stream.cancel()
                return response.compact_revision or events
        raise AssertionError("the watch has ended")

    def save(self, name):
        """Save a snapshot with etcdctl, and return its path."""
        Etcdctl((self.address,), ("--user=root:secret",) if self.metadata else (), self.etcdctl)(
            "snapshot", "save", str(self.folder / name)
        )
        return self.folder / name

    def restore_for_etcd(self, file):
        """Create the data directory `back`, and return the revision that etcdutl finds in the file."""
        self.etcdutl(
            "snapshot", "restore", str(file), *self.flags("back"), f"--initial-advertise-peer-urls={self.peer}"
        )
        return self.etcdutl.json("snapshot", "status", str(file))["revision"]


@pytest.fixture(params=ETCDS)
def store(request, tmp_path):
    return Store(tmp_path, request.param)


def raftkv(*arguments):
    """Run a command of raftkv, which must succeed."""
    return run_raftkv(*arguments, code=0)


def add_users(store):
    """Add the users of `PASSWORDS` and the user "machine", who has no password. Then enable authentication."""
    for name, password in PASSWORDS.items():
        # Debian's 3.5.30 refuses to set more than 72 bytes, but ignores the rest in a login too.
        store.call("Auth", "UserAdd", name=name, password=password if store.kind == "etcd" else password[:72])
    store.call("Auth", "UserAdd", name="machine", options={"no_password": True})
    store.call("Auth", "UserGrantRole", user="root", role="root")
    store.call("Auth", "AuthEnable")


def random_history(store, choose, steps):
    """Change keys, leases and permissions, and compact. Return the compact revision."""
    compact_revision = 0
    for step in range(steps):
        key = choose.choice(KEYS)
        lease = choose.choice((1, 2, -3, 2**63 - 1))
        role = choose.choice("rstu")
        put = {
            "key": key,
            "value": choose.randbytes(choose.choice((0, 9, 900, 9000))),
            "lease": choose.choice((0, lease)),
        }
        delete = {"key": key, "range_end": choose.choice((b"", key + b"z"))}
        both = [
            {"request_delete_range": {"key": key + b"/"}},
            {"request_put": put},
            {"request_put": {"key": key + b"//"}},
        ]
        permission = {"permType": choose.randrange(3), "key": key, "range_end": choose.choice((b"", b"\0", key + b"z"))}
        calls = [
            *[("KV", "Put", put)] * 8,
            *[("KV", "DeleteRange", delete), ("KV", "Txn", {"success": both})] * 2,
            *[("Lease", "LeaseGrant", {"ID": lease, "TTL": choose.randint(600, 900)})] * 2,
            ("Lease", "LeaseRevoke", {"ID": lease}),
            ("Auth", "RoleAdd", {"name": role}),
            ("Auth", "RoleGrantPermission", {"name": role, "perm": permission}),
            ("Auth", "UserGrantRole", {"user": choose.choice(("anna", "machine")), "role": role}),
        ]
        service, name, fields = choose.choice(calls)
        store.attempt(service, name, **fields)
        if service == "Auth":
            store.log_in("root")
        if step == steps // 2:
            compact_revision = store.revision() - choose.randrange(20)
            store.call("KV", "Compact", revision=compact_revision, physical=choose.random() < 0.5)
    store.call("KV", "Put", key=b"last")
    return compact_revision


def everything(store, compact_revision):
    """Return all that a client can find out, except remaining TTLs.

    That is the events, the keys at each revision (under that revision's number), the leases, the users and roles, and
    what each kind of caller may read.
    """
    store.log_in("root")
    seen = {"revision": store.revision(), "too old": store.events(1), "events": store.events(compact_revision + 1)}
    for revision in range(compact_revision - 1, seen["revision"] + 2):
        seen[revision] = store.attempt("KV", "Range", key=b"\0", range_end=b"\0", revision=revision)
    for lease in store.call("Lease", "LeaseLeases").leases:
        found = store.call("Lease", "LeaseTimeToLive", ID=lease.ID, keys=True)
        seen["lease", lease.ID] = found.grantedTTL, sorted(found.keys)
    for name in store.call("Auth", "UserList").users:
        seen["user", name] = store.attempt("Auth", "UserGet", name=name)
    for name in store.call("Auth", "RoleList").roles:
        seen["role", name] = store.attempt("Auth", "RoleGet", role=name)
    seen["no password"] = isinstance(store.attempt("Auth", "Authenticate", name="machine"), str)
    store.log_in("long")
    store.log_in("anna")
    seen["anna"] = [store.attempt("KV", "Range", key=key) for key in KEYS]
    store.metadata = ()
    seen["nobody"] = store.attempt("KV", "Range", key=b"last")
    store.log_in("root")
    return seen


@pytest.mark.parametrize("seed", range(2))
def test_a_round_trip_changes_nothing(store, tmp_path, seed):
    """After 300 random steps on either server, clients see exactly the same on the other server."""
    choose = random.Random(seed)
    with store.serving(store.etcd, "etcd"):
        add_users(store)
        store.log_in("root")
        compact_revision = random_history(store, choose, 300)
        before = everything(store, compact_revision)
        snapshot = store.save("from-etcd")
    key_count = before[before["revision"]].count
    assert f", {before['revision']}, {key_count}, " in raftkv("snapshot", "status", snapshot).stdout
    assert (
        f"{key_count} keys" in raftkv("snapshot", "restore", snapshot, "--keep-revision", *store.flags("raftkv")).stdout
    )
    with store.serving(NODE, "raftkv"):
        assert everything(store, compact_revision) == before
        compact_revision = random_history(store, choose, 300)
        before = everything(store, compact_revision)
        backup = store.save("backup")
    assert raftkv("snapshot", "export", backup, tmp_path / "to-etcd").stderr == ""
    # etcd can restore both the exported file and the backup that etcdctl has saved from raftkv. Each seed tries one.
    assert store.restore_for_etcd(backup if seed else tmp_path / "to-etcd") == before["revision"]
    with store.serving(store.etcd, "back"):
        assert everything(store, compact_revision) == before
        # etcd can also change and compact the database that raftkv has written.
        random_history(store, choose, 50)


def test_a_change_to_the_empty_password_keeps_its_meaning(store, tmp_path):
    """A change to the empty password opens the account on etcd 3.4, but locks it on 3.5 and on raftkv.

    anna's password is emptied on etcd, and that of the user "long" on raftkv. raftkv rejects every empty password,
    but each account is as it was when it is back on etcd.
    """

    def empty(name):
        """Change a user's password to the empty one, and return a snapshot."""
        store.log_in("root")
        store.call("Auth", "UserChangePassword", name=name)
        return store.save(name)

    def can_log_in(name, password=""):
        store.metadata = ()
        return not isinstance(store.attempt("Auth", "Authenticate", name=name, password=password), str)

    is_open = store.kind == "etcd"
    with store.serving(store.etcd, "etcd"):
        add_users(store)
        snapshot = empty("anna")
    raftkv("snapshot", "restore", snapshot, "--keep-revision", *store.flags("raftkv"))
    with store.serving(NODE, "raftkv"):
        assert can_log_in("anna") is False
        backup = empty("long")
    store.restore_for_etcd(backup)
    with store.serving(store.etcd, "back"):
        assert can_log_in("anna") == is_open
        assert can_log_in("long") is False
        store.log_in("root")
        store.call("Auth", "UserChangePassword", name="long", password="new")
        assert can_log_in("long", "new")


def test_etcdctls_backup_keeps_quotas_until_etcd_has_written_to_it(store, tmp_path):
    """A snapshot that etcdctl saves from raftkv can be restored by both, and has raftkv's prefix quotas too.

    Once etcd has written to that database, raftkv must import etcd's data from it, instead of its own older state.
    """
    with store.serving(NODE, "raftkv"), Client(store.address) as client:
        client.put("team/a", "old")
        client.quotas.set("team/", max_keys=5)
        backup = store.save("backup")
    raftkv("snapshot", "restore", backup, *store.flags("direct"))
    with store.serving(NODE, "direct"), Client(store.address) as client:
        assert len(client.quotas.list()) == 1
        assert client.get("team/a").value == b"old"
        # The restore of raftkv's own backup raises the revision by a billion.
        assert store.revision() > 10**9
    store.restore_for_etcd(backup)
    with store.serving(store.etcd, "back"):
        revision = store.call("KV", "Put", key=b"team/a", value=b"new").header.revision
        later = store.save("later")
    for name, file in (("saved", later), ("copied", tmp_path / "back/member/snap/db")):
        output = raftkv("snapshot", "restore", file, "--skip-hash-check", "--keep-revision", *store.flags(name)).stdout
        assert "Imported from etcd" in output
        assert f"(revision of the backup: {revision})" in output


def test_a_revision_without_a_change_reaches_etcd(store, tmp_path):
    """A restore makes raftkv's revision jump without a write. etcd must go on from that revision after an export.

    `Driver` is a state machine in memory, from which the test writes such a backup.
    """
    revision = 10**9
    state = Driver()
    state.put(b"k", b"v")
    # As after a restore, the header has the log index 9, the term 2, and both the revision and the compact revision
    # raised.
    state.store.write([(STATE_KEY, StateHeader(9, 2, revision, revision, 0).encode())], ())
    backup = write_backup(tmp_path / "backup", state.store, SnapshotMeta(9, 2, ConfState((7,))))
    raftkv("snapshot", "export", backup, tmp_path / "to-etcd")
    assert store.restore_for_etcd(tmp_path / "to-etcd") == revision
    with store.serving(store.etcd, "back"):
        assert [kv.key for kv in store.call("KV", "Range", key=b"\0", range_end=b"\0").kvs] == [b"k"]
        assert store.call("KV", "Put", key=b"k").header.revision == revision + 1
        # A watch from an old revision gets the compact revision, and one from that revision gets only the new put.
        assert store.events(2) == revision
        assert len(store.events(revision)) == 1
        store.call("KV", "Compact", revision=revision + 1, physical=True)


def test_a_held_lock_expires_after_the_move_and_the_next_token_is_greater(store, tmp_path):
    """The key job/ab is a lock held on etcd, and its revision is the fencing token. Nobody renews its lease."""
    with store.serving(store.etcd, "etcd"):
        # These writes raise the token well above the revisions of a new cluster.
        for _ in range(50):
            store.call("KV", "Put", key=b"busy")
        store.call("Lease", "LeaseGrant", ID=0xAB, TTL=5)
        token = store.call("KV", "Put", key=b"job/ab", lease=0xAB).header.revision
        # Saving a snapshot makes etcd write its database file.
        store.save("unused")
    raftkv(
        "snapshot",
        "restore",
        tmp_path / "etcd/member/snap/db",
        "--skip-hash-check",
        "--keep-revision",
        *store.flags("raftkv"),
    )
    with store.serving(NODE, "raftkv"), Client(store.address) as client:
        assert client.get("job/ab", revision=token).lease == 0xAB
        with client.lock("job", timeout=60) as lock:
            assert lock.fence > token
            assert client.get("job/ab") is None
