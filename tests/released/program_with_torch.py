"""A user's program for the Python in `.venv-torch`, run with any version of the adapter. It prints JSON.

program_with_torch.py ENDPOINT TEXT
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


if __name__ == "__main__":
    print(json.dumps(store(*sys.argv[1:])))
