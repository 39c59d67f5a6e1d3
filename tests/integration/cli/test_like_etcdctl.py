"""`raftkv` and etcdctl print the same for the same arguments.

Each test runs both tools against one real node of raftkv, and again against one of etcd. `ours` and `theirs` run the
two tools, and return the exit code, stdout and stderr. Two spaces in a row, or a trailing one, give an empty argument.
"""

from __future__ import annotations

import json
import re
import signal
import subprocess
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from raftkv.local import LocalCluster
from tests.support.clusters import COMMANDS
from tests.support.commands import RAFTKV, call_raftkv, environment
from tests.support.kinds import KINDS

pytestmark = [pytest.mark.integration, pytest.mark.system, pytest.mark.timeout(300)]

# Fields of etcd 3.6, which we send and show; the etcdctl here may be older and not know them. The last is ours.
NEWER = re.compile(
    rb',"(storageVersion|dbSizeQuota|downgradeInfo|hash_revision|raftkv_version)":("[^"]*"|\d+|\{[^}]*\})'
)


@pytest.fixture(scope="module", params=KINDS)
def endpoint(request: pytest.FixtureRequest) -> Iterator[str]:
    with LocalCluster(1, command=COMMANDS[request.param]) as cluster:
        yield cluster.endpoints[0]


def settings(endpoint: str) -> dict[str, str]:
    """The variables for both tools, with long timeouts. By default etcdctl gives up a connection after 2 s."""
    patient = {"ETCDCTL_DIAL_TIMEOUT": "30s", "ETCDCTL_COMMAND_TIMEOUT": "30s"}
    return {**patient, "ETCDCTL_API": "3", "ETCDCTL_ENDPOINTS": endpoint}


def ask(tool: Sequence[str], endpoint: str, *arguments: str, stdin: bytes = b"") -> tuple[int, bytes, bytes]:
    done = subprocess.run(
        [*tool, *arguments],
        input=stdin,
        capture_output=True,
        timeout=100,
        check=False,
        env=environment(**settings(endpoint)),
    )
    # etcdctl logs each retry as JSON before its error message.
    error = b"\n".join(line for line in done.stderr.splitlines() if not line.startswith(b"{"))
    return done.returncode, done.stdout, error


def ours(endpoint: str, *arguments: str, stdin: bytes = b"") -> tuple[int, bytes, bytes]:
    """Our command, in this process. `ask(RAFTKV, ...)` starts one for it."""
    return call_raftkv(*arguments, stdin=stdin, **settings(endpoint))


def theirs(endpoint: str, *arguments: str, stdin: bytes = b"") -> tuple[int, bytes, bytes]:
    return ask(["etcdctl"], endpoint, *arguments, stdin=stdin)


def of_one_state(endpoint: str, *arguments: str) -> tuple[tuple[int, bytes, bytes], tuple[int, bytes, bytes]]:
    """The output of both tools for the same state. If the log grew between two calls of `endpoint status`, repeat."""
    mine = ours(endpoint, *arguments)
    while True:
        expected = theirs(endpoint, *arguments)
        again = ours(endpoint, *arguments) if arguments[:2] == ("endpoint", "status") else mine
        if again == mine:
            return mine, expected
        mine = again


@pytest.fixture(scope="module")
def filled(endpoint: str) -> str:
    """The endpoint, after some keys were written. The first write, of a=1, has revision 2."""
    for key, value in [
        ("a", "1"),
        ("a", "2"),
        ("b", "<x> & é"),
        ("c", ""),
        ("c/1", "one"),
        ("c/2", "two\nlines"),
        ("a", "3"),
    ]:
        assert ours(endpoint, "put", "--", key, value) == (0, b"OK\n", b"")
    return endpoint


@pytest.fixture
def forms(request: pytest.FixtureRequest) -> list[str]:
    """The formats to compare. JSON has every field of an answer, so it is enough for the second server."""
    return ["json"] if request.node.callspec.params["endpoint"] == "etcd" else ["simple", "json", "fields"]


@pytest.mark.parametrize(
    "words",
    [
        "get a",
        "get nope",
        "get a c",
        "get c/ --prefix",
        "get  --prefix",
        "get  --prefix --limit 2",
        "get  --from-key",
        "get b --from-key --keys-only",
        "get c/ --prefix --order DESCEND",
        "get  --prefix --sort-by MODIFY",
        "get  --prefix --sort-by VALUE --order=DESCEND",
        "get a --rev 2",
        "get a --consistency s",
        "get c --hex",
        "endpoint status",
        "endpoint hashkv",
        "member list",
        "alarm list",
    ],
)
def test_reads_print_the_same(filled: str, words: str, forms: list[str]) -> None:
    for form in forms:
        compare_reads(filled, words, form)


def compare_reads(filled: str, words: str, form: str) -> None:
    arguments = [*words.split(" "), "-w", form]
    (code, out, error), expected = of_one_state(filled, *arguments)
    if form == "json":
        out = NEWER.sub(b"", out)
    if (words, form) == ("alarm list", "fields") and expected[0] == 2:
        # etcdctl 3.4 trips over an answer without a header, such as etcd's own.
        assert code == 0
        assert error == b""
        assert b"panic" in expected[2]
    else:
        assert (code, out, error) == expected


def test_values_alone(filled: str) -> None:
    arguments = ("get", "c/", "--prefix", "--print-value-only")
    assert ask(RAFTKV, filled, *arguments) == theirs(filled, *arguments)


@pytest.mark.parametrize("words", ["endpoint status", "endpoint hashkv", "member list"])
def test_tables_are_the_same(filled: str, words: str) -> None:
    mine, expected = of_one_state(filled, *words.split(" "), "-w", "table")
    assert mine == expected


def plain(text: bytes) -> bytes:
    """The format `fields` without the numbers that differ from run to run."""
    return re.sub(rb'^("(?:\w*Revision|Lease|ID|TTL)") : \d+$', rb"\1", text, flags=re.MULTILINE)


TXN = b"""mod("t/a") > "0"
value("t/a") = "quoted \\"x\\""

put t/b "one\\ttwo"
get t/ --prefix
del t/a --prev-kv

put t/a "quoted \\"x\\""
get t/a

"""


def test_writes_print_the_same_on_the_same_data(endpoint: str, forms: list[str]) -> None:
    for form in forms:
        compare_writes(endpoint, form)


def compare_writes(endpoint: str, form: str) -> None:
    """Each tool runs the same commands on the same keys. Only revisions differ, and are ignored."""

    def story(tool: Callable[..., tuple[int, bytes, bytes]], prefix: str) -> list[tuple[int, list[bytes]]]:
        answers = []
        for words, stdin in [
            (["put", prefix + "k", "1"], b""),
            (["put", prefix + "k", "2", "--prev-kv"], b""),
            (["put", prefix + "k"], b"from stdin"),
            (["put", prefix + "l", "--", "-x"], b""),
            (["txn"], TXN.replace(b"t/", prefix.encode())),
            (["txn"], TXN.replace(b"t/", prefix.encode())),
            (["del", prefix + "k", "--prev-kv"], b""),
            (["del", prefix + "k"], b""),
            (["del", prefix, "--prefix"], b""),
        ]:
            code, out, error = tool(endpoint, "-w", form, *words, stdin=stdin)
            assert error == b""
            answers.append((code, out))
        return answers

    theirs(endpoint, "del", "", "--prefix")
    first = story(ours, "t/")
    second = story(theirs, "t/")
    if form == "simple":
        assert first == second
    elif form == "fields":
        assert [plain(text) for _, text in first] == [plain(text) for _, text in second]
        assert [code for code, _ in first] == [code for code, _ in second]
    else:

        def alike(text: bytes) -> object:
            return json.loads(re.sub(rb'"(\w*revision)":\d+', rb'"\1":0', text))

        assert [(code, alike(text)) for code, text in first] == [(code, alike(text)) for code, text in second]
        # And the fields come in the same order.
        assert [re.sub(rb"\d+", b"", text) for _, text in first] == [re.sub(rb"\d+", b"", text) for _, text in second]


@pytest.mark.parametrize(
    "words", ["get a --rev 99999", "compact 99999", "put  1", "get ", "del ", "put k v --lease 123", "move-leader 1"]
)
def test_refusals_carry_the_same_words(filled: str, words: str) -> None:
    arguments = words.split(" ")
    code, out, error = ours(filled, *arguments)
    their_code, their_out, their_error = theirs(filled, *arguments)
    assert code == 1
    assert out == b""
    assert their_code == 1
    assert their_out == b""
    # Our message adds which endpoint said so.
    assert error.startswith(their_error)


def test_compaction(endpoint: str) -> None:
    for number in range(4):
        ours(endpoint, "put", "compacted", str(number))
    revision = int(ours(endpoint, "get", "compacted", "-w", "json")[1].split(b'"mod_revision":')[1].split(b",")[0])
    assert ours(endpoint, "compact", str(revision)) == (0, f"compacted revision {revision}\n".encode(), b"")
    assert ours(endpoint, "get", "compacted", "--rev", str(revision - 1))[0] == 1
    code, _, error = ours(endpoint, "compaction", str(revision))
    assert code == 1
    assert error.startswith(theirs(endpoint, "compaction", str(revision))[2])


def test_a_snapshot_is_one_that_etcdctl_accepts(filled: str, tmp_path: Path) -> None:
    """etcdctl's test of a saved snapshot is its size: whole blocks of 512 bytes, and a SHA-256 of 32 bytes."""
    code, out, _ = ours(filled, "snapshot", "save", str(tmp_path / "snap"))
    assert code == 0
    assert out == f"Snapshot saved at {tmp_path / 'snap'}\n".encode()
    assert (tmp_path / "snap").stat().st_size % 512 == 32
    assert not list(tmp_path.glob("*.part"))


# --- leases, watches, locks, elections --------------------------------------------------------------------------------


def alike(answer: tuple[int, bytes, bytes]) -> tuple[int, bytes, bytes]:
    """An answer without ids and revisions, which differ from run to run."""
    code, out, error = answer
    out = re.sub(rb'"(\w*revision|ID|id|lease|ttl)":\d+', rb'"\1":0', out)
    # A lock's key holds its lease's id, in base64 too; ids that begin with a 0 are shorter in keys.
    out = re.sub(rb'"key":"[^"]*"', b'"key":""', out)
    out = re.sub(rb"\b(\w*/)?[0-9a-f]{13,16}\b", rb"\1ID", plain(out))
    return code, re.sub(rb"remaining\(\d+s\)", b"remaining", out), error


def test_leases_are_shown_the_same(endpoint: str, forms: list[str]) -> None:
    for form in forms:
        compare_leases(endpoint, form)


def compare_leases(endpoint: str, form: str) -> None:
    """Each tool takes one lease from its grant to its end, on a node without other leases."""

    def story(tool: Callable[..., tuple[int, bytes, bytes]]) -> list[tuple[int, bytes, bytes]]:
        for line in theirs(endpoint, "lease", "list")[1].splitlines()[1:]:
            theirs(endpoint, "lease", "revoke", line.decode())
        answers = [tool(endpoint, "-w", form, "lease", "list")]
        answers.append(tool(endpoint, "-w", form, "lease", "grant", "100"))
        id_ = theirs(endpoint, "lease", "list")[1].split()[-1].decode()
        answers.append(tool(endpoint, "-w", form, "put", "leased", "1", "--lease", id_))
        further = (
            ["timetolive", id_],
            ["timetolive", id_, "--keys"],
            ["keep-alive", id_, "--once"],
            ["list"],
            ["revoke", id_],
            ["timetolive", id_],
            ["list"],
        )
        answers += [tool(endpoint, "-w", form, "lease", *words) for words in further]
        return answers

    first = story(ours)
    second = story(theirs)
    assert [alike(each) for each in first] == [alike(each) for each in second]


def output_of(tool: Sequence[str], endpoint: str, *arguments: str, lines: int) -> tuple[int, bytes, bytes]:
    """The first lines of a command that goes on until it is interrupted."""
    with subprocess.Popen(
        [*tool, *arguments],
        stdin=subprocess.DEVNULL,
        stdout=subprocess.PIPE,
        env=environment(**settings(endpoint)),
    ) as process:
        guard = threading.Timer(100, process.kill)
        guard.start()
        assert process.stdout is not None
        out = b"".join(process.stdout.readline() for _ in range(lines))
        process.send_signal(signal.SIGINT)
        process.wait()
        guard.cancel()
    return process.returncode, out, b""


@pytest.mark.parametrize("form", ["simple", "json", "fields"])
@pytest.mark.parametrize("options", ["", "--prev-kv", "--hex --prev-kv"])
def test_watches_are_shown_the_same(endpoint: str, form: str, options: str) -> None:
    """Both tools replay five events: four puts and a delete. Our watch ends with 130 at Ctrl-C."""
    first = b""
    for value in ("1", "<2> & é", ""):
        first = first or theirs(endpoint, "put", "seen/a", value, "-w", "json")[1]
        theirs(endpoint, "put", "seen/a", value)
    theirs(endpoint, "del", "seen/a")
    begin = str(json.loads(first)["header"]["revision"])
    words = ["watch", "seen/", "--prefix", "--rev", begin, "-w", form, *options.split()]
    # With --prev-kv, all events but the first also show a previous value.
    before = 4 if options else 0
    # JSON has one line for all events. "simple" has 3 lines per event and 2 per previous value. "fields" has a header
    # of 4 lines, 7 lines per event, and 6 per previous value.
    count = {"json": 1, "simple": 5 * 3 + 2 * before, "fields": 4 + 5 * 7 + 6 * before}[form]
    mine = output_of(RAFTKV, endpoint, *words, lines=count)
    assert mine[1] == output_of(["etcdctl"], endpoint, *words, lines=count)[1]
    assert mine[0] == 130


@pytest.mark.parametrize("form", ["simple", "json", "fields"])
@pytest.mark.parametrize("words", ["lock held", "elect led me"])
def test_locks_and_elections_are_shown_the_same(endpoint: str, form: str, words: str) -> None:
    tools = (RAFTKV, ["etcdctl"])
    # Each format takes this many lines for the holder's key.
    count = {"simple": 2, "json": 1, "fields": 12}[form]
    answers = [output_of(tool, endpoint, *words.split(), "-w", form, lines=count) for tool in tools]
    assert alike(answers[0]) == alike(answers[1])
    assert answers[0][0] == 0


@pytest.mark.parametrize("form", ["simple", "fields"])
def test_commands_of_watches_are_run_the_same(endpoint: str, form: str, tmp_path: Path) -> None:
    """The command for the fifth value fails, which ends the watch."""
    values = ["1", 'a "b" \\ é\t$x', "two\nlines", "\udcff", "fail", "never"]
    begin = ""
    for value in values:
        _, out, _ = ours(endpoint, "put", "run/k é", value, "-w", "json")
        begin = begin or str(json.loads(out)["header"]["revision"])
        if value == values[0]:
            ours(endpoint, "del", "run/k é")
    script = 'env | grep ETCD_WATCH | sort; read x; echo "$x."; case "$ETCD_WATCH_VALUE" in *fail*) exit 7; esac'
    words = ["watch", "run/", "--prefix", "--rev", begin, "-w", form, "--", "sh", "-c", script]
    code, out, error = ask(RAFTKV, endpoint, *words)
    # The command has run for five puts and the delete, but not for "never".
    assert out.count(b"ETCD_WATCH_REVISION=") == 6
    assert (code, out) == theirs(endpoint, *words)[:2]
    assert error.startswith(b'Error: sh failed with exit code 7 for PUT of "run/k \xc3\xa9" in revision ')


def test_a_lock_of_ours_keeps_etcdctl_out_and_the_other_way_round(endpoint: str, tmp_path: Path) -> None:
    """Eight commands at once each add one to a number in a file, not atomically, under the same lock."""
    total = tmp_path / "sum"
    total.write_text("0")
    script = f"n=$(cat {total}); sleep 0.1; echo $((n + 1)) > {total}; test -n $ETCD_LOCK_KEY -a $ETCD_LOCK_REV -gt 0"
    with ThreadPoolExecutor(8) as threads:
        done = threads.map(
            lambda tool: ask(tool, endpoint, "lock", "both", "--", "sh", "-c", script), [RAFTKV, ["etcdctl"]] * 4
        )
    assert list(done) == [(0, b"", b"")] * 8
    assert total.read_text() == "8\n"
