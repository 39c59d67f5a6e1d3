"""Completion in bash: completions are quoted so that bash reads the intended word.

`quoted(text, quote)` escapes a completion for insertion after the open quote `quote`, or returns None if that is
impossible. `words_of` is raftkv's own parser of a partly typed line. `BREAKS` is bash's COMP_WORDBREAKS.
"""

from __future__ import annotations

import os
import subprocess

import pytest

from raftkv.cli.completion import quoted, words_of

BREAKS = " \t\n\"'><=;|&(:"

NASTY = [
    "plain/key-1.2",
    "my key",
    "a:b:c",
    "it's",
    'say "hi" $HOME `id` \\ !x',
    'say "hi" $HOME `id` \\ x',
    "*?[a]{b,c}~#;|&<>()",
    "línea é 日本",
    "tab\tnewline\n\x01\x7f0",
    os.fsdecode(b"\xff\xfe8 x"),
]


def as_bash_reads(words: str) -> list[bytes]:
    shown = subprocess.run(
        ["bash", "--norc", "-c", f"printf '%s\\0' {words}"], capture_output=True, check=True, env={"LC_ALL": "C.UTF-8"}
    )
    return shown.stdout.split(b"\0")[:-1]


@pytest.mark.parametrize("text", NASTY)
def test_bash_reads_the_same_as_we_meant(text: str) -> None:
    """Both bash and raftkv's parser read the original text back, outside quotes and inside each kind of quote.

    Any text fits into $'...'. The other quotes cannot hold unprintable characters. Nor can single quotes hold a single
    quote, or double quotes a "!", which would start a history expansion.
    """
    written = quoted(text)
    assert written is not None
    assert written.isprintable()
    assert as_bash_reads(written) == [os.fsencode(text)]
    assert [word.text for word in words_of(f"{written} ", BREAKS)] == [text, ""]
    fits_into = {
        "'": text.isprintable() and "'" not in text,
        '"': text.isprintable() and "!" not in text,
        "$'": True,
    }
    for quote, fits in fits_into.items():
        inside = quoted(text, quote)
        assert (inside is not None) == fits
        if inside is not None:
            assert as_bash_reads(f"{quote}{inside}{quote[-1]}") == [os.fsencode(text)]
            assert words_of(f"{quote}{inside}", BREAKS)[-1].text == text


@pytest.mark.parametrize(
    ("line", "words", "quote", "kept"),
    [
        ("raftkv get ", ["raftkv", "get", ""], "", ""),
        ("raftkv get a:b", ["raftkv", "get", "a:b"], "", "a:"),
        (r"raftkv get a\:b\ c", ["raftkv", "get", "a:b c"], "", ""),
        ("raftkv get 'a:b c", ["raftkv", "get", "a:b c"], "'", ""),
        ('raftkv get "a b" "c', ["raftkv", "get", "a b", "c"], '"', ""),
        ("raftkv get '' x", ["raftkv", "get", "", "x"], "", ""),
        (r"raftkv get $'\x41\102\n'", ["raftkv", "get", "AB\n"], "", ""),
        ("raftkv get a\\", ["raftkv", "get", "a"], "", ""),
    ],
)
def test_a_line_is_split_as_bash_does(line: str, words: list[str], quote: str, kept: str) -> None:
    """`quote` is the quote that is still open. `kept` is the part of the last word that bash will not replace."""
    found = words_of(line, BREAKS)
    assert [word.text for word in found] == words
    assert found[-1].quote == quote
    assert found[-1].kept_prefix == kept
