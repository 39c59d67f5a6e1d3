"""The SDK is a guest in somebody's process, and only `raftkv.host_process` may change that process."""

import re

from tests.support import ROOT

# Code that installs a handler for signals, exits or forks, ends the process, or changes its environment.
EFFECTS = re.compile(
    r"^ *(import|from) (signal|atexit|faulthandler)\b|\bos\.(register_at_fork|_exit|putenv|unsetenv)\b"
    r"|add_signal_handler|\bos\.environ(\[[^\]]*\] =[^=]|\.(pop|update|setdefault))|\bdel os\.environ",
    re.MULTILINE,
)


def files_with_effects(*packages):
    paths = [path for package in packages for path in (ROOT / "raftkv" / package).rglob("*.py")]
    return sorted(path.name for path in paths if EFFECTS.search(path.read_text(encoding="utf-8")))


def test_effects_on_the_process_have_one_owner():
    # This also shows that the pattern finds such code.
    assert files_with_effects("host_process") == ["__init__.py", "ctrl_c.py", "sigterm.py", "wakeup.py"]
    assert files_with_effects("client", "recipes", "rpc", "integrations") == []
