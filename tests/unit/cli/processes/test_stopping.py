"""The order of the signals that stop a command."""

from __future__ import annotations

import math
import os
import signal
from types import SimpleNamespace

from raftkv.cli.processes.descendants import Descendant
from raftkv.cli.processes.stopping import Stopper


def test_after_a_loss_a_nested_raftkv_gets_sigterm_before_it_is_told_to_release_its_groups(monkeypatch):
    """`raftkv lock` has lost its lock, and its running command consists of another `raftkv lock`.

    The inner one first gets SIGTERM, with SIGCONT in case it is suspended. Only then may it get SIGURG, which tells it
    to stop the process groups that it normally leaves to their owners. In the other order, an owner that has survived
    SIGHUP would restart its children. The processes are faked, and signals are only recorded.
    """
    sent = []
    monkeypatch.setattr(os, "kill", lambda pid, number: sent.append(number))
    nested = Descendant(os.getpid(), group=os.getpgrp(), title="raftkv lock")
    running_command = SimpleNamespace(returncode=None)
    descendants = SimpleNamespace(find=lambda: [nested])
    stopper = Stopper(running_command, descendants, None)
    stopper.begin_to_stop_all(math.inf)
    assert sent == [signal.SIGTERM, signal.SIGCONT, signal.SIGURG]
