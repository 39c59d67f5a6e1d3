"""Installs this checkout from wheels into the virtual environment that runs this file. scripts/environment calls it.

    install.py EXTRAS pinned|lowest|newest

pip's output goes to install.log in the environment. A failure is reported in one line.
"""

from __future__ import annotations

import platform
import re
import subprocess
import sys
import tomllib
from pathlib import Path

ENVIRONMENT = Path(sys.prefix)
LOG = ENVIRONMENT / "install.log"
PINNED = Path("constraints/pinned.txt")
TOOL_EXTRAS = ("test", "dev")
PROJECT = tomllib.loads(Path("pyproject.toml").read_text(encoding="utf-8"))["project"]
WHEELS_ONLY = ("--only-binary", ":all:", "--no-binary", "pysyncobj,yattag")  # these two are pure Python


def pip_install(*arguments: str) -> bool:
    """Return whether pip succeeds. Exit if it cannot reach its index, which no other choice of versions would help."""
    command = [sys.executable, "-m", "pip", "install", "--disable-pip-version-check", *WHEELS_ONLY, *arguments]
    done = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, check=False)
    with LOG.open("ab") as log:
        log.write(done.stdout)
    if done.returncode and re.search(rb"Retrying .* connection broken|ConnectionError|SSLError", done.stdout):
        sys.exit(f"pip cannot reach its package index; see {LOG}")
    return done.returncode == 0


def requirements(extra: str) -> list[str]:
    """Return what an extra adds to the base install."""
    found = []
    for line in PROJECT["optional-dependencies"][extra]:
        others = re.fullmatch(r"raftkv\[(.*)\]", line)
        found += [each for other in others[1].split(",") for each in requirements(other)] if others else [line]
    return found


def project(extras: list[str]) -> str:
    return f".[{','.join(extras)}]" if extras else "."


def name_of(requirement: str) -> str:
    return re.split(r"[^\w-]", requirement)[0]


def floors(lines: list[str]) -> list[str]:
    """Turn each lower bound into an exact version, and keep its marker. Of two for one package, the later counts."""
    matches = (re.fullmatch(r"([\w-]+)>=([\w.]+)[^;]*(;.*)?", line) for line in lines)
    return list({(each[1], each[3]): f"{each[1]}=={each[2]}{each[3] or ''}" for each in matches if each}.values())


def install_pinned(extras: list[str], needed: list[str]) -> bool:
    """Install the pinned versions. Where one has no wheel for this platform, take another version that has."""
    if pip_install("-c", str(PINNED), "-e", project(extras)):
        return True
    product = project([extra for extra in extras if extra not in TOOL_EXTRAS])
    if not (pip_install("-c", str(PINNED), "-e", product) or pip_install("-e", product)):
        return False
    if wanted := [line for extra in extras if extra in TOOL_EXTRAS for line in requirements(extra)]:
        tools = install_each(wanted, needed)
        (ENVIRONMENT / "left-out.txt").write_text("".join(f"{name_of(each)}\n" for each in tools))
    return True


def install_each(tools: list[str], needed: list[str]) -> list[str]:
    """Install the tools that have wheels, without displacing what raftkv needs. Return the others."""
    if pip_install("-c", str(PINNED), *tools):
        return []
    if len(tools) > 1:
        half = len(tools) // 2
        return install_each(tools[:half], needed) + install_each(tools[half:], needed)
    return [] if pip_install(*tools, *needed) else tools


def main() -> None:
    extras, versions = [extra for extra in sys.argv[1].split(",") if extra], sys.argv[2]
    needed = PROJECT["dependencies"] + [
        line for extra in extras if extra not in TOOL_EXTRAS for line in requirements(extra)
    ]
    if versions == "pinned":
        is_installed = install_pinned(extras, needed)
    else:
        runner = re.findall(r"(?m)^(?:pytest|hypothesis|pyte=).*", PINNED.read_text())
        exact = floors(needed) if versions == "lowest" else []
        is_installed = pip_install(*runner, *exact, "-e", project(extras))
        if is_installed and exact:  # where a node has a higher floor, the SDK's is the one that nothing else tests
            is_installed = pip_install("--no-deps", *floors(PROJECT["dependencies"]))
    if not is_installed:
        missing = ", ".join(name_of(line) for line in needed if not pip_install("--dry-run", line))
        place = f"Python {platform.python_version()} on {platform.system()} {platform.machine()}"
        sys.exit(f"{f'{place} has no wheel of {missing}' if missing else 'installing failed'}; see {LOG}")


if __name__ == "__main__":
    main()
