"""Starts the detached supervisor of a cluster, for `raftkv cluster up --detach` and `raftkv cluster upgrade`.

The supervisor is the parent process of a local cluster's nodes.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import BinaryIO

from raftkv.common.own_files import private_file_opener
from raftkv.local.layout import SUPERVISOR_LOG_FILE


def start_supervisor(
    directory: Path, command: str, options: Sequence[str], environment: Mapping[str, str] | None = None
) -> tuple[subprocess.Popen[bytes], BinaryIO]:
    """Start the supervisor by running `raftkv cluster COMMAND`.

    The supervisor gets a new POSIX session, so that it outlives this process and its terminal. It reports its progress
    through a pipe.

    Args:
        directory: the cluster's directory. The supervisor's output goes to a log file there.
        command: "up" or "upgrade".
        options: the command's options. This function adds --dir, and --supervise with the descriptor of the pipe.
        environment: the supervisor's complete environment. None inherits the current environment.

    Returns:
        The supervisor process, and the pipe on which it reports its progress.
    """
    read_end, write_end = os.pipe()
    try:
        with open(directory / SUPERVISOR_LOG_FILE, "ab", opener=private_file_opener) as log:
            process = subprocess.Popen(
                [
                    *(sys.executable, "-m", "raftkv", "cluster", command),
                    *("--dir", str(directory), "--supervise", str(write_end)),
                    *options,
                ],
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
                pass_fds=(write_end,),
                env=environment,
            )
    except BaseException:
        os.close(read_end)
        raise
    finally:
        os.close(write_end)
    return process, os.fdopen(read_end, "rb")
