"""Many processes sell from one stock while nodes and sellers are killed, and every piece is sold exactly once.

    python examples/stock.py                     starts a cluster of five nodes, and eight sellers

Each seller takes a lock and reads how many pieces are left. Then it writes the new number and a receipt, in one
transaction that the lock guards.

Meanwhile, the leader is killed several times. One seller is killed while it holds the lock. Another is paused until its
lock has expired, and then continues as if it still held the lock. At the end, each sold piece has exactly one receipt.
"""

from __future__ import annotations

import argparse
import os
import signal
import subprocess
import sys
import time

from raftkv import Client, LockLost, Put
from raftkv.local import LocalCluster

STOCK = "shop/stock"
RECEIPTS = "shop/receipts/"
TTL_S = 3.0
TIMEOUT_S = 30.0
PACKING_S = 0.01  # between reading and writing, where a pause is dangerous


def sell(name: str, endpoints: str) -> None:
    """Run one seller: sell until nothing is left, then print how many pieces were sold."""
    sold = refused = 0
    with Client(endpoints, timeout=TIMEOUT_S) as client:
        client.connect()
        print("ready", flush=True)
        sys.stdin.readline()
        while True:
            try:
                with client.lock("shop/lock", ttl=TTL_S, owner=name) as lock:
                    item = client.get(STOCK)
                    left = int(item.text) if item else 0
                    if left == 0:
                        break
                    print(f"holds {lock.fence}", flush=True)
                    time.sleep(PACKING_S)
                    receipt = Put(f"{RECEIPTS}{left:06d}", f"{name} {lock.fence}")
                    # The lock guards this write, so a seller that was paused since the read sells no piece twice.
                    client.txn().then(Put(STOCK, str(left - 1)), receipt).commit()
                    sold += 1
            except LockLost:
                refused += 1  # nothing was written, so try again
    print(f"sold {sold} refused {refused}", flush=True)


class Seller:
    """A process that sells."""

    def __init__(self, number: int, endpoints: str) -> None:
        self.name = f"seller-{number}"
        self.process = subprocess.Popen(
            [sys.executable, __file__, "--sell", self.name, "--endpoints", endpoints],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
        )

    def wait_ready(self) -> None:
        """Wait until the seller is connected."""
        assert self.process.stdout is not None
        self.process.stdout.readline()

    def begin(self) -> None:
        """Let the seller start selling."""
        assert self.process.stdin is not None
        self.process.stdin.write("\n")
        self.process.stdin.flush()

    def signal_inside(self, number: int) -> bool:
        """Send a signal while the seller holds the lock. Returns False if everything is sold."""
        assert self.process.stdout is not None
        for line in self.process.stdout:
            if line.startswith("holds"):
                os.kill(self.process.pid, number)
                return True
            if line.startswith("sold"):
                break
        return False

    def refused(self) -> int:
        """Wait until the seller ends; returns the number of its writes that were refused (0 if it was killed)."""
        out, _ = self.process.communicate(timeout=120)
        last = (out.splitlines() or [""])[-1].split()
        return int(last[3]) if last[:1] == ["sold"] else 0


def run(sellers: int, stock: int, kills: int, nodes: int) -> None:
    """Start a cluster and the sellers, disturb them, and check the result."""
    with LocalCluster(nodes) as cluster:
        endpoints = ",".join(cluster.endpoints)
        with Client(endpoints, timeout=TIMEOUT_S) as client:
            client.put(STOCK, str(stock))
            staff = [Seller(number, endpoints) for number in range(sellers)]
            try:
                for each in staff:  # otherwise, on a busy machine, the last sellers would find nothing to sell
                    each.wait_ready()
                for each in staff:
                    each.begin()
                _disturb(cluster, staff, kills)
                refused = sum(seller.refused() for seller in staff)
            finally:
                for seller in staff:
                    seller.process.kill()
                    seller.process.communicate()
            print(f"{refused} writes of sellers whose lock was lost were refused")
            _check(client, stock, staff)


def _disturb(cluster: LocalCluster, staff: list[Seller], kills: int) -> None:
    killed, paused = staff[0], staff[1]
    print(f"{paused.name} stopped while it holds the lock: {paused.signal_inside(signal.SIGSTOP)}", flush=True)
    stopped = time.monotonic()
    for _ in range(kills):
        (node,) = cluster.kill("leader")
        time.sleep(0.5)
        cluster.restart(node)
        print(f"{node} led, was killed, is back", flush=True)
    print(f"{killed.name} killed while it holds the lock: {killed.signal_inside(signal.SIGKILL)}", flush=True)
    time.sleep(max(0.0, stopped + 2 * TTL_S - time.monotonic()))
    os.kill(paused.process.pid, signal.SIGCONT)
    print(f"{paused.name} goes on, {time.monotonic() - stopped:.0f} s later", flush=True)


def _check(client: Client, stock: int, staff: list[Seller]) -> None:
    item = client.get(STOCK)
    left = int(item.text) if item else 0
    receipts = list(client.scan(RECEIPTS))
    fences = [int(receipt.text.split()[1]) for receipt in reversed(receipts)]  # in the order of the sales
    by = {seller.name: sum(receipt.text.startswith(f"{seller.name} ") for receipt in receipts) for seller in staff}
    for name, count in by.items():
        print(f"  {name}: {count}")
    assert left == 0, f"{left} are left"
    assert len(receipts) == stock, f"{len(receipts)} receipts for {stock} pieces"
    assert all(receipt.version == 1 for receipt in receipts), "a piece was sold twice"
    assert fences == sorted(set(fences)), "sold out of turn"
    print(f"stock {stock}, left {left}, receipts {len(receipts)}, each once: exact")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--sellers", type=int, default=8, help="number of sellers, at least 3")
    parser.add_argument("--stock", type=int, default=300, help="number of pieces")
    parser.add_argument("--kills", type=int, default=3, help="how often the leader is killed")
    parser.add_argument("--nodes", type=int, default=5, help="number of nodes")
    parser.add_argument("--sell", metavar="NAME", help=argparse.SUPPRESS)
    parser.add_argument("--endpoints", help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.sell:
        sell(options.sell, options.endpoints)
    else:
        run(max(3, options.sellers), options.stock, options.kills, options.nodes)


if __name__ == "__main__":
    main()
