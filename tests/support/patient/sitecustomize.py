"""Makes a node wait 3 s for a silent leader, and a leader as long for its silent followers. See `patience.py`.

Python runs this file in every process that has its folder in PYTHONPATH, so it imports nothing of raftkv by itself.
"""

import os
import sys
from importlib.machinery import PathFinder

PATIENCE_TICKS = 300
SOURCE = os.path.realpath(f"{__file__}/../../../../raftkv") + os.sep


def wait_for_the_leader(module):
    """Keep a follower's election timeout at `PATIENCE_TICKS` or more."""

    def at_least_patient(method):
        def call(self, *arguments):
            method(self, *arguments)
            self.ticks = max(self.ticks, PATIENCE_TICKS)

        return call

    timeout = module.ElectionTimeout
    timeout.__init__, timeout._update_timeout = map(at_least_patient, (timeout.__init__, timeout._update_timeout))


def wait_for_the_followers(module):
    """Make a leader wait `PATIENCE_TICKS` longer before it steps down for lack of a quorum."""
    module._quorum_timeout = lambda raft: raft.config.election_ticks + PATIENCE_TICKS


PATCHES = {"raftkv.raft.election_timeout": wait_for_the_leader, "raftkv.raft.leader_tick": wait_for_the_followers}


class Patcher:
    """An import hook that applies `PATCHES` to the modules of this checkout, but not to those of an earlier release."""

    @staticmethod
    def find_spec(name, path, target=None):
        spec = PathFinder.find_spec(name, path) if name in PATCHES else None
        if spec is not None and os.path.realpath(spec.origin).startswith(SOURCE):  # not an earlier release
            execute = spec.loader.exec_module
            spec.loader.exec_module = lambda module: (execute(module), PATCHES[name](module))
        return spec


if "node" in sys.orig_argv:
    sys.meta_path.insert(0, Patcher)
