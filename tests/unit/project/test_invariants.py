"""docs/internals/invariants.md names tests that exist, and has each rule that the code cites."""

from __future__ import annotations

import re

from tests.support import ROOT

PAGE = ROOT / "docs" / "internals" / "invariants.md"
RULE = re.compile(r"\b(?:[ACDHKLRSVWXZ])[0-9]{1,2}\b")
NAMED = re.compile(r"`([a-z_/]+\.py)::(\w+)`( °)?")


def test_every_named_test_is_there_and_mutants_are_where_it_says_so() -> None:
    named = NAMED.findall(PAGE.read_text())
    assert len(named) > 40
    for path, name, mutated in named:
        text = (ROOT / "tests" / path).read_text()
        assert re.search(rf"^(async )?def {name}\(", text, re.MULTILINE), f"{path} has no {name}"
        if not name.startswith("test_"):
            checks = text[text.index("CHECKS") :].split("]\n", 1)[0]
            assert f"    {name},\n" in checks, f"{path} runs no {name}"
        if mutated:
            mutants = text[text.index("MUTANTS") :]
            assert re.search(rf", {name}\),?$", mutants, re.MULTILINE), f"{path} has no mutant for {name}"


def test_every_row_and_promise_has_its_line() -> None:
    text = PAGE.read_text()
    bugs = text.split("\n| Bug | Tests |\n")[1].split("\n\n")[0].splitlines()[1:]
    assert len(bugs) >= 18
    assert not [row for row in bugs if not NAMED.search(row)]
    for letter, count in {"K": 3, "X": 4, "W": 8, "L": 9}.items():
        for number in range(1, count + 1):
            assert re.search(rf"^\| (\w+, )*{letter}{number}[ ,]", text, re.MULTILINE), f"{letter}{number}"


def test_every_rule_that_the_code_cites_is_explained() -> None:
    explained = set(re.findall(r"^\| ([A-Z][0-9]+)[ ;,]", PAGE.read_text(), re.MULTILINE))
    explained |= {
        rule
        for row in re.findall(r"^\| ([A-Z][0-9][^|]*)", PAGE.read_text(), re.MULTILINE)
        for rule in RULE.findall(row)
    }
    sources = [path for path in (ROOT / "raftkv").rglob("*.py") if "_pb" not in path.parts]
    cited = {rule: path.name for path in sources for rule in RULE.findall(path.read_text())}
    assert len(cited) > 30
    assert not {rule: name for rule, name in cited.items() if rule not in explained}
