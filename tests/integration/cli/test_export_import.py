"""`ls`, `export` and `import`, against our own node and etcd.

The commands run in this process, against one real node with small limits on requests. An export is one JSON line per
key. It reads in pages, of which the first has 8 keys and the later ones name the first page's revision.
"""

from __future__ import annotations

import json
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

import pytest

from raftkv.client import Client, Put, Unavailable
from tests.support.clusters import Cluster, Etcdctl, running_cluster
from tests.support.commands import call_raftkv
from tests.support.kinds import KINDS
from tests.support.pseudo_terminal import run_on_terminal
from tests.support.users import PASSWORD, ROOT, add_user, cluster_with_auth

pytestmark = [pytest.mark.integration, pytest.mark.system, pytest.mark.timeout(300)]

REQUEST_BYTES_MAX = 100_000
LIMITS = ("--max-txn-ops", "50", "--max-request-bytes", str(REQUEST_BYTES_MAX))


class KeyCommands:
    """Runs commands against a node, and has a client of that node to prepare and inspect its keys."""

    def __init__(self, cluster: Cluster, client: Client, **variables: str) -> None:
        self.cluster = cluster
        self.client = client
        self.variables = {"RAFTKV_ENDPOINTS": cluster.endpoints[0], "RAFTKV_TIMEOUT": "30s", **variables}

    def run(self, *words: object, stdin: bytes = b"", code: int = 0) -> tuple[bytes, str]:
        """Run a command, assert its exit code, and return its stdout and stderr."""
        ended, out, error = call_raftkv(*words, stdin=stdin, **self.variables)
        assert ended == code, (out, error)
        return out, error.decode()

    def fill(self, pairs: dict[bytes, bytes]) -> None:
        puts = [Put(key, value) for key, value in pairs.items()]
        for start in range(0, len(puts), 50):
            self.client.txn().then(*puts[start : start + 50]).commit()

    def content(self, prefix: str = "") -> dict[bytes, bytes]:
        return {item.key: item.value for item in self.client.scan(prefix)}

    def revision(self) -> int:
        return self.client.range("any").revision


@pytest.fixture(scope="module", params=KINDS)
def raftkv_or_etcd(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[Cluster]:
    with running_cluster(request.param, tmp_path_factory.mktemp("node"), 1, arguments=LIMITS) as cluster:
        yield cluster


@pytest.fixture
def store(raftkv_or_etcd: Cluster) -> Iterator[KeyCommands]:
    """The shared node, without any keys."""
    with Client(raftkv_or_etcd.endpoints, timeout=30) as client:
        client.delete("", prefix=True)
        yield KeyCommands(raftkv_or_etcd, client)


def before_calls(monkeypatch: pytest.MonkeyPatch, action: Callable[[Any], object]) -> None:
    """Run `action` before each request of a command."""
    call = Client.call
    monkeypatch.setattr(Client, "call", lambda *arguments: (action(arguments[2]), call(*arguments))[1])


def is_write(request: Any) -> bool:
    """Return whether the request is a transaction with a put."""
    return any(op.HasField("request_put") for op in getattr(request, "success", ()))


def numbered(prefix: str, count: int) -> dict[bytes, bytes]:
    return {f"{prefix}{number:04}".encode(): b"%d" % number for number in range(count)}


def lines(pairs: dict[bytes, bytes]) -> bytes:
    """Return an export of these pairs."""
    return "".join(json.dumps({"key": k.decode(), "value": v.decode()}) + "\n" for k, v in pairs.items()).encode()


def test_binary_keys_round_trip_through_a_file_a_pipe_and_etcdctl(store: KeyCommands, tmp_path: Path) -> None:
    pairs = {b"a/%c" % byte: bytes([byte]) * byte for byte in range(256)}
    store.fill(pairs | {b"a0": b"outside"})
    file = tmp_path / "a.jsonl"
    assert store.run("export", "a/", file, "--dry-run")[0].startswith(b"would export 256 keys")
    assert not file.exists()
    assert store.run("export", "a/", file)[0].startswith(b"exported 256 keys")
    assert "--overwrite" in store.run("export", "a/", file, code=1)[1]
    assert store.run("export", "a/")[0] == file.read_bytes()
    from_etcdctl = Etcdctl(store.cluster.endpoints)("get", "a/", "--prefix", "-w", "json")
    for words, stdin in (([file], b""), ([], file.read_bytes()), (["-"], from_etcdctl.encode("utf-16"))):
        store.client.delete("", prefix=True)
        assert store.run("import", *words, stdin=stdin)[0] == b"256 created, 0 changed, 0 unchanged\n"
        assert store.content() == pairs


def test_an_export_is_of_one_revision_or_says_that_it_failed(
    store: KeyCommands, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    store.fill(numbered("k", 100))
    whole = store.run("export", "")[0]
    # A key changes between the pages, and the export still has its old value.
    before_calls(monkeypatch, lambda request: request.revision and store.client.put("k0099", "later"))
    assert store.run("export", "")[0] == whole

    # A compaction between the pages fails the export, which keeps the older file.
    before_calls(
        monkeypatch, lambda request: request.revision and store.client.compact(store.client.put("x", "").revision)
    )
    file = tmp_path / "out" / "keys"
    file.parent.mkdir()
    file.write_text("older")
    assert "compacted" in store.run("export", "", file, "--overwrite", code=1)[1]
    assert [path.read_text() for path in file.parent.iterdir()] == ["older"]
    # On stdout, the first page is out already. A last line marks the failure, so that an import refuses the file.
    part, error = store.run("export", "", code=1)
    assert "incomplete after 8 keys" in error
    assert "line 9: the export that wrote this file failed" in store.run("import", stdin=part, code=1)[1]


def test_a_dry_run_counts_what_the_import_then_does(store: KeyCommands) -> None:
    store.fill({b"same": b"1", b"other": b"old", b"extra": b""})
    # A key may appear twice with the same value.
    file = lines({b"same": b"1", b"other": b"new", b"new": b"1"}) + lines({b"new": b"1"})
    revision = store.revision()
    assert store.run("import", "--dry-run", stdin=file)[0] == b"dry run: would be 1 created, 1 changed, 1 unchanged\n"
    assert store.revision() == revision
    assert store.run("import", stdin=file)[0] == b"1 created, 1 changed, 1 unchanged\n"
    assert store.content() == {b"same": b"1", b"other": b"new", b"new": b"1", b"extra": b""}
    revision = store.revision()
    assert json.loads(store.run("import", "-o", "json", stdin=file)[0])["unchanged"] == 3
    assert store.revision() == revision
    # --prefix selects "same", and --to replaces its "sa".
    store.run("import", "--prefix", "sa", "--to", "copy/na", stdin=file)
    assert store.content("copy/") == {b"copy/name": b"1"}
    # Empty input is a usage error, unless "-" asks for stdin explicitly.
    store.run("import", code=2)
    assert store.run("import", "-")[1] == "Warning: the input is empty\n"


def test_skip_existing_keeps_a_key_that_appears_meanwhile(store: KeyCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    """a exists from the start, and b appears between the command's read and its write. Both are kept."""
    store.fill({b"a": b"theirs"})
    before_calls(monkeypatch, lambda request: is_write(request) and store.client.put("b", "theirs"))
    out, _ = store.run("import", "--skip-existing", stdin=lines(dict.fromkeys([b"a", b"b", b"c"], b"ours")))
    assert out == b"1 created, 0 changed, 0 unchanged, 2 skipped\n"
    assert store.content() == {b"a": b"theirs", b"b": b"theirs", b"c": b"ours"}


def test_keys_with_leases_are_imported_only_on_request(store: KeyCommands) -> None:
    store.client.put("lock", "held", ttl=600)
    ours, error = store.run("export", "")
    assert "1 with a lease" in error
    for file in (ours, Etcdctl(store.cluster.endpoints).raw("get", "lock", "-w", "json")):
        store.client.delete("lock")
        assert "--with-leased" in store.run("import", stdin=file)[1]
        assert not store.content()
        store.run("import", "--with-leased", stdin=file)
        assert store.client.get("lock").lease == 0


def test_a_bad_last_line_is_named_before_anything_is_written(store: KeyCommands) -> None:
    good = lines(numbered("k", 200))
    revision = store.revision()
    for bad, problem in (
        (b"{oops}", "not valid JSON"),
        (lines({b"k0007": b"x"}), "also on line 8"),
        (lines({b"z": b"x" * REQUEST_BYTES_MAX}), "too large"),
    ):
        for words in ([], ["--dry-run"]):
            error = store.run("import", *words, stdin=good + bad, code=1)[1]
            assert error.startswith("Error: stdin, line 201: ")
            assert problem in error
    assert store.revision() == revision


def test_the_check_of_many_keys_needs_no_operation_for_each(
    store: KeyCommands, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = lines(numbered("k", 1280))
    requests: list[Any] = []
    before_calls(monkeypatch, requests.append)
    for counts in (b"1,280 created, 0 changed, 0 unchanged\n", b"0 created, 0 changed, 1,280 unchanged\n"):
        requests.clear()
        assert store.run("import", stdin=file)[0] == counts
        checks = [request for request in requests if not is_write(request)]
        assert len(checks) <= 15
        assert not any(getattr(request, "success", ()) for request in checks)


@pytest.mark.parametrize("others", [0, 1, 300])
def test_other_keys_among_the_imported_ones_are_neither_counted_nor_changed(store: KeyCommands, others: int) -> None:
    """The check reads and rehearses whole ranges, which also hold these other keys."""
    pairs = numbered("k", 400)
    foreign = {key + b"/other": b"theirs" for key in list(pairs)[::-1][1 : 1 + others]}
    same = dict(list(pairs.items())[::4])
    different = dict.fromkeys(list(pairs)[1::8], b"old")
    store.fill(foreign | same | different)
    revision = store.revision()
    out, _ = store.run("import", "--dry-run", stdin=lines(pairs))
    assert out == b"dry run: would be 250 created, 50 changed, 100 unchanged\n"
    assert store.revision() == revision
    store.run("import", stdin=lines(dict(reversed(pairs.items()))))
    assert store.content() == foreign | pairs


def test_a_key_that_is_too_long_is_found_among_many_before_anything_is_written(tmp_path: Path) -> None:
    with (
        running_cluster("raftkv", tmp_path, 1, arguments=("--max-key-bytes", "100")) as cluster,
        Client(cluster.endpoints, timeout=30) as client,
    ):
        store = KeyCommands(cluster, client)
        error = store.run("import", stdin=lines(numbered("k", 500) | {b"k0300" + b"x" * 100: b""}), code=1)[1]
        assert "line 501: key 'k0300x" in error
        assert not store.content()


def test_the_largest_values_are_imported(store: KeyCommands) -> None:
    # A put adds 7 bytes to a value under a one-byte key, and etcd adds a header of its own.
    size = REQUEST_BYTES_MAX - (7 if store.cluster.kind == "raftkv" else 30)
    pairs = dict.fromkeys([b"a", b"b", b"c"], b"x" * size)
    store.run("import", stdin=lines(pairs))
    assert store.content() == pairs


def test_an_import_that_stops_half_way_says_so_and_can_be_repeated(store: KeyCommands) -> None:
    """Every transaction after the first fails. Exit code 3 says that a part is written."""

    def fail_later(request: Any) -> None:
        if is_write(request) and store.content():
            raise Unavailable("no quorum")

    pairs = numbered("k", 200)
    with pytest.MonkeyPatch.context() as monkeypatch:
        before_calls(monkeypatch, fail_later)
        error = store.run("import", stdin=lines(pairs), code=3)[1]
    written = len(store.content())
    assert f"no quorum; wrote {written} of 200 keys" in error
    assert store.run("import", stdin=lines(pairs))[0] == b"%d created, 0 changed, %d unchanged\n" % (
        200 - written,
        written,
    )
    assert store.content() == pairs


@pytest.mark.parametrize("kind", KINDS)
def test_a_user_with_rights_to_one_prefix(kind: str, tmp_path: Path) -> None:
    """An import writes nothing if any key is outside the user's rights. `ls` needs a folder that the user may read."""
    with cluster_with_auth(kind, tmp_path, 1) as cluster, Client(cluster.endpoints, timeout=30, **ROOT) as root:
        add_user(cluster, "web", "shop/")
        root.auth.grant_permission("web", "read", "stock/", prefix=True)
        store = KeyCommands(cluster, root, RAFTKV_USER="web", RAFTKV_PASSWORD=PASSWORD)
        pairs = numbered("shop/", 150)
        for key in (b"stock/read-only", b"unreadable"):
            error = store.run("import", stdin=lines(pairs | {key: b""}), code=1)[1]
            assert f"line 151: key '{key.decode()}'" in error
            assert not store.content()
        # A read-only key is found too if it lies in the middle of many keys that the user may write.
        root.auth.grant_permission("web", "readwrite", "tools/", prefix=True)
        tools = numbered("tools/", 300)
        error = store.run("import", stdin=lines(pairs | tools | {b"stock/1": b""}), code=1)[1]
        assert "line 451: key 'stock/1'" in error
        assert not store.content()
        # The user needs no rights to the range between the two prefixes.
        store.run("import", stdin=lines(pairs | tools))
        assert store.content() == pairs | tools
        assert store.run("export", "shop/")[0].count(b"\n") == store.run("ls", "shop")[0].count(b"\n") == 150
        assert "name a folder" in store.run("ls", code=1)[1]


def test_ls_lists_one_level_without_fetching_what_is_below(store: KeyCommands, monkeypatch: pytest.MonkeyPatch) -> None:
    odd = [b"/root", b"app", b"app/a", b"app/big0", b"app/z/1", b"app/\xff/\xff", b"apple"]
    store.fill(numbered("app/big/", 500) | dict.fromkeys(odd, b""))
    assert store.run("ls")[0] == b"/\napp\napp/\napple\n"
    assert store.run("ls", "apple")[0] == b"apple\n"
    assert store.run("ls", "nothing") == (b"", "there are no keys in 'nothing'\n")
    assert store.run("ls", "-r")[0].split() == sorted(store.content())
    # These are the first and the last of five entries. A name that is not UTF-8 is given in base64.
    assert store.run("ls", "app/", "-o", "json")[0].split()[::4] == [
        b'{"key":"app/a"}',
        b'{"folder_base64":"YXBwL/8v"}',
    ]
    requests: list[object] = []
    before_calls(monkeypatch, requests.append)
    assert store.run("ls", "app")[0] == b"app/a\napp/big/\napp/big0\napp/z/\napp/\xff/\n"
    # The first page ends inside app/big/, and the second begins after its 500 keys.
    assert len(requests) == 2


def test_a_terminal_gets_escaped_names_and_progress(store: KeyCommands, tmp_path: Path) -> None:
    store.fill({b"\x1b[2J\n\xff" + "é\u009b".encode(): b""})
    assert run_on_terminal("ls", **store.variables) == "\\x1b[2J\\x0a\\xffé\\xc2\\x9b\n"
    store.fill({"j/\u009b2J\u202e".encode(): b""})
    assert run_on_terminal("ls", "j", "-o", "json", **store.variables) == '{"key":"j/\\u009b2J\\u202e"}\n'
    (tmp_path / "keys").write_bytes(lines({b"a": b"1"}))
    shown = run_on_terminal("import", tmp_path / "keys", **store.variables)
    assert "writing … " in shown
    assert shown.endswith("\r\x1b[K1 created, 0 changed, 0 unchanged\n")
