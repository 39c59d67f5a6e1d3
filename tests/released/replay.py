"""Applies pickled logs with any version. For each entry, it prints the rolling hash, the state and the results."""

import hashlib
import pickle
import sys
from pathlib import Path

from raftkv.state.commands import decode_batch
from raftkv.state.machine import StateMachine
from raftkv.state.store import MemoryStore

for number, log in enumerate(pickle.loads(Path(sys.argv[1]).read_bytes())):
    machine = StateMachine(MemoryStore())
    for index, entry in enumerate(log, 1):
        [results] = machine.apply(index, 1, decode_batch(entry))
        state = hashlib.sha256(b"\0".join(map(b"\0".join, machine.store.iterate(b"", None)))).hexdigest()
        print(number, index, machine.rolling_hash, state, *repr(results).split())
