"""The files that `import` reads: raftkv's own export, `etcdctl get -w json`, and `consul kv export`.

`OURS`, `KVS` and `CONSUL` hold the same three `PAIRS` in these formats. The last two have every value in base64.
"""

from __future__ import annotations

import gzip
import io
import json

import pytest

from raftkv.cli.keys import json_stream
from raftkv.cli.keys.json_stream import BadInput
from raftkv.cli.keys.key_file import KeyFile, format_line

PAIRS = [("é/a".encode(), b"\xff\x00"), (b"empty", b""), (b"long", b"abc" * 400)]
OURS = [
    {"key": "é/a", "value_base64": "/wA="},
    {"key": "empty", "value": ""},
    {"key": "long", "value": "abc" * 400},
]
KVS = [
    {"key": "w6kvYQ==", "create_revision": 2, "mod_revision": 2, "version": 1, "value": "/wA="},
    {"key": "ZW1wdHk=", "create_revision": 3, "mod_revision": 3, "version": 1},
    {"key": "bG9uZw==", "create_revision": 4, "mod_revision": 4, "version": 1, "value": "YWJj" * 400},
]
CONSUL = [
    {"key": "é/a", "flags": 0, "value": "/wA="},
    {"key": "empty", "flags": 0, "value": ""},
    {"key": "long", "flags": 0, "value": "YWJj" * 400, "namespace": "default"},
]
DOCUMENTS = {
    "raftkv": OURS,
    "etcd": [{"header": {"revision": 4}, "kvs": KVS, "count": 3}],
    "etcd, joined": [{"header": {}}, {"count": 1, "kvs": KVS[:1]}, {"kvs": KVS[1:]}],
    "etcd's entries": KVS,
    "consul": [CONSUL],
    "consul's entries": CONSUL,
}
GOOD = b'{"key":"a","value":"1"}\n'


pytestmark = pytest.mark.usefixtures("small_chunks")


@pytest.fixture
def small_chunks(monkeypatch: pytest.MonkeyPatch) -> None:
    """Read 37 bytes at a time, so that even these short files have tokens and characters that span chunks."""
    monkeypatch.setattr(json_stream, "CHUNK_BYTES", 37)


def read(data: bytes, file_format: str | None = None) -> list[tuple[bytes, bytes]]:
    return [(entry.key, entry.value) for entry in KeyFile(io.BytesIO(data), file_format)]


@pytest.mark.parametrize("name", DOCUMENTS)
def test_a_file_reads_the_same_however_it_was_saved(name: str) -> None:
    for indent in (None, 4, "\t"):
        text = "".join(json.dumps(each, indent=indent, ensure_ascii=False) + "\n" for each in DOCUMENTS[name])
        for encoding in ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be"):
            for newline in ("\n", "\r\n"):
                assert read(text.replace("\n", newline).encode(encoding)) == PAIRS


def test_any_bytes_round_trip_as_printable_ascii() -> None:
    pairs = [(bytes([byte]), bytes([byte, 255 - byte])) for byte in range(256)] + [("\ufeff\u2028😀".encode(),) * 2]
    lines = [format_line(key, value, 0) for key, value in pairs]
    assert all(line[:-1].decode("ascii").isprintable() for line in lines)
    assert read(b"".join(lines)) == pairs


@pytest.mark.parametrize(
    ("bad", "problem"),
    [
        (b'{"key":"b","value":"2"\n' + GOOD * 30, "not valid JSON"),
        (b'{"key":"b","value":"2', "cut short"),
        (b'[{"key":"b","flags":0,"value":""}', "cut short"),
        (b'{"key":"b"}', "'value' is missing"),
        (b'{"key":"b","value":2}', "'value' must be a string"),
        (b'{"key":"","value":""}', "key is empty"),
        (b'{"key":"b","value":"\\ud800"}', "not valid Unicode"),
        (b'{"key":"b","value":"","ttl":5}', "unknown field 'ttl'"),
        (b'{"key":"b","value":"","value_base64":""}', "has both"),
        (b'{"key":"b","flags":0,"value":"plain!"}', "not valid base64"),
        (b'{"key":"b","value":"caf\xe9"}', "not UTF-8"),
        (b'[{"key":"b","value":"YWJj"}]', "pass --format"),
        (b'{"header":{},"kvs":[{"key":"YQ=="}],"count":1}', "--keys-only"),
        (b'{"key":"YQ==","mod_revision":2}\n{"key":"Yg==","mod_revision":3}', "--keys-only"),
        (b'[{"key":"YQ==","mod_revision":2}]', "--keys-only"),
        (b'{"header":{},"count":1}', "--count-only"),
        (b'{"key":"b","value":"",}', "trailing comma"),
        (b'[{"key":"b","flags":0,"value":""},]', "trailing comma"),
        (b"key=value", "expected JSON"),
        (b'{"key":' + b"[" * 200_000, "nested too deeply"),
    ],
    ids=lambda each: each if isinstance(each, str) else "",
)
def test_a_bad_line_is_named(bad: bytes, problem: str) -> None:
    """The bad text follows 40 good lines, so the error must name line 41."""
    with pytest.raises(BadInput, match=f"^line 41: .*{problem}"):
        read(GOOD.replace(b"\n", b"\r\n") * 40 + bad)


@pytest.mark.parametrize("chunk_bytes", [37, 1000, 1 << 18])
@pytest.mark.parametrize("indent", [None, 1])
@pytest.mark.parametrize("is_list", [False, True])
def test_each_entry_knows_its_line(
    monkeypatch: pytest.MonkeyPatch, chunk_bytes: int, indent: int | None, is_list: bool
) -> None:
    """Entries that are in the buffer already take a faster path than those that span two chunks."""
    monkeypatch.setattr(json_stream, "CHUNK_BYTES", chunk_bytes)
    entries = [json.dumps({"key": f"k{n}", "flags": 0, "value": ""}, indent=indent) + "\n" * (n % 3) for n in range(99)]
    text = f"[{','.join(entries)}]" if is_list else "".join(entries)
    expected = [(1 + text.count("\n", 0, text.index(entry)), b"k%d" % n) for n, entry in enumerate(entries)]
    assert [(entry.line, entry.key) for entry in KeyFile(io.BytesIO(text.encode()))] == expected


def test_a_format_settles_what_is_ambiguous() -> None:
    """With --format, input is accepted that could be text or base64, or whose values may have been left out."""
    assert read(b'[{"key":"b","value":"YWJj"}]', "consul") == [(b"b", b"abc")]
    assert read(b'[{"key":"b","value":"YWJj"}]', "raftkv") == [(b"b", b"YWJj")]
    assert read(b'{"header":{},"kvs":[{"key":"YQ=="}],"count":1}', "etcd") == [(b"a", b"")]
    with pytest.raises(BadInput, match="compressed"):
        read(gzip.compress(GOOD))


def test_a_long_list_is_not_read_at_once() -> None:
    """The first entry is available after less than 1,000 bytes of a document with 1,000 entries."""
    source = io.BytesIO(json.dumps({"header": {}, "kvs": KVS[:1] * 1000}).encode())
    next(iter(KeyFile(source)))
    assert source.tell() < 1000


@pytest.mark.parametrize("ensure_ascii", [True, False])
def test_a_long_entry_may_be_cut_anywhere(monkeypatch: pytest.MonkeyPatch, ensure_ascii: bool) -> None:
    """A long string is decoded chunk by chunk. These chunks end at every position of each escape and surrogate pair."""
    monkeypatch.setattr(json_stream, "_SHORT_CHARACTERS_MAX", 100)
    value = 'ab"\\u\n\x01é😀😀' * 100
    entry = json.dumps({"key": "k", "lease": 0, "value": value}, ensure_ascii=ensure_ascii, indent=1).encode()
    assert read(entry + GOOD) == [(b"k", value.encode()), (b"a", b"1")]


@pytest.mark.parametrize(
    ("end", "problem"),
    [
        (b"", "cut short"),
        (rb"\u00", "cut short"),
        (rb'\q"}', "invalid escape"),
        (b'\n"}', "control character"),
        (rb'\ud83d"}', "'value' is not valid Unicode"),
        (b'", 5: 6}', "not valid JSON"),
        (b"a" * 2000 + b'"}', "too large; an entry has"),
        (b'", "lease": "' + b"a" * 1500 + b'"}', "too large; an entry has"),
        (b'", "lease": [' + b"1," * 500 + b"1]}", "'lease' holds a list or an object"),
        (b'", "lease": [1]}', "'lease' holds a list or an object"),
        (b'"' + b', "lease": 0' * 20 + b"}", "more than 16 fields"),
    ],
    ids=range(11),
)
def test_a_bad_long_entry_is_named_with_its_line(monkeypatch: pytest.MonkeyPatch, end: bytes, problem: str) -> None:
    """The limit applies to one entry, so the 2,400 bytes of good entries before it do not count."""
    monkeypatch.setattr(json_stream, "_SHORT_CHARACTERS_MAX", 100)
    monkeypatch.setattr(json_stream, "RECORD_BYTES_MAX", 2000)
    with pytest.raises(BadInput, match=f"^line 101: .*{problem}"):
        read(GOOD * 100 + b'{"key": "k", "value": "' + b"a" * 1000 + end)


def test_a_long_list_in_place_of_an_entry_is_not_called_too_large(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(json_stream, "_SHORT_CHARACTERS_MAX", 100)
    with pytest.raises(BadInput, match=r"^line 1: expected an object; an entry has"):
        read(b"[[" + b"1," * 1000 + b"1]]")
