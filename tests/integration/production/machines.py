"""Machines for the commands of docs/operate/production.md: each is a directory, a loopback address and a shell.

The shell, pip, openssl and the nodes are real. `systemctl` is the script beside this file, `useradd` does nothing, and
`scp` copies into another machine's directory. `Machine.localized` rewrites the page's paths, addresses and ports.
"""

from __future__ import annotations

import contextlib
import os
import pwd
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

from tests.support.waiting import until

USER = pwd.getpwnam("nobody") if os.getuid() == 0 else pwd.getpwuid(os.getuid())
AS_USER = {"user": USER.pw_uid, "group": USER.pw_gid, "extra_groups": []} if os.getuid() == 0 else {}
ADDRESSES = {f"10.0.0.{number}": f"127.0.2.{number}" for number in (1, 2, 3)}
PORTS = ("2379", "2380", "12379", "12380")
PRELUDE = """
set -eu -o pipefail
trap 'kill -KILL 0' EXIT  # also when the test dies, which closes stdin
useradd() { :; }
scp() { local host=${3#root@}; cp "$1" "$2" "$MACHINE/../${host%:}/home/"; }
"""


def hand_over(directory: Path) -> None:
    """Give everything in a directory to the user who runs the commands."""
    subprocess.run(["chown", "-hR", f"{USER.pw_uid}:{USER.pw_gid}", directory], check=True)


class Machine:
    """A shell that keeps its variables between commands. Leaving `with` kills all that the shell has started.

    Args:
        root: stands for `/`.
        versions: holds the virtual environments, which all machines share because pip is slow.
        ports: the ports of the page, and those to use instead.
    """

    def __init__(self, root: Path, versions: Path, ports: dict[str, int]) -> None:
        self.root = root
        self.versions = versions
        self.ports = ports
        self.address = root.name
        self.home = root / "home"
        for folder in ("bin", "etc/systemd/system", "home", "opt/raftkv", "run", "var/lib", "var/tmp"):
            (root / folder).mkdir(parents=True)
        for path in versions.glob("*/cluster/raftkv*"):
            copy = root / "opt/raftkv" / path.relative_to(versions)
            copy.parent.mkdir(parents=True, exist_ok=True)
            copy.write_text(self.localized(path.read_text()))
        shutil.copy(Path(__file__).with_name("systemctl.py"), root / "bin/systemctl")
        (root / "bin/systemctl").chmod(0o755)
        # The system's Python may be too old for raftkv. `USER` must be able to read this one.
        (root / "bin/python3").symlink_to(Path(sys.executable).resolve())
        hand_over(root)
        for_pip = {name: value for name, value in os.environ.items() if re.search("(?i)^PIP_|^SSL_|_PROXY$", name)}
        self._shell = subprocess.Popen(
            ["bash"],
            stdin=subprocess.PIPE,
            text=True,
            cwd=self.home,
            env={**for_pip, "PATH": f"{root}/bin:/usr/bin:/bin", "HOME": str(self.home), "MACHINE": str(root)}
            | {"RAFTKV_TIMEOUT": "30s"},
            start_new_session=True,
            **AS_USER,
        )
        self._shell.stdin.write(PRELUDE)

    def __enter__(self) -> Machine:
        return self

    def __exit__(self, *_: object) -> None:
        with self._shell, contextlib.suppress(ProcessLookupError):
            os.killpg(self._shell.pid, signal.SIGKILL)

    def localized(self, text: str) -> str:
        """Replace the paths, addresses, ports and the group of a real machine."""
        text = re.sub(r"(?<![\w/])/(?=(etc|opt|run|var)/)", f"{self.root}/", text)
        text = re.sub(re.escape(f"{self.root}/opt/raftkv/$VERSION") + "(?!/cluster)", f"{self.versions}/$VERSION", text)
        for old, new in {**ADDRESSES, "0.0.0.0": self.address, "-g raftkv": f"-g {USER.pw_gid}"}.items():
            text = text.replace(old, new)
        return re.sub(f"(?<=:)({'|'.join(self.ports)})\\b", lambda found: str(self.ports[found[0]]), text)

    def run(self, commands: str) -> str:
        """Run commands, all of which must succeed, and return what they print."""
        script, output, done = (self.root / name for name in ("commands", "output", "done"))
        script.write_text(self.localized(commands))
        script.chmod(0o644)
        done.unlink(missing_ok=True)
        print(f". {script} </dev/null >{output} 2>&1; : >{done}", file=self._shell.stdin, flush=True)
        until(lambda: done.exists() or self._shell.poll() is not None, commands, 600)
        logs = "".join(f"\n{path.name}:\n{path.read_text()[-3000:]}" for path in self.root.glob("*.log"))
        assert done.exists(), f"on {self.address}:\n{commands}\n{output.read_text()}{logs}"
        return output.read_text()

    def log(self, unit: str = "raftkv") -> str:
        return (self.root / f"{unit}.log").read_text()

    @property
    def pid(self) -> int:
        """The node's process."""
        return int((self.root / "run/raftkv.pid").read_text())

    @property
    def backups(self) -> list[Path]:
        return sorted((self.root / "var/lib/raftkv-backups").iterdir())
