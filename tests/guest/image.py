"""Builds a guest's disk from Debian's packages. pip runs here, in a chroot, because the guest is slow."""

from __future__ import annotations

import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

import raftkv
from tests.support import ROOT
from tests.support.released import LAST, VERSIONS, extract

# The guests get the working tree and the release before it.
NEW = raftkv.__version__
OLD = LAST if LAST != NEW else list(VERSIONS)[-2]
PYTHON_VERSION = (ROOT / ".python-version").read_text().strip()
PACKAGES = "systemd,systemd-sysv,udev,dbus,kmod,procps,curl,python3,linux-image-cloud-amd64,tiny-initramfs"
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
    run("chroot", root, "bash", "-c", commands, env={"PATH": "/usr/local/bin:/usr/sbin:/usr/bin", "HOME": "/root"})


def unpack_debian(root: Path, suite: str, packages: str) -> None:
    """Install a suite of Debian in `root`, from the archive that this machine uses."""
    shutil.rmtree(root, ignore_errors=True)
    own_sources = Path("/etc/apt/sources.list.d/debian.sources")
    command = ["mmdebstrap", "--variant=apt", "--dpkgopt=force-unsafe-io", f"--include={packages}", suite, root]
    if own_sources.exists():
        run(*command, "-", input=own_sources.read_text().replace("bookworm", suite), text=True)
    else:
        run(*command)
    in_chroot(root, "rm -f /etc/hostname /etc/apt/sources.list.d/*; : >/etc/resolv.conf; : >/etc/machine-id")


def add_python(root: Path) -> None:
    """Install conda-forge's Python in /usr/local, because Debian's is too old for raftkv."""
    prefix = root / "usr/local"
    shutil.rmtree(prefix)
    options = ("-q", "-y", "--always-copy", "-p", prefix, "--relocate-prefix", "/usr/local", "-c", "conda-forge")
    run("micromamba", "create", *options, f"python={PYTHON_VERSION}", "pip")


def add_wheels(root: Path) -> None:
    """Download the wheels that pip needs to install `OLD` and `NEW`, and make the system's pip use them."""
    target = (f"--python-version={PYTHON_VERSION}", "--only-binary=:all:")
    # uv chooses the versions, because pip would evaluate the dependencies' markers for this machine's Python.
    resolve = [sys.executable, "-m", "uv", "pip", "compile", "-q", "--python", sys.executable, *target]
    wanted = ("-c", "constraints/pinned.txt", "--extra=server", "pyproject.toml", "-")
    download = (sys.executable, "-m", "pip", "download", "-q", *target, "--no-deps", "-d", root / "wheels")
    with tempfile.TemporaryDirectory() as old:
        extract(OLD, Path(old))
        for checkout in (old, ROOT):
            pins = subprocess.check_output([*resolve, *wanted], input=b"hatchling", cwd=checkout)
            run(*download, "-r", "/dev/stdin", input=pins)
    (root / "etc/pip.conf").write_text("[global]\nno-index=true\nfind-links=/wheels\nquiet=1\n")


def is_finished(root: Path) -> bool:
    """Tell whether `add_wheels`, the last step in making a system, has succeeded."""
    return (root / "etc/pip.conf").exists()


def make_debian(root: Path, suite: str, packages: str) -> None:
    """Create a system that boots, with more packages, Python and wheels. A finished one is reused."""
    if is_finished(root):
        return
    unpack_debian(root, suite, f"{PACKAGES},{packages}")
    modules = "--include-modules=virtio_pci,virtio_blk,virtio_console"
    in_chroot(
        root, f"mktirfs -o /boot/initrd -m no -M no {modules} $(ls /lib/modules) && cp /boot/vmlinuz-* /boot/kernel"
    )
    add_python(root)
    add_wheels(root)


def check_out(root: Path, version: str) -> None:
    """Put the source of `OLD` or of `NEW` in ~/VERSION."""
    checkout = root / "root" / version
    shutil.rmtree(checkout, ignore_errors=True)
    if version == NEW:
        shutil.copytree(ROOT, checkout, ignore=shutil.ignore_patterns(".*", "__pycache__", "tests"))
    else:
        extract(version, checkout)


def install(root: Path, version: str, commands: str) -> None:
    """Check out a version, and run the commands that install it in /opt/raftkv. An installed release is reused."""
    installed = root / "opt/raftkv" / version
    if version != NEW and (installed / "cluster").exists():
        return
    shutil.rmtree(installed, ignore_errors=True)
    check_out(root, version)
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
