"""`python -m tests.soak.year.node`: a node whose fixed periods and sizes are scaled like its settings."""

from __future__ import annotations

import os
import sys

from raftkv.cli import main as raftkv
from raftkv.replica import scrub
from raftkv.server.disk import growth, history_compactor, table_upkeep
from tests.soak.year.calendar import DAY_VARIABLE, SIZE_DIVISOR, WEEK_DAYS


def main() -> None:
    growth.DAY_S = float(os.environ[DAY_VARIABLE])
    scrub.INTERVAL_S = WEEK_DAYS * growth.DAY_S  # a scrub takes longer than a scaled hour
    history_compactor.REVISIONS_KEPT = max(1, history_compactor.REVISIONS_KEPT // SIZE_DIVISOR)
    table_upkeep.DEAD_MIN_BYTES //= 2  # it must stay above LevelDB's buffers
    raftkv(["node", *sys.argv[1:]])


if __name__ == "__main__":
    main()
