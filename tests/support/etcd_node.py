"""Run one etcd node with the arguments of `raftkv node`, so that a `LocalCluster` can consist of etcd nodes.

LocalCluster(3, command=clusters.ETCD_COMMAND)
"""

from __future__ import annotations

import os
import shutil
import sys

from raftkv.local import lifeline


def main() -> None:
    # The two programs share the flags for TLS, and etcd's own flags are passed on too.
    words = sys.argv[1:]
    scheme = "https" if any(word.startswith("--cert-file") for word in words) else "http"

    def take(flag: str) -> str:
        position = words.index(flag)
        del words[position]
        return words.pop(position)

    program = take("--program") if "--program" in words else "etcd"
    if not shutil.which(program):
        sys.exit(f"{program} is missing: run .ci/install --full")
    client_url, peer_url = f"{scheme}://{take('--listen-client')}", f"{scheme}://{take('--listen-peer')}"
    advertised_url = f"{scheme}://{take('--advertise-peer')}" if "--advertise-peer" in words else peer_url
    arguments = [
        *("--listen-client-urls", client_url, "--advertise-client-urls", client_url),
        *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", advertised_url),
        *("--initial-cluster", take("--initial-cluster").replace("=", f"={scheme}://")),
        *("--logger", "zap", "--log-level", "warn"),
        *(["--peer-client-cert-auth"] if scheme == "https" else []),
    ]
    # The lifeline survives `exec`, and makes etcd end with the supervisor.
    lifeline.attach()
    os.execvp(program, [program, *arguments, *words])


if __name__ == "__main__":
    main()
