"""`python -m raftkv`: the same as the command `raftkv`.

In a local cluster, a parent process called the supervisor starts each node this way.
"""

from __future__ import annotations

from raftkv import process_title, standard_streams
from raftkv.local import lifeline

standard_streams.reopen_closed_streams()
if __name__ == "__main__":
    process_title.hide_arguments()  # keeps secrets in the command line out of `ps`
# The descriptor of the socket through which the supervisor injects faults, or None without a supervisor.
_fault_channel = lifeline.fault_channel()
# The lifeline makes this process exit if its supervisor dies. Attach it first, because the imports below are slow.
lifeline.attach()
if _fault_channel is not None:
    from raftkv import injected

    injected.attach(_fault_channel)  # patches the network, disk and clock functions to simulate faults

from raftkv.cli import main  # noqa: E402

if __name__ == "__main__":
    main()
