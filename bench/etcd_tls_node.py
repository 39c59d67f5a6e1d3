"""`etcd_node.py` for a cluster with mutual TLS, where etcd's URLs must say https.

AsyncLocalCluster(3, command=(sys.executable, "bench/etcd_tls_node.py"), tls=True)
"""

from __future__ import annotations

import runpy
import sys
from pathlib import Path


def main() -> None:
    client, peer, members = (
        sys.argv[sys.argv.index(flag) + 1] for flag in ("--listen-client", "--listen-peer", "--initial-cluster")
    )
    # etcd takes the last value of a flag. `etcd_node.py` passes on what it does not know, two words at a time.
    sys.argv += [
        *(f"--listen-client-urls=https://{client}", f"--advertise-client-urls=https://{client}"),
        *(f"--listen-peer-urls=https://{peer}", f"--initial-advertise-peer-urls=https://{peer}"),
        *(f"--initial-cluster={members.replace('=', '=https://')}", "--peer-client-cert-auth"),
    ]
    runpy.run_path(str(Path(__file__).with_name("etcd_node.py")))


main()
