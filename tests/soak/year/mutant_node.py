"""Runs a node of the year with deliberate bugs.

Every node has only a third of the quota that the run expects. Node n1 leaks memory, disk space and file descriptors.
Node n3 loses the key "settings" from its disk at its first restart.
"""

from __future__ import annotations

import contextlib
import os
import sys
import threading
import time
from pathlib import Path

from tests.soak.year import node
from tests.soak.year.calendar import QUOTA_BYTES
from tests.support.operated import forget_key


def leak(data: Path) -> None:
    """Lose a MiB of memory, a MiB of the disk and a descriptor in each second, however busy the machine is."""
    began, blocks = time.monotonic(), []
    while True:
        time.sleep(0.5)
        while len(blocks) < time.monotonic() - began:
            blocks.append(b"x" * (1 << 20))
            with contextlib.suppress(OSError):
                os.write(os.open(data / "leak", os.O_WRONLY | os.O_CREAT | os.O_APPEND), blocks[-1])


def main() -> None:
    data = Path(next(word.removeprefix("--data-dir=") for word in sys.argv if word.startswith("--data-dir=")))
    os.environ["RAFTKV_QUOTA_BACKEND_BYTES"] = str(QUOTA_BYTES // 3)
    if data.name == "n1":
        threading.Thread(target=leak, args=(data,), daemon=True).start()
    elif data.name == "n3" and any(data.glob("state-*")) and not (data / "mutated").exists():
        forget_key(data, b"settings")
        (data / "mutated").touch()
    node.main()


if __name__ == "__main__":
    main()
