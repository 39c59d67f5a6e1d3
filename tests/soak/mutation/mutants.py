"""Lists the mutants of raftkv's source, and picks one for a seed.

A mutant here is a mechanical change of one line, which one of Cosmic Ray's operators makes. It exists only as text in
memory, and no file of raftkv is changed.
"""

from __future__ import annotations

import ast
import difflib
import hashlib
import random
import re
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass
from functools import cache, cached_property
from typing import Any

from cosmic_ray.ast import ast_nodes, get_ast
from cosmic_ray.mutating import mutate_code
from cosmic_ray.operators.operator import Operator
from cosmic_ray.operators.provider import OperatorProvider
from parso.python.tree import Keyword

from tests.support import ROOT

SDK_HELPERS = tuple(f"raftkv/common/{name}.py" for name in ("cancelling", "functions", "prefixes"))
# The first glob that matches a file counts. With a pattern, only functions that use a name containing it are mutated.
SCOPE = {
    "raftkv/raft/*.py": "",
    "raftkv/replica/**/*.py": "",
    "raftkv/state/*/lease*.py": "",
    "raftkv/state/records/sessions.py": "",
    "raftkv/state/machine.py": "lease|session",
    "raftkv/state/apply/*.py": "lease|session",
    "raftkv/state/**/*.py": "guard",
    "raftkv/storage/**/*.py": "sync",
    "raftkv/common/file_sync.py": "sync",
    "raftkv/client/**/*.py": "",
    "raftkv/rpc/*.py": "",
    **dict.fromkeys(SDK_HELPERS, ""),
}
SDK = ("raftkv/client/", "raftkv/rpc/", *SDK_HELPERS)
CORE_SEEDS = range(500)
"""These pick no mutant of the SDK, so that they stay a sample of the core with few unexplained survivors."""
ONLY_FORMATTING = {"raftkv/raft/describe.py", "raftkv/raft/status.py"}


class RemoveStatement(Operator):
    """Replaces a statement in a function with `pass`. Not an assignment to a local name: any test would notice."""

    def mutation_positions(self, node: Any) -> Iterator[Any]:
        if not node.parent or node.parent.type != "simple_stmt" or not node.search_ancestor("funcdef"):
            return
        if node.type == "expr_stmt":
            target, operator = node.children[:2]
            removable = operator.type == "operator" and (operator.value != "=" or target.type == "atom_expr")
        elif node.type == "keyword":
            removable = node.value in {"return", "raise", "break", "continue"}
        else:
            removable = node.type in {"atom_expr", "del_stmt", "raise_stmt", "return_stmt"}
        if removable:
            yield node.start_pos, node.end_pos

    def mutate(self, node: Any, index: int) -> Keyword:
        return Keyword("pass", node.start_pos, prefix=node.get_first_leaf().prefix)

    @classmethod
    def examples(cls) -> tuple[()]:
        return ()


def _operators(*names: str, prefix: str = "") -> list[Operator]:
    """Return Cosmic Ray's operators with these names, which are separated by spaces."""
    return [OperatorProvider()[prefix + name]() for name in " ".join(names).split()]


# Only the slips that people make: a wrong boundary or the opposite, but not `**` in place of `+`.
OPERATORS = [
    RemoveStatement(),
    *_operators(
        "AddNot ReplaceTrueWithFalse ReplaceFalseWithTrue ReplaceAndWithOr ReplaceOrWithAnd NumberReplacer",
        "ReplaceBreakWithContinue ReplaceContinueWithBreak ExceptionReplacer ZeroIterationForLoop",
        "ReplaceUnaryOperator_Delete_Not ReplaceUnaryOperator_Delete_USub",
    ),
    *_operators(
        "Eq_NotEq NotEq_Eq Is_IsNot IsNot_Is Lt_LtE Lt_GtE LtE_Lt LtE_Gt Gt_GtE Gt_LtE GtE_Gt GtE_Lt",
        prefix="ReplaceComparisonOperator_",
    ),
    *_operators(
        "Add_Sub Sub_Add Mul_FloorDiv FloorDiv_Mul Div_Mul Mod_FloorDiv BitOr_BitAnd BitAnd_BitOr LShift_RShift",
        prefix="ReplaceBinaryOperator_",
    ),
]


@dataclass(frozen=True)
class Mutant:
    """One change of one line: the `occurrence`th application of `operator` in the file `path`."""

    path: str
    function: str
    """Such as `Class.method`. Outside functions, the name of the class, or nothing."""
    was: str
    """The line that changes."""
    repeat: int
    """How many lines of the same text precede it in the function."""
    line: int
    operator: Operator
    occurrence: int

    @property
    def area(self) -> str:
        """The package of raftkv whose unit tests are tried first."""
        return "storage" if self.path == "raftkv/common/file_sync.py" else self.path.split("/")[1]

    @cached_property
    def source(self) -> str:
        """The whole file with the change."""
        return str(mutate_code(source_of(self.path), self.operator, self.occurrence))

    @property
    def becomes(self) -> str:
        """The changed line."""
        return next(" ".join(line[1:].split()) for line in self.diff.splitlines()[2:] if line.startswith("+"))

    @property
    def diff(self) -> str:
        before, after = source_of(self.path).splitlines(keepends=True), self.source.splitlines(keepends=True)
        return "".join(difflib.unified_diff(before, after, self.path, self.path))

    @property
    def statement(self) -> int | None:
        """The first line of the statement that changes, or None if that runs on import."""
        lines = [
            node.lineno
            for function in ast.walk(ast.parse(source_of(self.path)))
            if isinstance(function, ast.FunctionDef | ast.AsyncFunctionDef)
            for part in function.body
            for node in ast.walk(part)
            if isinstance(node, ast.stmt) and node.lineno <= self.line <= (node.end_lineno or 0)
        ]
        return max(lines, default=None)


@cache
def source_of(path: str) -> str:
    return (ROOT / path).read_text(encoding="utf-8")


@cache
def files() -> dict[str, str]:
    """Return the files in scope, each with its pattern."""
    found: dict[str, str] = {}
    for glob, pattern in SCOPE.items():
        for file in sorted(ROOT.glob(glob)):
            path = file.relative_to(ROOT).as_posix()
            if path not in ONLY_FORMATTING and re.search(pattern, source_of(path)):
                found.setdefault(path, pattern)
    return found


def _lineage(node: Any) -> Iterator[Any]:
    """Yield a node of the syntax tree and its ancestors, without the module."""
    while node.parent:
        yield node
        node = node.parent


def _is_declaration(node: Any) -> bool:
    """Annotations, decorators such as `dataclass(slots=True)` and assertions state facts, but do nothing."""
    if node.parent.type == "parameters":  # a bare `*`, which Cosmic Ray takes for a multiplication
        return True
    for each in _lineage(node):
        previous = each.get_previous_sibling()
        after_colon = previous == ":" and each.parent.type in {"annassign", "tfpdef"}
        if after_colon or previous == "->" or each.type in {"decorator", "assert_stmt"}:
            return True
    return False


@cache
def places_in(path: str) -> dict[str, list[Mutant]]:
    """Return the mutants of each place. A place's name does not depend on its line number."""
    lines, pattern = [line.strip() for line in source_of(path).splitlines()], files()[path]
    places: dict[str, list[Mutant]] = defaultdict(list)
    occurrences: Counter[Operator] = Counter()

    @cache
    def in_scope(scope: Any) -> bool:
        names = (node.value for node in ast_nodes(scope) if node.type == "name")
        return scope.type == "funcdef" and any(re.search(pattern, name) for name in names)

    for node in ast_nodes(get_ast(source_of(path))):
        if node.type in {"name", "string", "newline", "trailer"} or node in (".", ",", "(", ")", ":", "="):
            continue  # most of all nodes, and no operator applies to them
        for operator in OPERATORS:
            for (line, column), _ in operator.mutation_positions(node):
                occurrences[operator] += 1
                scopes = [each for each in _lineage(node) if each.type in {"funcdef", "classdef"}]
                if _is_declaration(node) or (pattern and not (scopes and in_scope(scopes[0]))):
                    continue
                function, text = ".".join(scope.name.value for scope in reversed(scopes)), lines[line - 1]
                repeat = lines[scopes[0].start_pos[0] - 1 if scopes else 0 : line - 1].count(text)
                mutant = Mutant(path, function, text, repeat, line, operator, occurrences[operator] - 1)
                places[f"{path} {function} {text} {repeat} {column}"].append(mutant)
    return places


def pick(seed: int) -> Mutant:
    """Pick a place, each with the same chance, and then one of its mutants.

    The place with the lowest hash wins, so that a seed keeps its mutant while other code changes.
    """
    paths = [path for path in files() if seed not in CORE_SEEDS or not path.startswith(SDK)]
    places = {name: mutants for path in paths for name, mutants in places_in(path).items()}
    name = min(places, key=lambda name: hashlib.blake2s(f"{seed} {name}".encode()).digest())
    return random.Random(seed).choice(places[name])
