"""The signals that raftkv passes to the user's command alone, and not to its subprocesses. Windows has none of them."""

from __future__ import annotations

import signal
import sys

USER_SIGNALS = () if sys.platform == "win32" else (signal.SIGUSR1, signal.SIGUSR2)
"""These mean nothing to raftkv itself. A daemon may take them as a request to reopen its log."""
COMMAND_SIGNALS = () if sys.platform == "win32" else (*USER_SIGNALS, signal.SIGQUIT)
"""Each program has its own use for these. For example, SIGQUIT stops nginx, but makes Java print its threads."""
