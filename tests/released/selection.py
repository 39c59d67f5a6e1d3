"""Decides from its source whether a test is a user's program, and whether two versions of a test are the same.

A test is judged together with all that it uses: the functions, classes and constants that it names, its fixtures, the
same for each of those, and the programs beside it whose file names it spells. The rules are `Suite._find_objections`,
for each of these parts, and `_objection_to_cluster`. A private use that they miss shows as a failure of that test.
"""

from __future__ import annotations

import ast
import copy
import dataclasses
import functools
import hashlib
import itertools
import re
from collections.abc import Callable, Collection, Iterable, Iterator
from pathlib import Path

PRIVATE = "uses what is not public"
# Not public, but they only find free ports and start commands or clusters, which every test of a process needs.
SCAFFOLDING = (
    "raftkv.cli",
    "raftkv.cli.run",
    "raftkv.local.ports.is_free",
    "raftkv.local.ports.reserve_free",
    "raftkv.local.supervisor.NODE_COMMAND",
    "raftkv.testing.plugin._running_cluster",
)
HOUSEKEEPING = {"_idle_clusters_stop"}
"""Every test gets this fixture, which says nothing about what the test uses."""
VIRTUAL = "tests/support/virtual"
"""Stands for a cluster, and is built from the nodes' private parts. So the tests of a release get today's."""
OTHER_SUBJECTS = re.compile(r"tests[./](browser|released|sim|soak)[./]")
"""The dashboard, other releases, the simulator, and the project's own tools."""
# Where tests have imported public names from, and the module that exports those.
HOMES = {"raftkv.client": "raftkv", "raftkv.recipes": "raftkv.recipes", "raftkv.local": "raftkv.local"}
DOTTED = re.compile(r"\braftkv(?:\.\w+)+")
FROM_RAFTKV = re.compile(r"\bfrom raftkv import (\w+(?:, \w+)*)")
FIXED_ADDRESS = re.compile(r"\b23(79|80)\b|(\.\d+|localhost|\[::1?\]|\.[a-z]+):\d+\b")
OTHER_FILES = re.compile(
    r'(ROOT|parents\[\d\]|parent\.parent) / (?!"bench" / "etcd_node|"\.venv-etcd)|ROOT\.r?glob|\(ROOT\)'
    r"|cwd=(ROOT|root|Path\(__file__)|Path\((raftkv|recipes)\.__file__|\b(from|import) (bench|raftkv_examples)\b"
)
FAULT = re.compile(r"(?<!\bos)(?<!jobs)\.(kill|kill_and_restart|kill_leaders|pause|power_cut|inject|upgrade)(\([^)]|,)")
STARTS_NODES = re.compile(
    r"\b((Async)?LocalCluster|(Operated)?Nodes|Site|running_cluster|cluster_with_auth)\(|raftkv_(fresh_cluster|cluster_factory)"
    r'|"(up|demo|chaos|node)"|\bNODE\b'
)
SHARED = re.compile(r'scope="(module|session)"')
PLUGIN = re.compile(r"\braftkv_(cluster|client|async_client)\b")
SEVERAL_NODES = re.compile(r"\.(members|leader|wait_leader|followers)\(|cluster\.names|endpoints\[[-1-9]")
COMMAND = re.compile(r'"-m", "raftkv"|\bcli\b')
COMMENT = re.compile(r" *#")
CLOCKS = {"monotonic", "perf_counter", "time"}
SCHEDULING_MARKS = re.compile(r"pytest\.mark\.(slow|full|smoke|integration|timeout\(.*\))")
Function = ast.FunctionDef | ast.AsyncFunctionDef


class Part:
    """A statement at the top level of a file. Each imported name is a part of its own.

    `text` and `strings` leave out docstrings and lines of comment, because what they mention is not run.
    """

    def __init__(self, path: Path, node: ast.stmt, file: list[str]) -> None:
        self.path, self.node = path, node
        self.is_import = isinstance(node, ast.Import | ast.ImportFrom)
        first = min(each.lineno for each in [node, *getattr(node, "decorator_list", ())])
        self.lines = slice(first - 1, node.end_lineno)
        self.decorators = "\n".join(file[first - 1 : node.lineno - 1])
        self._source = file[self.lines]

    @functools.cached_property
    def text(self) -> str:
        if self.is_import:
            return ast.unparse(self.node)
        prose = {number for each in self._docstrings for number in range(each.lineno, each.end_lineno + 1)}
        numbered = enumerate(self._source, self.lines.start + 1)
        return "\n".join(line for number, line in numbered if number not in prose and not COMMENT.match(line))

    @functools.cached_property
    def _docstrings(self) -> list[ast.Constant]:
        return [each.value for each in self.nodes if _is_docstring(each)]

    @functools.cached_property
    def nodes(self) -> list[ast.AST]:
        return list(ast.walk(self.node))

    @functools.cached_property
    def essence(self) -> str:
        return essence_of(ast.Module([copy.deepcopy(self.node)], []))

    @functools.cached_property
    def binds(self) -> set[str]:
        match self.node:
            case ast.FunctionDef(name=name) | ast.AsyncFunctionDef(name=name) | ast.ClassDef(name=name):
                return {name}
            case ast.If(test=ast.Compare(left=ast.Name(id="__name__"))):
                return {"__main__"}
        stored = {each.id for each in self.nodes if isinstance(each, ast.Name) and isinstance(each.ctx, ast.Store)}
        return stored | {name for name, _ in _imports(self.nodes)}

    @functools.cached_property
    def strings(self) -> list[str]:
        constants = [each for each in self.nodes if isinstance(each, ast.Constant) and each not in self._docstrings]
        return [each.value for each in constants if isinstance(each.value, str)]

    @functools.cached_property
    def attributes(self) -> list[ast.Attribute]:
        return [each for each in self.nodes if isinstance(each, ast.Attribute)]

    @property
    def is_test(self) -> bool:
        return isinstance(self.node, Function) and self.node.name.startswith("test_")


def _is_docstring(node: ast.AST) -> bool:
    return isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)


def essence_of(tree: ast.Module) -> str:
    """The source without comments, docstrings, the hints of functions, and marks that only say when a test runs."""
    return ast.unparse(_Essence().visit(tree))


class _Essence(ast.NodeTransformer):
    def visit(self, node: ast.AST) -> ast.AST | None:
        if isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant):
            return None
        if isinstance(node, ast.arg):
            node.annotation = None
        if isinstance(node, Function):
            node.returns = None
            node.decorator_list = [d for d in node.decorator_list if not SCHEDULING_MARKS.fullmatch(ast.unparse(d))]
        return self.generic_visit(node)


def _imports(nodes: Iterable[ast.AST]) -> Iterator[tuple[str, str]]:
    """Yield each imported name with the dotted path of what is imported."""
    for node in nodes:
        if isinstance(node, ast.Import):
            yield from ((each.asname or each.name.partition(".")[0], each.name) for each in node.names)
        elif isinstance(node, ast.ImportFrom):
            yield from ((each.asname or each.name, f"{node.module}.{each.name}") for each in node.names)


@dataclasses.dataclass(frozen=True)
class Verdict:
    left_out: str
    """Why the test is not run against another version; empty if it is."""
    fingerprint: str = ""
    suits_one_node: bool = False
    """Whether its cluster comes from raftkv's pytest plugin, and it does not tell the nodes apart."""


class Suite:
    """The tests in a checkout. `public` has the dotted paths of that version's public modules and names."""

    def __init__(self, root: Path, public: Collection[str]) -> None:
        self.root, self.public = root, {*public, *SCAFFOLDING}
        self.files = {
            path: list(self._parse(path))
            for path in sorted(root.glob("tests/**/*.py"))
            if path.parent != root / VIRTUAL and not OTHER_SUBJECTS.match(path.relative_to(root).as_posix())
        }
        self._bound: dict[tuple[Path, str], list[Part]] = {}
        for part in itertools.chain(*self.files.values()):
            for name in part.binds:
                self._bound.setdefault((part.path, name), []).append(part)
        self._names = self.public - {each.rpartition(".")[0] for each in self.public}
        self._imported = {path: dict(_imports([each.node for each in parts])) for path, parts in self.files.items()}
        self._scopes = functools.cache(self._find_scopes)
        self._uses = functools.cache(lambda part: set(self._find_uses(part)))
        self._objection = functools.cache(lambda part: next(self._find_objections(part), ""))

    def verdicts(self) -> dict[str, Verdict]:
        """The verdict on each test function, by its ID in pytest."""
        return {
            f"{path.relative_to(self.root)}::{name}": self._judge(path, test)
            for path, parts in self.files.items()
            if path.name.startswith("test_")
            for name in sorted({name for part in parts for name in part.binds if name.startswith("test_")})
            for test in self._named(path, name)[-1:]
        }

    def remove_private_parts(self) -> None:
        """Rewrite the files, so that they load whatever has become of the private names. Lines keep their numbers."""
        for path, parts in self.files.items():
            lines = path.read_text().split("\n")
            gone = [part for part in parts if self._cannot_load(part)]
            imports = [part for part in parts if part.is_import]
            for part in gone + imports:
                lines[part.lines] = [""] * len(lines[part.lines])
            for part in imports:
                if part not in gone:
                    lines[part.node.lineno - 1] += f"{part.text}; "
            path.write_text("\n".join(lines))

    def _parse(self, path: Path) -> Iterator[Part]:
        lines = path.read_text().split("\n")
        for node in ast.parse("\n".join(lines)).body:
            if not isinstance(node, ast.Import | ast.ImportFrom):
                yield Part(path, node, lines)
                continue
            for alias in node.names:
                single = copy.copy(node)
                single.names = [alias]
                if isinstance(single, ast.ImportFrom) and f"{single.module}.{alias.name}" not in self.public:
                    home = HOMES.get(".".join(str(single.module).split(".")[:2]))
                    single.module = home if f"{home}.{alias.name}" in self.public else single.module
                yield Part(path, single, lines)

    def _named(self, path: Path, name: str) -> list[Part]:
        return self._bound.get((path, name), [])

    def _find_scopes(self, path: Path) -> list[Path]:
        """The files whose fixtures a test in this one can see."""
        return [path, *(folder / "conftest.py" for folder in path.parents if folder.is_relative_to(self.root))]

    def _find_uses(self, part: Part) -> Iterator[Part]:
        for name in {each.id for each in part.nodes if isinstance(each, ast.Name)}:
            yield from self._named(part.path, name)
        for _, dotted in _imports(part.nodes):
            module, _, name = dotted.replace(".", "/").rpartition("/")
            for folder in (self.root, part.path.parent):  # some have put their own folder on the path
                yield from self.files.get(folder / module / f"{name}.py", ())
                yield from self._named(folder / f"{module}.py", name)
                yield from self._named(folder / module / "__init__.py", name)
        for text in part.strings:
            if re.fullmatch(r"\w+\.py", text) and text != "etcd_node.py":  # that one only starts etcd
                yield from self.files.get(part.path.with_name(text), ())
        if not part.is_import:
            yield from (each for each in self.files[part.path] if not each.binds)

    def _closure(self, parts: list[Part], more: Callable[[Part], list[Part]] = lambda _: []) -> Iterator[Part]:
        """Yield these parts and all that they use, the nearest first."""
        found = set(parts)
        for part in parts:
            yield part
            new = {*self._uses(part), *more(part)} - found
            found |= new
            parts += sorted(new, key=lambda each: (not each.is_import, each.text))

    def _cannot_load(self, part: Part) -> bool:
        return any(
            OTHER_FILES.search(each.text) or (each.is_import and self._objection(each))
            for each in self._closure([part])
        )

    def _judge(self, path: Path, test: Part) -> Verdict:
        def fixtures(part: Part) -> list[Part]:
            if not (part.is_test or "fixture" in part.decorators):
                return []
            names = [each.arg for each in ast.walk(part.node.args) if isinstance(each, ast.arg)]
            names += part.strings if "usefixtures" in part.decorators else []
            return [found for name in names for scope in self._scopes(path) for found in self._named(scope, name)]

        always = [
            part
            for each in self._scopes(path)
            for part in self.files.get(each, ())
            if "autouse" in part.decorators and part.binds != HOUSEKEEPING
        ]
        parts = []
        for part in self._closure([test, *always], fixtures):
            if objection := self._objection(part):
                return Verdict(objection)
            parts.append(part)
        if not any("raftkv" in part.text for part in parts):
            return Verdict("does not use raftkv")
        shared = set(self._closure([part for part in parts if SHARED.search(part.decorators)]))
        if objection := _objection_to_cluster(parts, shared):
            return Verdict(objection)
        # An import of a helper says only where that is kept.
        essence = "\n".join(sorted({part.essence for part in parts if not part.text.startswith("from tests.")}))
        suits_one_node = _mention(PLUGIN, parts) and not _mention(SEVERAL_NODES, filter(_does_something, parts))
        return Verdict("", hashlib.sha256(essence.encode()).hexdigest(), suits_one_node)

    def _is_private(self, dotted: str) -> bool:
        """Whether a path leaves the public modules by another way than a public name."""
        steps = dotted.split(".")
        if steps[0] != "raftkv" or dotted in self.public:
            return False
        return not any(".".join(steps[:length]) in self._names for length in range(2, len(steps)))

    def _find_objections(self, part: Part) -> Iterator[str]:
        modules = self._imported[part.path]
        paths = [dotted for _, dotted in _imports(part.nodes)]
        spelled = [dotted for text in part.strings for dotted in DOTTED.findall(text)]  # in the text of a program
        paths += spelled
        for names in FROM_RAFTKV.findall("\n".join(part.strings)):
            paths += [f"raftkv.{name}" for name in names.split(", ")]
        for each in part.attributes:
            owner = each.value.id if isinstance(each.value, ast.Name) else ""
            if owner in modules and not each.attr.startswith("__"):
                paths.append(f"{modules[owner]}.{each.attr}")
            if re.fullmatch(r"_[a-z]\w*", each.attr) and owner not in ("self", "cls", "os", "sys"):
                yield PRIVATE
            if each.attr == "setattr":
                yield PRIVATE  # a patch relies on what calls what
            if isinstance(each.value, ast.Attribute) and each.value.attr == "node":
                yield PRIVATE  # inside a node in virtual time
        if any(map(self._is_private, paths)) or set(spelled) & set(SCAFFOLDING):
            yield PRIVATE
        if any(map(OTHER_SUBJECTS.match, paths)) or "dashboard" in part.strings:
            yield PRIVATE
        if "type: ignore[arg-type]" in part.text:
            yield "passes what the signature does not allow, such as a stand-in for a client"
        if OTHER_FILES.search(part.text):
            yield "reads other files of the repository"
        if any(FIXED_ADDRESS.search(text) for text in part.strings):
            yield "names a fixed address"
        if _does_something(part) and FAULT.search(part.text):
            yield "kills or disturbs nodes, and so races their timers"
        if part.is_test and any(map(_is_duration, part.nodes)):
            yield "measures time"


def _objection_to_cluster(parts: list[Part], shared: set[Part]) -> str:
    """`shared` are those of a test's parts that belong to fixtures of a whole module or session."""
    if _mention(STARTS_NODES, filter(_does_something, set(parts) - shared)):
        return "starts nodes of its own, which takes too long"
    if _mention(COMMAND, parts) and not (shared or _mention(PLUGIN, parts)):
        return "runs a command without a cluster, which leaves it the default address"
    return ""


def _does_something(part: Part) -> bool:
    """Imports, classes and the kit's `NODE` only offer things. Whether a test takes them shows in its functions."""
    return not (part.is_import or isinstance(part.node, ast.ClassDef) or part.binds == {"NODE"})


def _mention(pattern: re.Pattern[str], parts: Iterable[Part]) -> bool:
    return any(pattern.search(part.text) for part in parts)


def _is_duration(node: ast.AST) -> bool:
    match node:
        case ast.BinOp(left=ast.Call(func=ast.Attribute(attr=clock)), op=ast.Sub()):
            return clock in CLOCKS
    return False
