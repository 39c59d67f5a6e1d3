"""A user's program for the Python in `.venv-torch`, run with any version of the adapter. It prints JSON.

program_with_torch.py ENDPOINT store TEXT
program_with_torch.py ENDPOINT agent RUN_ID RANK
"""

from __future__ import annotations

import json
import sys

import raftkv
from raftkv.integrations import torch as adapter


def store(endpoint: str, text: str) -> list[object]:
    with raftkv.Client(endpoint, timeout=60) as client, adapter.Store("shared/", client, ttl=3600) as shared:
        shared.append("text", text)
        return [shared.get("text").decode(), shared.add("count", 1), shared.num_keys()]


def agent(endpoint: str, run_id: str, rank: str) -> list[object]:
    """Meet one other agent, as torchrun does. Ranks follow the order of the addresses."""
    from torch.distributed.elastic.rendezvous import RendezvousParameters

    address = f"127.0.0.{int(rank) + 1}"
    parameters = RendezvousParameters("raftkv", endpoint, run_id, 2, 2, local_addr=address, ttl=60, join_timeout=80)
    handler = adapter.get_handler_creator()(parameters)
    met = handler.next_rendezvous()
    met.store.set(f"rank {met.rank}", rank)
    ranks = b",".join(met.store.get(f"rank {each}") for each in range(2)).decode()
    met.store.set(f"done {met.rank}", "")
    met.store.wait(["done 0", "done 1"])  # an agent that leaves earlier would break the round
    return [met.rank, met.world_size, met.bootstrap_store_info.master_addr, ranks]


if __name__ == "__main__":
    print(json.dumps({"store": store, "agent": agent}[sys.argv[2]](sys.argv[1], *sys.argv[3:])))
