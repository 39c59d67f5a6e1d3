"""How answers look. The expected texts are etcdctl's own."""

from __future__ import annotations

import contextlib
import io
import os
import signal
import subprocess
import sys
import time
from collections.abc import Buffer, Iterator
from itertools import islice
from pathlib import Path

import pytest

from raftkv._pb import cluster_pb2, kv_pb2
from raftkv.cli.common.ranges import parse_key_range
from raftkv.cli.local import cluster_upgrade
from raftkv.cli.local.cluster import format_log_line, status_table_lines
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.printing.fields import format_get, quoted
from raftkv.local.log_tail import tail
from raftkv.local.status import NodeRow


def test_json_is_as_go_writes_it(capsys: pytest.CaptureFixture[str]) -> None:
    response = kv_pb2.TxnResponse(succeeded=True)
    response.header.cluster_id = 10101560796677756362
    response.header.revision = 18
    # This field is raftkv's own, and is left out because etcdctl does not show it.
    response.header.leader = 7
    response.responses.add().response_put.header.revision = 18
    get = response.responses.add().response_range
    get.kvs.add(key=b"x", create_revision=15, mod_revision=18, version=3, value=b"k2")
    get.count = 1
    response.responses.add().response_delete_range.SetInParent()
    output.print_json(output.as_json(response))
    assert capsys.readouterr().out == (
        '{"header":{"cluster_id":10101560796677756362,"revision":18},"succeeded":true,"responses":['
        '{"Response":{"ResponsePut":{"header":{"revision":18}}}},'
        '{"Response":{"ResponseRange":{"kvs":[{"key":"eA==","create_revision":15,"mod_revision":18,"version":3,'
        '"value":"azI="}],"count":1}}},'
        '{"Response":{"ResponseDeleteRange":{}}}]}\n'
    )


def test_json_escapes_what_go_escapes(capsys: pytest.CaptureFixture[str]) -> None:
    output.print_json(output.as_json(cluster_pb2.Member(name="<é&>", peerURLs=["http://a"])))
    assert capsys.readouterr().out == '{"name":"\\u003cé\\u0026\\u003e","peerURLs":["http://a"]}\n'


def test_a_table_is_framed_as_etcdctls() -> None:
    assert output.framed_table(("ENDPOINT", "HASH"), [("127.0.0.1:31379", "2128421443")]).splitlines() == [
        "+-----------------+------------+",
        "|    ENDPOINT     |    HASH    |",
        "+-----------------+------------+",
        "| 127.0.0.1:31379 | 2128421443 |",
        "+-----------------+------------+",
    ]


@pytest.mark.parametrize(
    ("value", "text"),
    [
        (b"", '""'),
        (b'a "b" \\', r'"a \"b\" \\"'),
        ("é € 😀".encode(), '"é € 😀"'),
        (b"\a\b\f\n\r\t\v\0\x1f\x7f", r'"\a\b\f\n\r\t\v\x00\x1f\x7f"'),
        (b"\xff\xe2\x82", r'"\xff\xe2\x82"'),
        (b"\xed\xa0\x80", r'"\xed\xa0\x80"'),
        ("\u00a0\u2028\ufeff\U000e0001".encode(), r'"\u00a0\u2028\ufeff\U000e0001"'),
        ("\ufffd".encode(), '"\ufffd"'),
    ],
)
def test_words_are_quoted_as_go_quotes_them(value: bytes, text: str) -> None:
    assert quoted(value) == text


@pytest.mark.parametrize(
    ("count", "text"),
    [(None, "-"), (0, "0 B"), (999, "999 B"), (1500, "1.5 kB"), (20480, "20 kB"), (1_530_000_000, "1.5 GB")],
)
def test_sizes(count: int | None, text: str) -> None:
    assert output.format_size(count) == text


def test_ranges() -> None:
    """As in etcd, an empty end means a single key, and the byte 0 leaves the range open at that side."""
    assert parse_key_range("a", None, prefix=False, from_key=False) == (b"a", b"")
    assert parse_key_range("a", "c", prefix=False, from_key=False) == (b"a", b"c")
    assert parse_key_range("", None, prefix=True, from_key=False) == (b"\0", b"\0")
    assert parse_key_range("", None, prefix=False, from_key=True) == (b"\0", b"\0")
    assert parse_key_range("k", None, prefix=False, from_key=True) == (b"k", b"\0")


def test_hex_is_etcdctls() -> None:
    assert output.maybe_hex_escaped(b"a\x00", hex_=True) == rb"\x61\x00"
    assert output.maybe_hex_escaped(b"a\x00", hex_=False) == b"a\x00"
    assert output.maybe_hex_escaped(b" ", hex_=True) == rb"\x20"
    assert output.maybe_hex_escaped(b"", hex_=True) == b""


def test_the_node_table_shows_what_the_process_is() -> None:
    rows = [
        NodeRow(
            "n1", "running", "leader", "h:1", "h:2", pid=5, term=2, commit=9, applied=9, lag=0, rss_bytes=50_000_000
        ),
        # A negative exit code is the number of the signal that killed the process.
        NodeRow("n2", "exited", "silent", "h:3", "h:4", exit_code=-9),
        NodeRow("n3", "exited", "silent", "h:5", "h:6", exit_code=70),
        NodeRow("n4", "paused", "silent", "h:7", "h:8", pid=6),
    ]
    lines = status_table_lines(rows)
    assert lines[1].split() == ["n1", "leader", "5", "h:1", "2", "9", "9", "0", "50", "MB"]
    assert "exited (SIGKILL)" in lines[2]
    assert "exited (70)" in lines[3]
    assert "paused" in lines[4]


def test_a_followed_log_is_shown_in_whole_lines(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The log grows by a fragment whenever `tail` sleeps. An unfinished line is shown only without `follow`."""
    log = tmp_path / "node.log"
    log.write_text("one\ntw")
    further = iter(["o\nth", "re", "e\n"])

    def write_on(_: float) -> None:
        with log.open("a") as file:
            file.write(next(further))

    monkeypatch.setattr(time, "sleep", write_on)
    assert list(islice(tail(log, 5, follow=True), 3)) == ["one", "two", "three"]
    log.write_text("one\ntw")
    assert list(tail(log, 5, follow=False)) == ["one", "tw"]


def test_the_command_that_ends_an_upgraded_cluster_names_its_directory(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """The suggested command has a quoted --dir, unless the cluster is in the default directory."""
    monkeypatch.setenv("RAFTKV_CLUSTER_DIR", str(tmp_path / "default"))
    done = {"event": "done", "to": "raftkv 1", "pid": 7}
    for name, command in (("default", "raftkv cluster down"), ("a b", f"raftkv cluster down --dir '{tmp_path}/a b'")):
        cluster_upgrade._show_step(done, "simple", tmp_path / name)
        assert capsys.readouterr().out == f"all nodes run raftkv 1 (supervisor pid 7); `{command}` stops them\n"


def test_log_lines_are_made_readable_and_others_left_alone() -> None:
    line = '{"event": "became_leader", "level": "info", "ts": "2026-01-01T00:00:00Z", "node": "n1", "term": 2}'
    assert format_log_line(line) == "2026-01-01T00:00:00Z info    became_leader node=n1 term=2"
    for other in ("Traceback (most recent call last):", "[1, 2]", '{"no": "event"}', ""):
        assert format_log_line(other) == other


class RecordingOutput(io.BytesIO):
    """Stands in for the file behind stdout, and counts the system calls that a real one would need."""

    calls = 0

    def write(self, data: Buffer, /) -> int:
        self.calls += 1
        return super().write(data)

    def isatty(self) -> bool:
        self.calls += 1
        return False


@pytest.mark.parametrize("output_format", ["simple", "json", "fields", "table"])
def test_many_keys_are_printed_with_few_system_calls(output_format: str) -> None:
    response = kv_pb2.RangeResponse()
    for number in range(2000):
        response.kvs.add(key=b"key%d" % number, value=b"v" * 100)
    file = RecordingOutput()
    with contextlib.redirect_stdout(io.TextIOWrapper(file, encoding="utf-8")):
        print_answer(
            output_format,
            simple=output.kv_lines(response.kvs, hex_=False),
            json=response,
            fields=format_get(response),
            table=output.kv_table(response.kvs, hex_=False),
        )
        assert len(file.getvalue()) > 200_000
    assert file.calls < 40


def test_text_and_bytes_keep_their_order_across_blocks(capsysbinary: pytest.CaptureFixture[bytes]) -> None:
    output.print_lines(["", "text", b"\xff", b"x" * 70_000, b"", "\x1b[1mbold\x1b[0m", b"\x1b[1m"])
    # Text loses its colours in a pipe, but bytes never change.
    assert capsysbinary.readouterr().out == b"\ntext\n\xff\n" + b"x" * 70_000 + b"\n\nbold\n\x1b[1m\n"
    output.print_lines([])
    assert capsysbinary.readouterr().out == b""


def test_the_lines_before_an_error_are_printed_before_it_is_reported(capsys: pytest.CaptureFixture[str]) -> None:
    def lines() -> Iterator[str]:
        yield "first"
        raise OSError("no second line")

    with pytest.raises(OSError, match="no second line"):
        output.print_lines(lines())
    assert capsys.readouterr().out == "first\n"


@pytest.mark.slow
def test_unbuffered_output_loses_nothing_if_the_command_is_suspended_in_a_write() -> None:
    """The pipe is full when the signal arrives, so the write returns with only a part of its data written."""
    program = (
        "from raftkv.cli.printing import output; from raftkv.common import standard_streams\n"
        "standard_streams.complete_partial_writes()\n"
        "output.print_lines([bytes(2_000_000)])"
    )
    with subprocess.Popen([sys.executable, "-u", "-c", program], stdout=subprocess.PIPE) as process:
        assert process.stdout is not None
        first = process.stdout.read(1)
        process.send_signal(signal.SIGSTOP)
        os.waitpid(process.pid, os.WUNTRACED)
        process.send_signal(signal.SIGCONT)
        assert len(first + process.stdout.read()) == 2_000_001
