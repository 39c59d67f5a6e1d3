"""A mutant of `raftkv node` that acknowledges writes without a sync. Only a power cut shows that."""

import sys

from raftkv.__main__ import main
from raftkv.storage.leveldb.engine import Engine

batch, write = Engine.batch, Engine.write
Engine.batch = lambda self, *, sync: batch(self, sync=False)  # type: ignore[method-assign]
Engine.write = lambda self, batch, *, sync: write(self, batch, sync=False)  # type: ignore[method-assign]
main(["node", *sys.argv[1:]])
