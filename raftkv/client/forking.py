"""Imports gRPC without its fork handlers, unless the process has imported gRPC already.

The handlers are designed for the synchronous gRPC stack. With grpc.aio, the handlers run only partially. As a result,
about a third of forked children segfault before running any of their own code. (Measured with grpcio 1.85.1: 7 of 20
children crashed with the handlers, and none of about 50 crashed without them.) This even affects `multiprocessing`
children that never use raftkv. A child that uses its parent's client must also survive the fork, so that the
client can raise a clear error.

gRPC reads GRPC_ENABLE_FORK_SUPPORT once, at import. If the user has set that variable, this module leaves it alone.
Otherwise this module sets the variable during the import and then removes it, so that subprocesses do not inherit it.
"""

from __future__ import annotations

import os
import sys
from typing import Final

FORK_SUPPORT_VARIABLE: Final = "GRPC_ENABLE_FORK_SUPPORT"

if "grpc" not in sys.modules and FORK_SUPPORT_VARIABLE not in os.environ:
    os.environ[FORK_SUPPORT_VARIABLE] = "0"
    try:
        import grpc  # noqa: F401 - it reads the environment on import
    finally:
        del os.environ[FORK_SUPPORT_VARIABLE]
