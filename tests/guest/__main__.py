"""Builds a guest for each part and takes it through the part's steps; see .ci/guest."""

from __future__ import annotations

import argparse
import contextlib
import os
import signal
import sys
import tempfile
import time
from pathlib import Path
from types import ModuleType

from tests.guest import docker, systemd
from tests.guest.machine import Guest

PARTS = {"systemd": systemd, "docker": docker}
STARTED_AT = time.monotonic()


def announce(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - STARTED_AT), 60)
    print(f"== {text} (at {minutes} min {seconds} s)", flush=True)


def claim(directory: Path, names: tuple[str, ...]) -> None:
    """Exit if the user has files with the guest's names. The mark says that they are those of an earlier run."""
    directory.mkdir(exist_ok=True)
    mark = directory / "raftkv-guest"
    for name in names:
        if os.path.lexists(directory / name) and not mark.exists() and not (directory / "root/opt/raftkv").is_dir():
            sys.exit(f"{directory / name} was not created by this script, which needs this name: move it")
    mark.touch()


def run_part(name: str, part: ModuleType, directory: Path) -> None:
    claim(directory, ("root", "console.log", *part.DISKS))
    announce(f"{name}: build")
    part.build(directory)
    guest = Guest(directory, part.DISKS)
    try:
        announce("boot")
        guest.boot()
        for step in part.STEPS:
            announce(step.__name__.replace("_", " "))
            step(guest)
        announce(f"{name}: passed")
    except Exception:
        print((directory / "console.log").read_text(errors="replace")[-3000:])
        with contextlib.suppress(Exception):
            print(guest.run(part.DIAGNOSIS))
        raise
    finally:
        guest.cut_power()


def main() -> None:
    parser = argparse.ArgumentParser(prog=".ci/guest")
    parser.add_argument("--only", choices=PARTS, help="run only this part")
    parser.add_argument("directory", nargs="?", help="keep the guests' files here")
    arguments = parser.parse_args()
    with contextlib.nullcontext(arguments.directory) if arguments.directory else tempfile.TemporaryDirectory() as kept:
        directory = Path(kept).resolve()
        directory.mkdir(exist_ok=True)
        for name, part in PARTS.items():
            if arguments.only in (None, name):
                run_part(name, part, directory / part.SUBDIRECTORY)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the guest ends too
    main()
