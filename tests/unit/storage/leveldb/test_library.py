"""The search for the system's LevelDB, on imitated systems. No real library is loaded."""

from types import SimpleNamespace

import pytest

from raftkv.storage.leveldb import library


@pytest.fixture
def installed(monkeypatch, tmp_path):
    """Imitate a Linux system without LevelDB, whose Python lives in `tmp_path`.

    Return a dict in which a test installs libraries, as the name that the loader finds and the minor version.
    """
    versions = {}

    def load(name):
        if name not in versions:
            raise OSError(f"{name}: cannot open\nshared object file")
        return SimpleNamespace(name=name, leveldb_major_version=lambda: 1, leveldb_minor_version=lambda: versions[name])

    monkeypatch.delenv(library.VARIABLE, raising=False)
    monkeypatch.setattr(library, "ctypes", SimpleNamespace(CDLL=load))
    monkeypatch.setattr(library, "sys", SimpleNamespace(platform="linux", prefix="/venv", base_prefix=str(tmp_path)))
    monkeypatch.setattr(library.platform, "system", lambda: library.sys.platform.title())
    return versions


def refusal():
    """Return the error message of a failed search, and check that it is a single line."""
    with pytest.raises(library.LevelDbMissing) as caught:
        library.load()
    assert "\n" not in str(caught.value)
    return str(caught.value)


@pytest.mark.parametrize(
    ("system", "name"),
    [
        ("linux", "libleveldb.so.1d"),
        ("linux", "libleveldb.so.1"),
        ("linux", "{conda}/lib/libleveldb.so.1"),
        ("darwin", "{conda}/lib/libleveldb.1.dylib"),
        ("darwin", "/opt/homebrew/lib/libleveldb.1.dylib"),
        ("darwin", "/usr/local/lib/libleveldb.1.dylib"),
        ("darwin", "/opt/local/lib/libleveldb.1.dylib"),
    ],
)
def test_each_package_managers_library_is_found(installed, tmp_path, system, name):
    library.sys.platform = system
    installed[name.format(conda=tmp_path)] = 23
    assert library.load().name in installed


@pytest.mark.parametrize(
    ("release", "command"),
    [
        ({"ID": "ubuntu", "ID_LIKE": "debian"}, "apt install libleveldb1d"),
        ({"ID": "alpine"}, "apk add leveldb"),
        ({"ID": "rocky", "ID_LIKE": "rhel centos fedora"}, "dnf install epel-release && dnf install leveldb"),
        ({"ID": "nixos"}, "set RAFTKV_LEVELDB to the library's path"),
    ],
)
def test_the_advice_fits_the_distribution(installed, monkeypatch, release, command):
    monkeypatch.setattr(library.platform, "freedesktop_os_release", lambda: release)
    assert refusal().endswith(command)


def test_the_advice_for_macos_and_conda(installed, tmp_path):
    library.sys.platform = "darwin"
    # The advice names MacPorts if this machine has it, and otherwise Homebrew.
    assert refusal().endswith(("brew install leveldb", "port install leveldb"))
    (tmp_path / "conda-meta").mkdir()
    assert refusal().endswith(f"conda install -p {tmp_path} -c conda-forge leveldb")


def test_an_old_library_is_passed_over(installed):
    installed["libleveldb.so.1d"] = 20
    assert "LevelDB 1.22 or later (libleveldb.so.1d has version 1.20)" in refusal()
    installed["libleveldb.so.1"] = 22
    assert library.load().name == "libleveldb.so.1"


def test_a_chosen_library_has_no_substitute(installed, monkeypatch):
    installed["libleveldb.so.1"] = 23
    monkeypatch.setenv(library.VARIABLE, "/own/libleveldb.so")
    assert refusal().startswith("RAFTKV_LEVELDB must be")
    installed["/own/libleveldb.so"] = 23
    assert library.load().name == "/own/libleveldb.so"
