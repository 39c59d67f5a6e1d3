"""`python -m raftkv`: the same as the command `raftkv`. Supervisors start nodes this way."""

from __future__ import annotations

from raftkv import standard_streams
from raftkv.local import lifeline

standard_streams.open_missing()
_fault_channel = lifeline.fault_channel()
lifeline.attach()  # before the slow imports: from here on the process ends when its supervisor ends
if _fault_channel is not None:
    from raftkv import injected

    injected.attach(_fault_channel)

from raftkv.cli import main  # noqa: E402

if __name__ == "__main__":
    main()
