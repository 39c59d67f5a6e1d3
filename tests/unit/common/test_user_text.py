"""Files and settings are read as editors, env files and people leave them: with other encodings, quotes and spaces."""

from __future__ import annotations

from pathlib import Path

import pytest

from raftkv.common.user_text import (
    as_utf8,
    decode,
    decode_text,
    read_env_variable,
    read_toml,
    split_list,
    unquoted,
)

TEXT = 'name = "nö"\nrejoin = true\n'


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32"])
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
def test_a_file_reads_the_same_however_it_was_saved(tmp_path: Path, encoding: str, newline: str) -> None:
    file = tmp_path / "file"
    file.write_bytes(TEXT.replace("\n", newline).encode(encoding))
    assert read_toml(file) == {"name": "nö", "rejoin": True}


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
def test_a_stream_may_be_cut_within_a_character(encoding: str) -> None:
    data = TEXT.encode(encoding)
    chunks = [data[:4], *(bytes([byte]) for byte in data[4:])]
    assert "".join(decode(chunks)) == TEXT


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16"])
def test_a_second_byte_order_mark_is_no_part_of_the_text(encoding: str) -> None:
    data = "\ufeffsec\ufeffret".encode(encoding)
    assert decode_text(data) == "sec\ufeffret"
    assert list(decode([data[:4], *(bytes([byte]) for byte in data[4:])])) == list("sec\ufeffret")


def test_an_error_in_a_toml_file_is_named_with_its_position(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("a = 1\nb\u00a0= 2\n")
    with pytest.raises(ValueError, match=r"is not valid TOML: .*line 2, column 2"):
        read_toml(tmp_path / "file")


def test_a_code_page_is_named_with_its_line() -> None:
    with pytest.raises(ValueError, match="line 3: not UTF-8"):
        list(decode([b"a = 1\n", b"b = 2\nc = '\xf6'"]))
    with pytest.raises(ValueError, match=r"line 2: not UTF-8 \(byte 0xf6\); save the file as UTF-8"):
        decode_text("a = 1\nb = 'nö'".encode("latin-1"))
    with pytest.raises(ValueError, match="not UTF-16"):
        decode_text(b"\xff\xfea")


def test_bytes_are_changed_only_if_they_need_a_conversion() -> None:
    assert as_utf8("é".encode("utf-16")) == "é".encode()
    assert as_utf8("é".encode("utf-8-sig")) == "é".encode()
    assert as_utf8(b"\xe9\r\n\x00") == b"\xe9\r\n\x00"


@pytest.mark.parametrize(
    ("text", "value"),
    [
        ("a", "a"),
        (' "/var/lib/x" ', "/var/lib/x"),
        ("'a'\r", "a"),
        ('"a', '"a'),
        ("\"a'", "\"a'"),
        ('"', '"'),
        ("\ufeffa", "a"),
        ("", ""),
        ("'a' 'b'", "'a' 'b'"),
    ],
)
def test_one_pair_of_quotes_is_no_part_of_a_value(text: str, value: str) -> None:
    assert unquoted(text) == value
    assert read_env_variable("X", {"X": text}) == value
    assert read_env_variable("X", {}) == ""


@pytest.mark.parametrize(
    "text",
    ["a:1,b:2", " a:1 , b:2,", "a:1 b:2", "a:1;b:2;", "a:1\n  b:2\r\n", '"a:1,b:2"', "'a:1', 'b:2'", ",,a:1,,b:2"],
)
def test_the_items_of_a_list_may_have_several_separators(text: str) -> None:
    assert split_list(text) == ["a:1", "b:2"]
    assert split_list(" , ") == []
