"""A QEMU guest without a network card. Its agent runs commands as root."""

from __future__ import annotations

import json
import socket
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

SILENCE_MAX_S = 600
# With `norandmaps`, QEMU need not translate the same libraries again for every process.
KERNEL_ARGUMENTS = (
    "root=/dev/vda rw console=ttyS0 quiet no_timer_check systemd.hostname=n1 "
    "norandmaps mitigations=off init_on_alloc=0 apparmor=0 cryptomgr.notests"
)


class Guest:
    """`directory` has what `image` has built. The guest boots from the first of the `disks` there.

    Every script begins with `profile`.
    """

    def __init__(self, directory: Path, disks: Sequence[str]) -> None:
        self.directory = directory
        self.disks = disks
        self.profile = ""
        self._qemu = None

    def boot(self) -> None:
        """Power on, and wait for the agent, which starts long before the boot ends."""
        boot = self.directory / "root/boot"
        self._socket, other_end = socket.socketpair()
        self._socket.settimeout(SILENCE_MAX_S)
        self._answers = self._socket.makefile()
        command = ["qemu-system-x86_64", "-nodefaults", "-accel", "tcg", "-cpu", "qemu64", "-m", "1500", "-nic", "none"]
        command += ["-display", "none", "-no-reboot", "-serial", "file:console.log", "-device", "virtio-rng-pci"]
        command += ["-kernel", boot / "kernel", "-initrd", boot / "initrd", "-append", KERNEL_ARGUMENTS]
        for disk in self.disks:
            command += ["-drive", f"file={disk},format=raw,if=virtio,cache=unsafe"]
        command += ["-device", "virtio-serial-pci", "-chardev", f"socket,id=agent,fd={other_end.fileno()}"]
        command += ["-device", "virtserialport,chardev=agent"]
        with other_end:
            self._qemu = subprocess.Popen(command, cwd=self.directory, pass_fds=[other_end.fileno()])
        assert self._answers.readline(), "the guest has not booted; see console.log"

    def cut_power(self) -> list[str]:
        """Lose the guest's memory, with its page cache. Return the lines that it had sent and nobody has read."""
        if self._qemu is None:
            return []
        self._qemu.kill()
        self._qemu.wait()
        self._qemu = None
        with self._socket, self._answers:
            return [json.loads(line) for line in self._answers if line.endswith("\n")]

    def lines(self, script: str) -> Iterator[str]:
        """Yield what a script prints. It must succeed."""
        self._socket.sendall(json.dumps(f"{self.profile}\n{script}").encode() + b"\n")
        printed = []
        while isinstance(answer := json.loads(self._answers.readline()), str):
            printed.append(answer)
            yield answer
        assert answer == 0, f"exit code {answer}:\n{script}\n{''.join(printed)}"

    def run(self, script: str) -> str:
        return "".join(self.lines(script)).strip()

    def fails(self, script: str) -> str:
        return self.run(f"! {{\n{script}\n}}")

    def until(self, condition: str) -> None:
        """Wait until a command succeeds."""
        deadline = time.monotonic() + SILENCE_MAX_S
        while self.run(f"{{ {condition}; }} >/dev/null 2>&1; echo $?") != "0":
            assert time.monotonic() < deadline, f"never true: {condition}"
            time.sleep(10)  # each try takes the only processor from what it waits for

    def property(self, unit: str, name: str) -> str:
        return self.run(f"systemctl show --value -p {name} {unit}")
