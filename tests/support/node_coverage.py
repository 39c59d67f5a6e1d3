"""Makes a node write its coverage as it runs, since many end by SIGKILL.

Such a node loses its last interval, or, if it dies while writing, perhaps its file; `combine` then warns.
`scripts/coverage` has every Python process run this file at its start.
"""

import os
import sys
import threading
import time

import coverage

INTERVAL_S = 0.25


def write() -> None:
    # With sys.monitoring, coverage.py writes only if a new code object has run since the last time.
    eval("0")
    # `save` would name the file by its present content, and `combine` skips equal names.
    measurement.get_data()


def keep_writing() -> None:
    while True:
        time.sleep(INTERVAL_S)
        write()


def start() -> None:
    threading.Thread(target=keep_writing, name="coverage", daemon=True).start()


if (measurement := coverage.Coverage.current()) and "node" in sys.orig_argv:
    if any("fork_server.py" in word for word in sys.orig_argv):
        # The fork server writes its data before it forks, or each fork would write the imports again.
        os.register_at_fork(before=write, after_in_child=start)
    else:
        start()
