"""Builds the guest's disk from Debian's packages. pip runs here, in a chroot, because the guest is slow."""

from __future__ import annotations

import shutil
import subprocess
import sys
from pathlib import Path

from tests.support import ROOT

PACKAGES = (
    "systemd,systemd-sysv,udev,dbus,kmod,iproute2,procps,openssl,curl,e2fsprogs,python3,python3-venv,"
    "linux-image-cloud-amd64,tiny-initramfs"
)
NEEDLESS_UNITS = (
    "getty.target systemd-logind.service e2scrub_reap.service e2scrub_all.timer fstrim.timer apt-daily.timer "
    "apt-daily-upgrade.timer dpkg-db-backup.timer"
)
AGENT_UNIT = """
[Unit]
# It must answer while the boot hangs.
DefaultDependencies=no
[Service]
ExecStart=/usr/bin/python3 -IS /usr/local/bin/agent.py
Restart=always
"""


def run(*command: object, **options) -> None:
    subprocess.run([str(word) for word in command], check=True, **options)


def in_chroot(root: Path, commands: str) -> None:
    run("chroot", root, "bash", "-c", commands, env={"PATH": "/usr/sbin:/usr/bin", "HOME": "/root"})


def make_debian(root: Path) -> None:
    """Create the system, with the wheels that the page's pip needs. A finished one is reused."""
    if (root / "etc/pip.conf").exists():
        return
    shutil.rmtree(root, ignore_errors=True)
    sources = Path("/etc/apt/sources.list.d/debian.sources")
    options = ("--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={PACKAGES}")
    run("mmdebstrap", *options, "bookworm", root, *([sources] if sources.exists() else []))
    modules = "--include-modules=virtio_pci,virtio_blk,virtio_console"
    in_chroot(
        root, f"mktirfs -o /boot/initrd -m no -M no {modules} $(ls /lib/modules) && cp /boot/vmlinuz-* /boot/kernel"
    )
    in_chroot(root, "rm -f /etc/hostname /etc/apt/sources.list.d/*; : >/etc/resolv.conf; : >/etc/machine-id")
    wanted = ("--python-version=3.11", "--only-binary=:all:", "-c", "constraints/pinned.txt", ".[server]", "hatchling")
    run(sys.executable, "-m", "pip", "download", "-q", "-d", root / "wheels", *wanted, cwd=ROOT)
    (root / "etc/pip.conf").write_text("[global]\nno-index=true\nfind-links=/wheels\nquiet=1\n")


def install(root: Path, version: str, commit: str | None, commands: str) -> None:
    """Put a commit, or else the working tree, in ~/VERSION, and run the page's commands that install it."""
    checkout = root / "root" / version
    if commit and (root / "opt/raftkv" / version / "cluster").exists():
        return
    for path in (checkout, root / "opt/raftkv" / version):
        shutil.rmtree(path, ignore_errors=True)
    if commit:
        checkout.mkdir()
        run("tar", "x", cwd=checkout, input=subprocess.check_output(["git", "archive", commit], cwd=ROOT))
    else:
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "__pycache__", "tests"))
    in_chroot(root, f"VERSION={version}; cd ~/{version}\n{commands}")


def make_disk(root: Path, disk: Path) -> None:
    shutil.copy(Path(__file__).with_name("agent.py"), root / "usr/local/bin")
    (root / "etc/systemd/system/agent.service").write_text(AGENT_UNIT)
    (root / "etc/systemd/system.conf").write_text(
        "[Manager]\nDefaultTimeoutStartSec=600\nDefaultDeviceTimeoutSec=600\n"
    )
    in_chroot(root, f"systemctl -q mask {NEEDLESS_UNITS}")
    in_chroot(root, "systemctl -q add-wants sysinit.target agent.service")
    disk.unlink(missing_ok=True)
    run("mke2fs", "-q", "-t", "ext4", "-d", root, disk, "6G")
