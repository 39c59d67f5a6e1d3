"""Finds the system's LevelDB library, or says how to install it.

`ctypes.util.find_library` is not used, because it starts a compiler or a linker, which Alpine lacks, and because it
overlooks Homebrew, MacPorts and conda.
"""

from __future__ import annotations

import contextlib
import ctypes
import os
import platform
import sys
from pathlib import Path

VARIABLE = "RAFTKV_LEVELDB"
"""The environment variable that holds the path of the library to use, or "system" to search for the library."""
VERSION_MIN = (1, 22)
"""The oldest supported LevelDB version. Earlier versions do not flush the drive's cache on macOS."""

# The keys are the distribution IDs from /etc/os-release.
_INSTALL_COMMANDS = {
    "debian": "apt install libleveldb1d",
    "alpine": "apk add leveldb",
    "rhel": "dnf install epel-release && dnf install leveldb",
    "fedora": "dnf install leveldb",
    "arch": "pacman -S leveldb",
    "suse": "zypper install libleveldb1",
}


class LevelDbMissing(ImportError):
    """There is no usable LevelDB library. The message is one line, and says what to do."""


def load() -> ctypes.CDLL:
    """Load the library that `VARIABLE` names, or else the first usable one of the system.

    Raises:
        LevelDbMissing: there is none.
    """
    chosen = os.environ.get(VARIABLE) or "system"
    problem = ""
    for name in _candidates() if chosen == "system" else [chosen]:
        try:
            library = ctypes.CDLL(name)
            version = library.leveldb_major_version(), library.leveldb_minor_version()
        except (OSError, AttributeError) as error:
            if chosen != "system" or (Path(name).is_absolute() and Path(name).exists()):
                problem = problem or " ".join(str(error).split())
            continue
        if version >= VERSION_MIN:
            return library
        problem = problem or "{} has version {}.{}".format(name, *version)
    needed = "LevelDB {}.{} or later".format(*VERSION_MIN)
    if chosen != "system":
        raise LevelDbMissing(f'{VARIABLE} must be "system" or the path of a library of {needed}: {problem}')
    found = f" ({problem})" if problem else ""
    raise LevelDbMissing(f"on this Python, raftkv needs the library of {needed}{found}: {_install_command()}")


def _candidates() -> list[str]:
    """Return the paths to try. The dynamic loader searches its own directories for a bare name."""
    # conda installs its libraries under Python's own prefix.
    own_prefixes = [sys.prefix, sys.base_prefix]
    if sys.platform == "darwin":
        # Homebrew comes last, because its library replaces the process's allocator with tcmalloc.
        prefixes = [*own_prefixes, "/opt/local", "/opt/homebrew", "/usr/local", os.environ.get("HOMEBREW_PREFIX")]
        return [*(f"{prefix}/lib/libleveldb.1.dylib" for prefix in prefixes if prefix), "libleveldb.1.dylib"]
    else:
        paths = [f"{prefix}/lib/libleveldb.so.1" for prefix in own_prefixes]
        # Debian's library has the suffix "1d".
        return [*paths, "libleveldb.so.1d", "libleveldb.so.1"]


def _install_command() -> str:
    if Path(sys.base_prefix, "conda-meta").is_dir():
        return f"conda install -p {sys.base_prefix} -c conda-forge leveldb"
    if platform.system() == "Darwin":
        return "port install leveldb" if Path("/opt/local/bin/port").exists() else "brew install leveldb"
    with contextlib.suppress(OSError):
        release = platform.freedesktop_os_release()
        for name in (release["ID"], *release.get("ID_LIKE", "").split()):
            if name in _INSTALL_COMMANDS:
                return _INSTALL_COMMANDS[name]
    return f"install your system's package leveldb, or set {VARIABLE} to the library's path"
