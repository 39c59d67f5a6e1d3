"""A mutant of `raftkv node`. The node acknowledges writes without syncing them to disk, so a power cut loses them."""

import sys

from raftkv.__main__ import main
from raftkv.storage.leveldb.engine import Engine

batch = Engine.batch
write = Engine.write
Engine.batch = lambda self, *, sync: batch(self, sync=False)  # type: ignore[method-assign]
Engine.write = lambda self, batch, *, sync: write(self, batch, sync=False)  # type: ignore[method-assign]
main(["node", *sys.argv[1:]])
