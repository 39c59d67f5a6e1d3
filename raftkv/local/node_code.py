"""The nodes of `raftkv cluster` run from a private copy of the raftkv package. This module manages that copy.

Installing another version can replace the installed package while nodes are running. Running from a copy ensures that
nodes change version only in an explicit upgrade, and that a failed upgrade can be rolled back. Dependencies are not
copied. The files live in the cluster directory DIR:

DIR/code/VERSION-HASH/    one copy: `python DIR/code/VERSION-HASH node …` runs a node from it
DIR/code/origin.json      where the code came from: a `CodeOrigin`

DIR/code/ may also be the user's own folder, so a copy is recognized by its content as well as by its name.
"""

from __future__ import annotations

import dataclasses
import hashlib
import json
import os
import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from raftkv import __version__
from raftkv.common.own_files import (
    RANDOM_SUFFIX,
    Names,
    begins_with,
    entries,
    remove_if_empty,
    remove_own_files,
    remove_tree,
    write_own_file,
)
from raftkv.local.errors import FileInTheWay, LocalClusterError

CODE_FOLDER = "code"
_ORIGIN_FILE = "origin.json"
ORIGIN_BEGINNINGS = {f"{CODE_FOLDER}/{_ORIGIN_FILE}{suffix}": rb'\{"python": ".*"command": ' for suffix in ("", ".new")}
"""The paths of origin.json and of its temporary file, each with a pattern that matches the start of its content."""
_ORIGINS = Names(r"origin\.json(\.new)?")
_COPIES = Names(folders={rf"\d+\.\d+[\w.+!-]*-[0-9a-f]{{12}}|new-{RANDOM_SUFFIX}": Names()})
_PACKAGE = Names(r"\w+\.py|py\.typed", {r"\w+": Names()})
_MAIN_SCRIPT = "from raftkv.__main__ import main\n\nmain()\n"
# This script runs in another interpreter, and prints the version and location of that interpreter's raftkv.
_VERSION_SCRIPT = "import raftkv; print(raftkv.__version__); print(raftkv.__file__)"
_VERSION_TIMEOUT_S = 30.0


@dataclasses.dataclass(frozen=True, slots=True)
class CodeOrigin:
    """Where the nodes' code comes from. If neither field is set, nodes run the same raftkv as this process."""

    python: str = ""
    """The path of an interpreter in which another raftkv is installed."""
    command: tuple[str, ...] = ()
    """A command to run instead of `python -m raftkv node`. If this is set, no code is copied."""

    def prepare(self, directory: Path) -> NodeCode:
        """Return the `NodeCode` with which to start the nodes.

        If `command` is empty, this first copies the raftkv package into the cluster's `directory`.

        Raises:
            LocalClusterError: the interpreter or command is missing, or the interpreter has no raftkv.
        """
        if self.command:
            if shutil.which(self.command[0]) is None:
                raise LocalClusterError(f"the node command {self.command[0]} is not an executable file")
            return NodeCode(self.command, description=shlex.join(self.command))
        python = self.python or sys.executable
        version, package = _find_installation(python) if self.python else (__version__, Path(__file__).parents[1])
        copy = _copy_package(package, version, directory / CODE_FOLDER)
        return NodeCode((python, str(copy), "node"), description=f"raftkv {version}", copy=copy)


@dataclasses.dataclass(frozen=True, slots=True)
class NodeCode:
    """Code that nodes can run."""

    command: tuple[str, ...]
    """The command that starts a node, to be passed as `AsyncLocalCluster(command=...)`."""
    description: str
    """The version or the command, for messages."""
    copy: Path | None = None
    """The copy of the raftkv package in the cluster's directory. None if the code is not copied."""

    def make_current(self, directory: Path, origin: CodeOrigin) -> None:
        """Record that all nodes run this code: save `origin` in the cluster's `directory`, and delete other copies."""
        folder = directory / CODE_FOLDER
        folder.mkdir(exist_ok=True)
        temporary = folder / f"{_ORIGIN_FILE}.new"
        write_own_file(temporary, json.dumps(dataclasses.asdict(origin)).encode() + b"\n")
        temporary.replace(folder / _ORIGIN_FILE)
        for copy in _copies_in(folder):
            if copy != self.copy:
                remove_tree(copy)


def remove_all(directory: Path) -> None:
    """Remove origin.json and all copies of the raftkv package from the cluster's `directory`.

    Also remove their folder if it is then empty.
    """
    folder = directory / CODE_FOLDER
    for copy in _copies_in(folder):
        remove_tree(copy)
    remove_own_files(folder, _ORIGINS)
    remove_if_empty(folder)


def _copies_in(folder: Path) -> list[Path]:
    """Return the copies of the raftkv package in `folder`, including partly created or partly removed copies."""
    return [path for path in entries(folder, _COPIES).folders if os.access(path, os.R_OK | os.X_OK) and _is_copy(path)]


def _is_copy(path: Path) -> bool:
    script = path / "__main__.py"
    names = {entry.name for entry in path.iterdir()}
    if begins_with(script, re.escape(_MAIN_SCRIPT.encode()) + rb"\Z"):
        return True
    package = path / "raftkv"
    # Unfinished copies are named "new-…". But a folder such as new-features may belong to the user, and may even hold a
    # checkout of raftkv, so the name alone proves nothing.
    is_unfinished = path.name.startswith("new-")
    if script.name in names and not begins_with(script, rb"\0*\Z") and (is_unfinished or package.name not in names):
        return False
    # Accept a folder as an unfinished copy only if it has the owner-only permissions that `mkdtemp` sets, or if it
    # already contains raftkv/__init__.py.
    if is_unfinished and path.stat().st_mode & 0o077 and not (package / "__init__.py").exists():
        return False
    has_other_files = bool(entries(package, _PACKAGE).foreign)
    return names <= {"raftkv", "__main__.py", "__pycache__"} and not has_other_files and not package.is_file()


def stored_origin(directory: Path) -> CodeOrigin:
    """Return the origin that `make_current` last saved in the cluster's `directory`, or else the default origin.

    Raises:
        LocalClusterError: origin.json is damaged.
    """
    path = directory / CODE_FOLDER / _ORIGIN_FILE
    try:
        content = json.loads(path.read_text())
        return CodeOrigin(str(content["python"]), tuple(map(str, content["command"])))
    except FileNotFoundError:
        return CodeOrigin()
    except (ValueError, KeyError, TypeError) as error:
        raise LocalClusterError(f"{path} is damaged ({error}): remove it, or pass --python") from error


def _find_installation(python: str) -> tuple[str, Path]:
    """Return the version and package directory of the raftkv installed for the interpreter `python`."""
    # Drop PYTHONPATH and the current directory (-P), because either could shadow the installed raftkv.
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    try:
        result = subprocess.run(
            [python, "-P", "-c", _VERSION_SCRIPT],
            capture_output=True,
            text=True,
            env=environment,
            timeout=_VERSION_TIMEOUT_S,
            check=False,
        )
    except (OSError, subprocess.TimeoutExpired) as error:
        raise LocalClusterError(f"--python: {python} cannot be run: {error}") from error
    output_lines = result.stdout.splitlines()[-2:]
    # Check the output too, because `python` may name some other program that also exits with 0.
    if result.returncode or len(output_lines) < 2:
        errors = result.stderr.strip().splitlines() or ["no error output"]
        raise LocalClusterError(f"--python: {python} cannot import raftkv: {errors[-1]}")
    version, file = output_lines
    return version, Path(file).parent


def _copy_package(package: Path, version: str, code_folder: Path) -> Path:
    """Copy the package into `code_folder` atomically, and return the copy's path. Reuse an identical existing copy."""
    digest = _digest(package)
    copy = code_folder / f"{version}-{digest[:12]}"
    if os.path.lexists(copy):
        if _digest(copy / "raftkv") == digest and (copy / "__main__.py").exists():
            return copy
        if copy not in _copies_in(code_folder):
            raise FileInTheWay(copy)
        # The existing copy is corrupt, for example after a power failure.
        remove_tree(copy)
    code_folder.mkdir(parents=True, exist_ok=True)
    temporary = Path(tempfile.mkdtemp(prefix="new-", dir=code_folder))
    try:
        # `copytree` preserves modification times, so the files in __pycache__ stay valid.
        shutil.copytree(package, temporary / "raftkv")
        (temporary / "__main__.py").write_text(_MAIN_SCRIPT)
        try:
            temporary.rename(copy)
        except OSError:
            # Ignore the error if a concurrent command has created the copy first.
            if not copy.exists():
                raise
    finally:
        remove_tree(temporary)
    return copy


def _digest(package: Path) -> str:
    """Return a hash of the names and contents of a package's Python files."""
    digest = hashlib.sha256()
    for path in sorted(package.rglob("*.py")):
        digest.update(f"{path.relative_to(package)}\0".encode())
        digest.update(hashlib.sha256(path.read_bytes()).digest())
    return digest.hexdigest()
