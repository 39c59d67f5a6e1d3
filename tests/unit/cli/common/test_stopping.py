"""The order of the signals that stop a command."""

from __future__ import annotations

import math
import os
import signal
from types import SimpleNamespace

from raftkv.cli.common.descendants import Descendant
from raftkv.cli.common.stopping import Stopper


def test_after_a_loss_a_nested_raftkv_gets_sigterm_before_it_is_told_to_release_its_groups(monkeypatch):
    """An owner that has survived SIGHUP would restart the children that were stopped before it."""
    sent = []
    monkeypatch.setattr(os, "kill", lambda pid, number: sent.append(number))
    nested = Descendant(os.getpid(), group=os.getpgrp(), title="raftkv lock")
    stopper = Stopper(SimpleNamespace(returncode=None), SimpleNamespace(find=lambda: [nested]), None)
    stopper.begin_to_stop_all(math.inf)
    assert sent == [signal.SIGTERM, signal.SIGCONT, signal.SIGURG]
