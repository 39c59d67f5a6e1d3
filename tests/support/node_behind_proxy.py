"""Run one node behind a proxy: it listens for its peers at 127.0.0.2, and the proxy has its address. See `proxies`.

python tests/support/node_behind_proxy.py raftkv|etcd|etcd-3.5 ARGUMENTS OF raftkv node
"""

from __future__ import annotations

import os
import sys
from pathlib import Path


def main() -> None:
    kind, *arguments = sys.argv[1:]
    position = arguments.index("--listen-peer") + 1
    advertised = arguments[position]
    arguments[position] = f"127.0.0.2:{advertised.rpartition(':')[2]}"
    if kind == "etcd-3.5":
        arguments += ["--program", str(Path(__file__).parents[2] / ".venv-etcd/usr/bin/etcd")]
    if kind.startswith("etcd"):
        etcd_node = str(Path(__file__).with_name("etcd_node.py"))
        command = [sys.executable, etcd_node, *arguments, "--advertise-peer", advertised]
    else:
        command = [sys.executable, "-m", "raftkv", "node", *arguments, "--advertise-peer", advertised]
    os.execv(command[0], command)


if __name__ == "__main__":
    main()
