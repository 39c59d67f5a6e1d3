"""`python -m raftkv`: the same as the command `raftkv`.

In a local cluster, a parent process called the supervisor starts each node this way. The node's *lifeline* makes it
exit if the supervisor dies.
"""

from __future__ import annotations

import gc
import sys

from raftkv.common import process_title, standard_streams
from raftkv.local import lifeline

# Open /dev/null in place of a closed stdin, stdout or stderr.
standard_streams.reopen_closed_streams()
if __name__ == "__main__":
    # As in `launcher`, make garbage collections rare, because they find little garbage during the imports.
    gc.set_threshold(100_000)
    # The command-line arguments may contain secrets, which `ps` would show.
    process_title.hide_arguments()
    if sys.argv[1:2] == ["node"] and sys.platform != "win32":
        from raftkv.server.process import hangup

        # Catch SIGHUP now, because the signal would otherwise kill a node during its imports.
        hangup.catch()
# The file descriptor of the socket through which the supervisor of a local cluster injects faults into this node. It is
# None if there is no supervisor.
_fault_channel_fd = lifeline.fault_channel()
# Attach the lifeline, which makes this process exit when its supervisor dies. This must precede the imports below,
# because they are slow and the supervisor may die meanwhile.
lifeline.attach()
if _fault_channel_fd is not None:
    from raftkv import injected

    # Patch the network, disk and clock functions, so that they can simulate faults.
    injected.attach(_fault_channel_fd)

from raftkv.cli import main  # noqa: E402

if __name__ == "__main__":
    main()
