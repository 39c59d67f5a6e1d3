"""docs/internals/invariants.md names tests that exist for every rule, and has each rule that the code cites.

A rule has an ID such as R3. Its tests are listed as `path.py::name`. A name without `test_` is a check that its file
must list in `CHECKS`. A ° after it claims that the file's table `MUTANTS` has a bug that this check must find.
contributing.md names its model tests in the same way.
"""

from __future__ import annotations

import ast
import re

import pytest

from tests.support import ROOT

PAGE = (ROOT / "docs" / "internals" / "invariants.md").read_text()
RULE = re.compile(r"\b[ACDHKLRSVWXZ][0-9]{1,2}\b")
NAMED = re.compile(r"`([^`\s]+)\.py::([^`]+)`( °)?")
# A rule or a known bug is a paragraph that starts in bold. The list of its tests follows.
ENTRIES = re.findall(r"^\*\*(.+?)\*\*.*\n(?:.+\n)*\n?((?:- .+\n)*)", PAGE, re.MULTILINE)
RULES = [rule for title, _ in ENTRIES for rule in RULE.findall(title)]


def is_defined(source: str, name: str) -> bool:
    """Whether a module defines `function` or `Class::method`."""
    body = ast.parse(source).body
    for part in name.split("::"):
        kinds = ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef
        found = [node for node in body if isinstance(node, kinds) and node.name == part]
        if not found:
            return False
        body = found[0].body
    return True


def test_every_rule_and_known_bug_names_a_test() -> None:
    # The pattern finds every paragraph that starts in bold, and these are not suspiciously few.
    assert len(ENTRIES) == len(re.findall(r"^\*\*", PAGE, re.MULTILINE)) > 80
    assert not [title for title, tests in ENTRIES if not NAMED.search(tests)]


@pytest.mark.slow
def test_every_named_test_is_there_and_mutants_are_where_it_says_so() -> None:
    named = NAMED.findall(PAGE)
    assert len(named) == PAGE.count(".py::")
    for path, name, mutated in named:
        text = (ROOT / "tests" / f"{path}.py").read_text()
        assert is_defined(text, name), f"{path}.py has no {name}"
        if not name.rpartition("::")[2].startswith("test_"):
            checks = text[text.index("\nCHECKS") :].split("]\n", 1)[0]
            assert f"    {name},\n" in checks, f"{path}.py runs no {name}"
        if mutated:
            mutants = text[text.index("\nMUTANTS") :]
            assert re.search(rf", {name}\),?$", mutants, re.MULTILINE), f"{path}.py has no mutant for {name}"


def test_the_model_tests_of_the_contributors_page_exist() -> None:
    models = NAMED.findall((ROOT / "docs" / "internals" / "contributing.md").read_text())
    assert models
    for path, name, _ in models:
        assert is_defined((ROOT / "tests" / f"{path}.py").read_text(), name), f"{path}.py has no {name}"


def test_every_number_is_one_rule_or_is_listed_as_unused() -> None:
    """For each letter, every ID up to the highest appears exactly once, as a rule or in the list of unused IDs."""
    unused = RULE.findall(PAGE.split("These IDs are not in use:")[1].split(".")[0])
    highest = {"R": 16, "C": 4, "V": 3, "D": 8, "Z": 7, "H": 7, "S": 6, "A": 4, "K": 3, "X": 4, "W": 8, "L": 10}
    expected = [f"{letter}{number}" for letter, count in highest.items() for number in range(1, count + 1)]
    assert sorted(RULES + unused) == sorted(expected)


def test_every_rule_that_the_code_cites_is_explained() -> None:
    sources = [path for path in (ROOT / "raftkv").rglob("*.py") if "_pb" not in path.parts]
    cited = {rule: path.name for path in sources for rule in RULE.findall(path.read_text())}
    assert len(cited) > 30
    assert not {rule: name for rule, name in cited.items() if rule not in RULES}
