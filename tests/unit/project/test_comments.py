"""The source follows the rule of CONTRIBUTING.md for comments that follow code."""

import io
import re
import tokenize

import pytest

from tests.support import ROOT

WORDS_MAX = 5
# The words of a directive for a linter do not count, because it must stand on the line that it applies to.
NOT_PROSE = re.compile(r"noqa: [A-Z0-9, ]+(- )?|type: ignore\S*|pragma: no cover|#")


def long_trailing_comments(source):
    """Return the numbers of the lines on which a comment of more than `WORDS_MAX` words follows code."""
    return [
        token.start[0]
        for token in tokenize.generate_tokens(io.StringIO(source).readline)
        if token.type == tokenize.COMMENT
        and token.line[: token.start[1]].strip()
        and len(NOT_PROSE.sub("", token.string).split()) > WORDS_MAX
    ]


def test_comment_check_tells_a_reason_from_a_label():
    source = "a = 1  # in bytes\n# This reason has a line of its own.\nb = 2  # or else the next call would fail\n"
    assert long_trailing_comments(source) == [3]


@pytest.mark.slow
def test_comment_after_code_is_only_a_unit_or_a_label():
    paths = [path for path in sorted((ROOT / "raftkv").rglob("*.py")) if "_pb" not in path.parts]
    found = [f"{path}:{line}" for path in paths for line in long_trailing_comments(path.read_text(encoding="utf-8"))]
    assert not found, "write these comments as whole sentences above their code"
