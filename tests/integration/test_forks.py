"""The forks that stand in for real starts in the other tests behave like real starts.

To save the time of imports, the test suite replaces `subprocess.Popen` with `forks.Popen`. For `python -m raftkv`, that
class asks a `forks.Server`, which has already imported raftkv, to fork a child for this process. It starts a real
process whenever a fork could behave differently. The attribute `is_fork` says which of the two it has done.
"""

import contextlib
import os
import signal
import subprocess
import sys
from pathlib import Path

import psutil
import pytest

from tests.support import ROOT, forks
from tests.support.commands import NODE, RAFTKV, environment, run_raftkv, wait_gone
from tests.support.nodes import Nodes, http
from tests.support.waiting import until

pytestmark = [
    pytest.mark.integration,
    pytest.mark.skipif("sys.platform != 'linux' or config.getoption('real_starts')", reason="nothing is forked"),
]
QUIET = {"stdout": subprocess.DEVNULL, "stderr": subprocess.DEVNULL}


def test_a_forked_node_is_a_child_with_what_it_was_given(tmp_path):
    """The fork has this process as its parent, and the given session, descriptor, directory and environment."""
    with Nodes(tmp_path, 1) as nodes, (tmp_path / "n1.log").open("w") as log, (tmp_path / "passed").open("w") as passed:
        words = [*NODE, "--data-dir=here", f"--listen-peer={nodes.peer['n1']}", f"--listen-client={nodes.client['n1']}"]
        how = {"cwd": tmp_path, "pass_fds": [passed.fileno()], "start_new_session": True}
        node = nodes.processes["n1"] = subprocess.Popen(
            words, env=environment(RAFTKV_NAME="given"), stdout=log, stderr=subprocess.STDOUT, **how
        )
        assert node.is_fork
        assert psutil.Process(node.pid).ppid() == os.getpid()
        assert os.getsid(node.pid) == node.pid
        assert Path(f"/proc/{node.pid}/fd/{passed.fileno()}").readlink() == Path(passed.name).resolve()
        until(lambda: http(nodes.client["n1"], "/health")[0] == 200, "a healthy node")
        assert (tmp_path / "here/log").exists()
        nodes.stop("n1")
        assert '"given"' in nodes.log("n1")


@pytest.fixture
def nowhere(tmp_path):
    """An environment whose RAFTKV_ENDPOINTS is an address at which nothing listens."""
    with Nodes(tmp_path, 0) as nodes:
        yield environment(RAFTKV_ENDPOINTS=nodes.spare)


@pytest.mark.parametrize("words", [("node", "--no-such-flag"), ("txn",), ("--version",)])
def test_a_fork_says_and_returns_what_a_real_start_does(words, nowhere):
    forked = run_raftkv(*words, input="é?\n", env=nowhere)
    # Forks do not support this option, so it forces a real start.
    real = run_raftkv(*words, input="é?\n", env=nowhere, close_fds=True)
    assert forked.returncode == real.returncode
    assert forked.stdout == real.stdout
    assert forked.stderr == real.stderr


def test_forks_leave_no_process_and_no_descriptor(nowhere):
    this = psutil.Process()
    count = 10
    children = set(this.children())
    descriptors = this.num_fds()
    for _ in range(count):
        with subprocess.Popen([*RAFTKV, "txn"], env=nowhere, stdin=subprocess.PIPE, **QUIET) as waiting:
            waiting.kill()
        assert waiting.is_fork is True
        assert waiting.returncode == -signal.SIGKILL
    # This process adopts orphans only while it forks, so it must not become the parent of another orphan.
    orphan = int(subprocess.check_output(["sh", "-c", "sleep 60 >&- & echo $!"]))
    parent = psutil.Process(orphan).ppid()
    os.kill(orphan, signal.SIGKILL)
    assert parent != this.pid
    assert set(this.children()) <= children
    # A leak would cost a descriptor for each fork. Fewer are allowed, since a shared client may have connected.
    assert this.num_fds() < descriptors + count


def test_a_start_that_a_fork_would_not_match_is_real(tmp_path):
    """A fork cannot match `raftkv cluster`, another umask, a variable that matters for imports, or another raftkv."""

    def is_fork(*words, **how):
        with subprocess.Popen([*RAFTKV, *words, "--help"], **QUIET, **how) as process:
            process.kill()
        return process.is_fork

    assert is_fork("node", cwd=tmp_path, env=environment(RAFTKV_NAME="n1"))
    assert not is_fork("cluster")
    assert not is_fork("node", umask=0)
    for name in ("PYTHONPATH", "PYTHONHASHSEED", "RAFTKV_LEVELDB"):
        assert not is_fork("node", env=environment(**{name: "1"}))
    (tmp_path / "raftkv").mkdir()
    assert not is_fork("node", cwd=tmp_path)
    umask = os.umask(0o123)
    try:
        assert not is_fork("node")
    finally:
        os.umask(umask)


@pytest.mark.real_starts
def test_the_mark_turns_forks_off():
    assert subprocess.Popen is not forks.Popen


def test_three_replicas_have_three_hash_seeds():
    """Forks of one server share its hash seed, so three nodes in a row must come from three servers."""
    assert len({forks.Popen.servers.choose(list(NODE), os.environ, Path.cwd()) for _ in range(3)}) == 3


def test_a_node_imports_nothing_that_escapes_the_injected_faults():
    """Injected faults patch these functions. A real start does so before most imports, but a fork after them.

    So no module may keep a reference to an original function, which would show in its reference count.
    """
    program = """if True:
        import os, shutil, sys, time
        from raftkv.injected import clock, disk, routes
        from tests.support.fork_server import import_modules
        patched = time.monotonic, time.time, os.fsync, shutil.disk_usage, disk.Engine.write, disk.Room.set_own
        before = list(map(sys.getrefcount, patched))
        import_modules("node")
        assert list(map(sys.getrefcount, patched)) == before, f"a module has kept one of {patched}"
    """
    subprocess.run([sys.executable, "-c", program], cwd=ROOT, check=True)


def test_a_server_ends_with_the_process_that_started_it():
    program = """if True:
        import os
        from tests.support.forks import Server
        print((server := Server("client", ".")).process.pid, flush=True)
        server.wait_ready()
        os._exit(0)
    """
    wait_gone([int(subprocess.check_output([sys.executable, "-c", program], cwd=ROOT))])


def test_a_server_that_dies_fails_with_its_last_words(tmp_path):
    (tmp_path / "raftkv.py").write_text("raise SystemExit('it is broken')")
    with contextlib.closing(forks.Server("client", tmp_path)) as server:
        for use in (server.wait_ready, lambda: server.fork(b"{}", [])):
            with pytest.raises(forks.ServerDied, match="it is broken"):
                use()
