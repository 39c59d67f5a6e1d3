"""Builds a guest and takes it through `steps`; see .ci/guest."""

from __future__ import annotations

import contextlib
import os
import signal
import sys
import tempfile
import time
from pathlib import Path

from tests.guest import image
from tests.guest.machine import Guest
from tests.guest.steps import NEW, OLD, PAGE, STEPS
from tests.support.released import VERSIONS

STARTED_AT = time.monotonic()


def announce(text: str) -> None:
    minutes, seconds = divmod(int(time.monotonic() - STARTED_AT), 60)
    print(f"== {text} (at {minutes} min {seconds} s)", flush=True)


def build(directory: Path) -> None:
    root = directory / "root"
    image.make_debian(root)
    for version, commit in ((OLD, VERSIONS[OLD]["commit"]), (NEW, None)):
        image.install(root, version, commit, PAGE["Install a version"][0])
    image.make_disk(root, directory / "system.img")
    with (directory / "data.img").open("wb") as disk:
        disk.truncate(4 << 30)


def claim(directory: Path) -> None:
    """Exit if the user has files with the guest's names. The mark says that they are those of an earlier run."""
    mark = directory / "raftkv-guest"
    for name in ("root", "system.img", "data.img", "console.log"):
        if os.path.lexists(directory / name) and not mark.exists() and not (directory / "root/opt/raftkv").is_dir():
            sys.exit(f"{directory / name} was not created by this script, which needs this name: move it")
    mark.touch()


def main(directory: Path) -> None:
    claim(directory)
    announce("build")
    build(directory)
    guest = Guest(directory)
    try:
        announce("boot")
        guest.boot()
        for step in STEPS:
            announce(step.__name__.replace("_", " "))
            step(guest)
        announce("passed")
    except Exception:
        print((directory / "console.log").read_text(errors="replace")[-3000:])
        with contextlib.suppress(Exception):
            print(guest.run("systemctl --failed; systemctl list-jobs; journalctl -n 60"))
        raise
    finally:
        guest.cut_power()


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(143))  # so that the guest ends too
    with contextlib.nullcontext(sys.argv[1]) if sys.argv[1:] else tempfile.TemporaryDirectory() as name:
        Path(name).mkdir(exist_ok=True)
        main(Path(name).resolve())
