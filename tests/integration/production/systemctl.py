#!/usr/bin/python3
"""Stands in for systemctl on the machine whose files are below $MACHINE.

It reads the real unit files and runs their commands, but without a sandbox, a change of user or automatic restarts.
Timers never elapse.
"""

import os
import re
import select
import shlex
import shutil
import signal
import socket
import subprocess
import sys
from pathlib import Path

MACHINE = Path(os.environ["MACHINE"])


class Service:
    """One unit file with its drop-ins. `start`, `stop`, `restart`, `reload` and `enable` are the verbs of systemctl."""

    def __init__(self, name):
        self.credentials = MACHINE / "run" / f"{name}.credentials"
        self.pid_file = MACHINE / "run" / f"{name}.pid"
        self.log = MACHINE / f"{name}.log"
        unit = MACHINE / "etc/systemd/system" / f"{name}.service"
        text = "".join(path.read_text() for path in (unit, *unit.parent.glob(f"{unit.name}.d/*.conf")))
        self.text = text.replace("%S", f"{MACHINE}/var/lib").replace("%d", str(self.credentials))

    def values(self, key):
        return re.findall(f"^{key}=(.*)$", self.text, re.MULTILINE)

    def spawn(self, key, **variables):
        """Start the command of the unit's setting `key`, with the unit's environment and `variables`."""
        lines = self.values("Environment")
        for name in self.values("EnvironmentFile"):
            if not name.startswith("-") or Path(name[1:]).exists():
                lines += re.findall(r"^\w+=.*$", Path(name.removeprefix("-")).read_text(), re.MULTILINE)
        environment = {"PATH": "/usr/bin:/bin", **dict(line.split("=", 1) for line in lines), **variables}
        [command] = self.values(key)
        words = [re.sub(r"\$\{(\w+)\}", lambda found: environment[found[1]], word) for word in shlex.split(command)]
        with self.log.open("ab") as log:
            return subprocess.Popen(words, env=environment, cwd="/", stdout=log, stderr=log, umask=0o077)

    def start(self):
        (MACHINE / "var/lib" / self.values("StateDirectory")[0]).mkdir(0o700, exist_ok=True)
        self.credentials.mkdir(exist_ok=True)
        for credential in self.values("LoadCredential"):
            name, source = credential.split(":")
            shutil.copy(source, self.credentials / name)
        if self.values("Type") == ["oneshot"]:
            sys.exit(self.spawn("ExecStart").wait())
        with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as manager:
            # The empty name chooses a free abstract address.
            manager.bind("")
            process = self.spawn("ExecStart", NOTIFY_SOCKET="@" + manager.getsockname()[1:].decode())
            self.pid_file.write_text(str(process.pid))
            manager.settimeout(100)
            while "--no-block" not in sys.argv and manager.recv(4096) != b"READY=1":
                pass

    def stop(self):
        pid = int(self.pid_file.read_text())
        ended = os.pidfd_open(pid)
        os.kill(pid, signal.SIGTERM)
        assert select.select([ended], [], [], int(self.values("TimeoutStopSec")[0]))[0], "systemd would kill the node"

    def restart(self):
        self.stop()
        self.start()

    def reload(self):
        sys.exit(self.spawn("ExecReload", MAINPID=self.pid_file.read_text()).wait())

    def enable(self):
        assert self.values("WantedBy")
        if "--now" in sys.argv:
            self.start()


if __name__ == "__main__":
    verb, *units = (word for word in sys.argv[1:] if not word.startswith("--"))
    for unit in units:
        if unit.endswith(".timer"):
            assert (MACHINE / "etc/systemd/system" / unit).exists()
        else:
            getattr(Service(unit), verb)()
