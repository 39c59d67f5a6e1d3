"""The text form of a transaction, as etcdctl reads it.

It has three parts, separated by empty lines: the comparisons, the requests on success, and those on failure.
"""

from __future__ import annotations

import io
import tracemalloc

import click
import pytest

from raftkv._pb import kv_pb2
from raftkv.cli.keys.txn import comparison, operation, read_txn, words


@pytest.mark.parametrize(
    ("line", "expected"),
    [
        ('value("k") = "v"', kv_pb2.Compare(key=b"k", target="VALUE", result="EQUAL", value=b"v")),
        ('val("k") != "a b"', kv_pb2.Compare(key=b"k", target="VALUE", result="NOT_EQUAL", value=b"a b")),
        ('mod("k") > "0"', kv_pb2.Compare(key=b"k", target="MOD", result="GREATER", mod_revision=0)),
        ('m("k") < "7"', kv_pb2.Compare(key=b"k", target="MOD", result="LESS", mod_revision=7)),
        ('create("k") = "0"', kv_pb2.Compare(key=b"k", target="CREATE", result="EQUAL", create_revision=0)),
        ('c("k") = "-1"', kv_pb2.Compare(key=b"k", target="CREATE", result="EQUAL", create_revision=-1)),
        ('ver("k") = "2"', kv_pb2.Compare(key=b"k", target="VERSION", result="EQUAL", version=2)),
        ('version("k")="2"', kv_pb2.Compare(key=b"k", target="VERSION", result="EQUAL", version=2)),
        ('lease("k") = "ff"', kv_pb2.Compare(key=b"k", target="LEASE", result="EQUAL", lease=255)),
        (
            r'value("a\"b\x00") = "\n\u00e9"',
            kv_pb2.Compare(key=b'a"b\0', target="VALUE", result="EQUAL", value="\né".encode()),
        ),
        ("value(`a\\b`) = `c`", kv_pb2.Compare(key=b"a\\b", target="VALUE", result="EQUAL", value=b"c")),
    ],
)
def test_comparisons(line: str, expected: kv_pb2.Compare) -> None:
    assert comparison(line) == expected


@pytest.mark.parametrize(
    ("line", "text"),
    [
        ("bogus", "malformed comparison: bogus"),
        ('value("k") == "v"', "unknown operator '=='"),
        ('size("k") = "1"', "unknown target 'size'"),
        ('mod("k") = "x"', "x is not a number"),
        ('mod("k") = "9223372036854775808"', "does not fit in 64 bits"),
        ("mod(k) = 1", "malformed comparison"),
    ],
)
def test_malformed_comparisons_are_named(line: str, text: str) -> None:
    with pytest.raises(click.UsageError) as raised:
        comparison(line)
    assert text in raised.value.message


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_transaction_may_come_from_windows(encoding: str) -> None:
    text = 'mod("k") = "0"\r\n\r\nput k "é"\r\n'
    assert read_txn(io.BytesIO(text.encode(encoding))) == read_txn(io.BytesIO(text.encode()))


def test_operations_take_the_options_of_the_commands() -> None:
    assert operation('put k "a b" --prev-kv').request_put == kv_pb2.PutRequest(key=b"k", value=b"a b", prev_kv=True)
    assert operation("put k ''").request_put == kv_pb2.PutRequest(key=b"k")
    assert operation("get a --prefix --limit 2").request_range == kv_pb2.RangeRequest(key=b"a", range_end=b"b", limit=2)
    assert operation("get a c --order DESCEND").request_range == kv_pb2.RangeRequest(
        key=b"a", range_end=b"c", sort_order="DESCEND"
    )
    assert operation("del a --from-key").request_delete_range == kv_pb2.DeleteRangeRequest(key=b"a", range_end=b"\0")


@pytest.mark.parametrize("line", ["lease grant 5", "put k", "get", "get k --nonsense", "put k v --lease=zz"])
def test_malformed_operations_are_named(line: str) -> None:
    with pytest.raises(click.UsageError, match=r"malformed request|lease id"):
        operation(line)


def test_the_three_parts_end_with_an_empty_line_or_the_end() -> None:
    text = b'mod("k") > "0"\n\nput k v\nget k\n\ndel k\n'
    request = read_txn(io.BytesIO(text))
    assert len(request.compare) == 1
    assert len(request.success) == 2
    assert len(request.failure) == 1
    assert read_txn(io.BytesIO(b"")) == kv_pb2.TxnRequest()
    assert len(read_txn(io.BytesIO(b"\n\r\nget k\r\n")).failure) == 1


@pytest.mark.parametrize("line", ['put "greeting hello', "put 'a b", "get `", r'put "a\"'])
def test_a_quote_that_is_not_closed_is_refused(line: str) -> None:
    with pytest.raises(click.UsageError, match="is not closed"):
        words(line)


def test_words() -> None:
    assert words(r"""put "a \"b" 'c d' e""") == ["put", 'a "b', "c d", "e"]


def test_bytes_that_are_no_text_pass_through() -> None:
    request = read_txn(io.BytesIO(b'\nput \xff\xfe "\\x80"\n'))
    assert request.success[0].request_put == kv_pb2.PutRequest(key=b"\xff\xfe", value=b"\x80")


@pytest.mark.parametrize("escape", [r"\xyz", r"\ud800", r"\U00110000", r"\Uffffffff"])
def test_a_malformed_escape_is_a_usage_error(escape: str) -> None:
    with pytest.raises(click.UsageError, match="malformed escape"):
        operation(f'put key "{escape}"')


@pytest.mark.parametrize(
    ("text", "reason"),
    [
        # Showing the help would give the exit code 0, although nothing was committed.
        (b"\nput k --help", "No such option"),
        (b"\nget k --limit %d" % (1 << 63), "--limit"),
        (b"\nget k --rev %d" % (1 << 63), "--rev"),
        ("\nput k v".encode("utf-16")[:-1], "line 2: not UTF-16"),
    ],
)
def test_other_malformed_text_is_a_usage_error(text: bytes, reason: str) -> None:
    with pytest.raises(click.UsageError, match=reason):
        read_txn(io.BytesIO(text))


@pytest.mark.parametrize(
    "template",
    [
        "{}",
        '{}("k") = "1"',
        'mod("k") {} "1"',
        'mod("k") = "{}"',
        'lease("k") = "{}"',
        "\n{}",
        "\nput k v {}",
        '\nput k "{}',
        "\ndel k {}",
        "\nget k {} --prefix",
    ],
)
def test_an_error_quotes_only_a_part_of_a_long_line(template: str) -> None:
    with pytest.raises(click.UsageError, match="malformed") as raised:
        read_txn(io.BytesIO(template.format("a" * 100_000).encode()))
    assert len(raised.value.message) < 1000


@pytest.mark.parametrize(("text", "byte"), [(b"a", b"a"), (rb"\xff", b"\xff"), (b'\\"', b'"')])
def test_a_quoted_value_needs_little_memory(text: bytes, byte: bytes) -> None:
    source = io.BytesIO(b'\nput k "%s"\n' % (text * 30_000))
    tracemalloc.start()
    try:
        request = read_txn(source)
        _, peak_bytes = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert request.success[0].request_put.value == byte * 30_000
    assert peak_bytes < 2 << 20


def test_a_line_of_many_words_is_refused() -> None:
    with pytest.raises(click.UsageError, match="over 100 words"):
        operation("put k" + " word" * 1000)


def test_an_escaped_quote_is_no_part_of_the_operator() -> None:
    assert comparison(r'value("k")="a\"b"').value == b'a"b'
