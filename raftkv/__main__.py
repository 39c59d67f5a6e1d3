"""`python -m raftkv`: the same as the command `raftkv`.

In a local cluster, a parent process called the supervisor starts each node this way. The node's *lifeline* makes it
exit if the supervisor dies.
"""

from __future__ import annotations

import gc
import sys

from raftkv.common import process_title, standard_streams
from raftkv.local import lifeline

standard_streams.reopen_closed_streams()  # opens /dev/null in place of a closed stdin, stdout or stderr
if __name__ == "__main__":
    gc.set_threshold(100_000)  # as in `launcher`: collections during the imports find little
    process_title.hide_arguments()  # the arguments may contain secrets, which `ps` would show
    if sys.argv[1:2] == ["node"] and sys.platform != "win32":
        from raftkv.server.process import hangup

        hangup.catch()  # or SIGHUP would kill a node during its imports
# The descriptor of the socket through which the supervisor injects faults, or None without a supervisor.
_fault_channel_fd = lifeline.fault_channel()
# Attach the lifeline before the imports below, because they are slow and the supervisor may die meanwhile.
lifeline.attach()
if _fault_channel_fd is not None:
    from raftkv import injected

    injected.attach(_fault_channel_fd)  # patches the network, disk and clock functions to simulate faults

from raftkv.cli import main  # noqa: E402

if __name__ == "__main__":
    main()
