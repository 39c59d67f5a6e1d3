"""What tests share lies in tests/support or in a helper module, so that any test file can change or go on its own."""

import re

import pytest

from tests.support import ROOT

# Patterns, and not a parser, because some tests hold programs in strings.
IMPORT = r"^ *(from|import) "
RULES = {
    "imports a test file": IMPORT + r"(tests|\.)[\w.]*( import (\w+, )*|\.|(?<=\.))(test_\w+|conftest)\b",
    "changes the import path": r"\bsys\.path(\.(append|insert|extend)\(|(\[.*\])? \+?= )",
}


def matches(pattern, *folders):
    """Return each match of the pattern in the Python files of these folders, with its file's path."""
    return [
        f"{path.relative_to(ROOT)}: {found[0]}"
        for folder in folders
        for path in (ROOT / folder).rglob("*.py")
        for found in re.finditer(pattern, path.read_text(encoding="utf-8"), re.MULTILINE)
    ]


@pytest.mark.parametrize("rule", RULES)
def test_no_file(rule):
    """No file of the tests or the benchmarks does what the rule's name says."""
    assert not matches(RULES[rule], "tests", "bench")


def test_only_their_own_tests_import_the_benchmarks():
    assert not [found for found in matches(IMPORT + r"bench\b", "tests") if "bench" not in found.partition(":")[0]]
