"""Checks the installed SDK and client commands on Windows, or under Wine. Needs no other package.

    python tests/platforms/windows.py [--endpoints HOST:PORT,…] [CHECK …]

Without --endpoints, it runs only the checks that need no node. The others need a new cluster of three nodes that you
throw away afterwards: they change its members, users and history. The checks `sdk` and `values` also work with
https://, given RAFTKV_CACERT, RAFTKV_CERT and RAFTKV_KEY.
"""

import argparse
import asyncio
import contextlib
import faulthandler
import importlib
import io
import json
import os
import pkgutil
import signal
import socket
import subprocess
import sys
import sysconfig
import tempfile
import threading
import time
import traceback
import zoneinfo
from pathlib import Path
from unittest import mock

import click

import raftkv
from raftkv import cli
from raftkv.client.connections.tls import tls_from_environment
from raftkv.client.new_file import NewFile
from raftkv.client.snapshot_check import SnapshotCheck
from raftkv.recipes import Step, deadline
from raftkv.recipes import blocking as recipes

CHECK_TIMEOUT_S = 600
CTRL_C_TIMEOUT_S = 30
MODULE = [sys.executable, "-m", "raftkv"]
SCRIPT = [str(Path(sysconfig.get_path("scripts")) / "raftkv.exe")]
AS_TYPED = ["pa$$word", "${OS}/%OS%/100%%", "~", "*.toml", "app.*", "ключ 日本", 'a "b" c\\']
REFUSED = {
    "chaos": "run crash",
    "cluster": "up",
    "cron": "job @daily -- cmd",
    "dashboard": "",
    "demo": "",
    "lost-writes": ".",
    "node": "",
    "recover": ".",
    "sim": "",
    "snapshot export": "app.toml out",
    "snapshot restore": "app.toml --data-dir d --name n --initial-cluster n=127.0.0.1:1",
    "snapshot status": "app.toml",
}
invoked = set()  # the commands that `command` has run


def command(endpoints, words, *more, stdin=b"", code=0, ctrl_c_when=None):
    """Run a command in this process, and return all its output. `ctrl_c_when` gets the output so far."""
    arguments = [*words.split(), *more]
    invoked.update((arguments[0], " ".join(arguments[:2])))
    output = io.TextIOWrapper(io.BytesIO(), encoding="utf-8", newline="\n", write_through=True)

    def text():
        return output.buffer.getvalue().decode(errors="backslashreplace")

    with (
        mock.patch.multiple(
            sys, stdin=io.TextIOWrapper(io.BufferedReader(io.BytesIO(stdin))), stdout=output, stderr=output
        ),
        pressing_ctrl_c(lambda: ctrl_c_when(text())) if ctrl_c_when else contextlib.nullcontext(),
    ):
        actual = cli.run(["--endpoints", endpoints, "--timeout", "30s", *arguments])
    assert actual == code, (arguments, actual, text())
    return text()


def process(program, *arguments, code=0, **options):
    if "input" not in options:
        options["stdin"] = subprocess.DEVNULL
    done = subprocess.run([*program, *arguments], capture_output=True, check=False, **options)
    assert done.returncode == code, done
    return done


def give_up(reason):
    print(reason, file=sys.__stderr__, flush=True)
    faulthandler.dump_traceback(sys.__stderr__)
    os._exit(1)


@contextlib.contextmanager
def pressing_ctrl_c(is_ready=lambda: True):
    """Deliver SIGINT in another thread, as Windows does. End the process if the block ignores it."""
    has_ended = threading.Event()

    def press():
        while not is_ready():
            if has_ended.wait(0.05):
                return
        if has_ended.wait(0.5):  # an earlier signal would pass without testing the wait
            return
        signal.raise_signal(signal.SIGINT)
        if not has_ended.wait(CTRL_C_TIMEOUT_S):
            give_up("Ctrl-C was ignored")

    threading.Thread(target=press, daemon=True).start()
    try:
        yield
    finally:
        has_ended.set()


@contextlib.contextmanager
def raises(kind):
    try:
        yield
    except kind:
        return
    raise AssertionError(f"no {kind.__name__}")


def interrupt(wait):
    with raises(KeyboardInterrupt), pressing_ctrl_c():
        wait()


@contextlib.contextmanager
def silent_address():
    with socket.create_server(("127.0.0.1", 0)) as listener:
        yield f"127.0.0.1:{listener.getsockname()[1]}"


def all_commands(group=cli.cli, prefix=""):
    context = click.Context(group)
    for name in group.list_commands(context):
        if prefix + name not in REFUSED and isinstance(inner := group.get_command(context, name), click.Group):
            yield from all_commands(inner, f"{prefix}{name} ")
        else:
            yield prefix + name


def is_intact(backup):
    check = SnapshotCheck()
    check.add(backup)
    return not check.fault()


# ---- without a node ----


def imports():
    for name in "client", "recipes", "bench", "integrations.etcd3", "integrations.asgi":
        package = importlib.import_module(f"raftkv.{name}")
        for module in pkgutil.walk_packages(package.__path__, f"{package.__name__}."):
            importlib.import_module(module.name)
    with silent_address() as address:
        for name in set(all_commands()) - REFUSED.keys():
            assert "Usage: raftkv" in command(address, name, "--help")
    invoked.clear()


def arguments():
    for program in MODULE, SCRIPT:
        assert f"({' '.join(AS_TYPED)})" in process(program, "version", *AS_TYPED, code=2).stderr.decode()


def streams():
    text = process(SCRIPT, "--help").stdout.decode()
    assert "…" in text
    assert "\r" not in text
    variables = {"_RAFTKV_COMPLETE": "bash_complete", "COMP_LINE": "raftkv vers"}
    patient = [sys.executable, "-c", "from raftkv.cli import completion, main; completion.LIMIT_S = 100; main()"]
    assert process(patient, env=os.environ | variables).stdout == b"plain,version\n"
    with silent_address() as address:  # stdin is NUL, which claims to be a terminal
        assert b"needs a terminal" in process(SCRIPT, "--endpoints", address, "--user", "u", "get", "a", code=2).stderr
    read_end, write_end = os.pipe()
    os.close(read_end)
    with os.fdopen(write_end, "wb") as pipe:
        done = subprocess.run([*SCRIPT, "version"], stdout=pipe, stderr=subprocess.PIPE, check=False)
    assert (done.returncode, done.stderr) == (1, b""), done


def refusals():
    with silent_address() as address:
        for name, rest in [*REFUSED.items(), ("lock", "name -- cmd")]:
            (line,) = command(address, f"{name} {rest}", code=1).splitlines()
            assert line.startswith(f"Error: `raftkv {name}"), line
            assert "WSL" in line
    try:
        from raftkv.local import LocalCluster
    except ImportError as error:
        message = str(error)
    else:
        message = repr(LocalCluster)
    assert "WSL" in message, message


def time_zones():
    zoneinfo.reset_tzpath([])  # conda's Python has a database, and python.org's has none
    with silent_address() as address, raftkv.Client(address) as client:
        recipes.ScheduledTask(client, "report", print, cron="30 2 * * *", timezone="Europe/Berlin")


def files():
    path = Path("new")
    first = NewFile(path)
    first.write(b"a\nb")
    with raises(FileExistsError):
        NewFile(path)
    first.finish()
    assert path.read_bytes() == b"a\nb"

    Path("new.part").write_bytes(b"rkvSNAP1, left by a killed process")
    second = NewFile(path, replace=True)
    second.write(b"c")
    second.finish()
    NewFile(path, replace=True).discard()
    assert path.read_bytes() == b"c"

    late = NewFile(Path("newer"))
    Path("newer").write_bytes(b"came first")
    with raises(FileExistsError):
        late.finish()
    assert Path("newer").read_bytes() == b"came first"
    assert not list(Path().glob("*.part"))


def ctrl_c():
    with silent_address() as address:

        async def application():
            with raftkv.Client(address) as client:
                client.loop_thread.run(asyncio.sleep(0))  # the first call in a process creates the client's event loop
            await asyncio.Event().wait()

        interrupt(lambda: asyncio.run(application()))
        with raftkv.Client(address, timeout=None) as client:
            interrupt(lambda: client.get("a"))
            interrupt(client.lock("a").lost.wait)
            interrupt(lambda: recipes.Saga(client, "saga", [Step(print)]).run("id"))
        for words in "get a", "watch a", "lock a", "export a out", "snapshot save out":
            command(address, words, code=130, ctrl_c_when=lambda _: True)
    assert not list(Path().glob("out*"))


# ---- with nodes ----


def connect(endpoints, **settings):
    return raftkv.Client(endpoints, tls=tls_from_environment(endpoints), timeout=30, **settings)


def sdk(endpoints):
    with connect(endpoints, namespace="sdk/") as client:
        with client.lock("lock", ttl=60) as lock, client.watch("a") as watch:
            assert lock.remaining() > 0
            client.put("a", "1", guards=[lock.guard()])
            assert watch.get(60).value == b"1"
        assert recipes.Counter(client, "counter").add(2) == 2
        assert recipes.LeaderTask(client, "task", lambda _: 7, ttl=60, record=False).run() == 7
        with deadline(60):
            assert recipes.Saga(client, "saga", [Step(lambda _: 1, name="one")], ttl=60).run("id").status == "completed"
        client.maintenance.save_snapshot("sdk.backup")
        assert is_intact(Path("sdk.backup").read_bytes())

    async def read():
        async with raftkv.AsyncClient(endpoints, tls=tls_from_environment(endpoints), timeout=30) as client:
            return (await client.get("sdk/a")).value

    assert asyncio.run(read()) == b"1"


def waits(endpoints):
    with connect(endpoints, namespace="waits/") as client, client.lock("taken", ttl=60) as lock:
        with client.watch("quiet") as watch:
            interrupt(lambda: next(iter(watch)))
        interrupt(client.lock("taken", timeout=600).acquire)
        interrupt(lock.lost.wait)
        with client.lease(60) as lease:
            interrupt(lambda: lease.lost.wait(3600))
        interrupt(recipes.Queue(client, "queue").get)
        interrupt(recipes.Saga(client, "saga", [Step(print)]).work)
        interrupt(recipes.ScheduledTask(client, "daily", lambda _: None, every=86400, ttl=60).run)
        interrupt(recipes.ScheduledTask(client, "sleepy", lambda run: run.lost.wait(), every=0.1, ttl=60).run)

        has_begun, may_end = threading.Event(), threading.Event()
        task = recipes.LeaderTask(client, "stubborn", lambda _: (has_begun.set(), may_end.wait()), ttl=60).__enter__()
        assert has_begun.wait(60)
        interrupt(task.__exit__)
        may_end.set()


def values(endpoints):
    """Each command is a process, with the real arguments and streams."""
    options = ["--endpoints", endpoints, "--timeout", "30s"]
    with connect(endpoints) as client:
        for program, value in (MODULE, "*.toml"), (SCRIPT, " ".join(AS_TYPED)):
            process(program, *options, "put", "app.url", value)
            assert client.get("app.url").text == value
        assert process(SCRIPT, *options, "del", "app.*").stdout == b"0\n"
        assert "ключ 日本" in process(SCRIPT, *options, "get", "app.url", "-o", "table").stdout.decode()
        binary = bytes(range(256)) + b"\r\n"
        process(SCRIPT, *options, "put", "binary", input=binary)
        assert process(SCRIPT, *options, "get", "binary", "--print-value-only").stdout == binary + b"\n"
        assert is_intact(process(SCRIPT, *options, "snapshot", "save", "-").stdout)


def commands(endpoints):
    with connect(endpoints) as client:

        def run(*arguments, **options):
            return command(endpoints, *arguments, **options)

        for group in (
            key_commands,
            coordination_commands,
            job_commands,
            queue_commands,
            cluster_commands,
            access_commands,
        ):
            group(run, client)
    missing = set(all_commands()) - invoked - REFUSED.keys()
    assert not missing, f"not checked on Windows: {sorted(missing)}"


def key_commands(run, client):
    assert run("put k/a 1") == "OK\n"
    assert run("get k/a") == "k/a\n1\n"
    assert "a" in run("ls k/")
    assert str(client.get("k/a").mod_revision) in run("history k/a")
    assert "SUCCESS" in run("txn", stdin=b'\r\nput k/b "\\xff"\r\n\r\n\r\n')
    assert client.get("k/b").value == b"\xff"

    run("export k/ keys.jsonl")
    assert Path("keys.jsonl").read_bytes().decode() == run("export k/").partition("exported")[0]
    assert "--overwrite" in run("export k/ keys.jsonl", code=1)
    run("export k/ keys.jsonl --overwrite")
    assert run("del k/ --prefix") == "2\n"
    run("import keys.jsonl")
    assert client.get("k/b").value == b"\xff"

    revision = client.get("k/a").mod_revision
    assert run(f"watch k/a --rev {revision}", code=130, ctrl_c_when=bool).startswith("PUT\nk/a\n1\n")
    Path("event.cmd").write_text("@echo %ETCD_WATCH_KEY%>event\n@exit 3\n")
    assert "exit code 3" in run(f"watch k/a --rev {revision} -- .\\event.cmd", code=1)
    assert Path("event").read_text() == '"k/a"\n'
    touch = [sys.executable, "-c", "open('touched', 'w')"]
    run(f"watch k/a --rev {revision} --", *touch, code=130, ctrl_c_when=lambda _: Path("touched").exists())
    run(f"compact {revision}")
    run("quota set k/ --keys 5")
    assert "k/" in run("quota list")
    run("quota delete k/")


def coordination_commands(run, client):
    lease = run("lease grant 600").split()[1]
    assert lease in run("lease list")
    assert "600" in run(f"lease timetolive {lease}")
    run(f"lease keep-alive {lease}", code=130, ctrl_c_when=bool)
    run(f"lease revoke {lease}")
    for words in "lock held --ttl 60", "elect held me --ttl 60":
        assert run(words, ctrl_c_when=bool).startswith("held/")
        assert run("get held/ --prefix") == ""
    with client.election("held", 60).campaign("other"):
        assert "other" in run("elect held --listen", code=130, ctrl_c_when=bool)
        run("lock held --wait 0", code=1)
        assert "held" in run("locks held")


def job_commands(run, client):
    zoneinfo.reset_tzpath([])
    has_run = threading.Event()
    with recipes.ScheduledTask(client, "j", lambda _: has_run.set(), cron="@yearly", timezone="Asia/Tokyo", ttl=60):
        while not (jobs := json.loads(run("jobs list j -o json").splitlines()[-1])["jobs"]) or not jobs[0]["next_time"]:
            time.sleep(0.1)
        assert "12-31 15:00:00 UTC" in run("jobs show j")
        run("jobs check j")
        with mock.patch.dict(sys.modules, {name: None for name in sys.modules if name.startswith("tzdata")}):
            zoneinfo.ZoneInfo.clear_cache()
            assert "tzdata" in run("jobs check j", code=1)
        run("jobs pause j")
        run("jobs resume j")
        run("jobs run j")
        assert has_run.wait(60)
    run("jobs remove j")


def queue_commands(run, client):
    queue = recipes.Queue(client, "q")
    first = queue.put("first").decode()
    assert "queue" in run("queues list q")
    run(f"queues retry q {first} --value -", stdin=b"a\r\n\x1ab")
    (item,) = queue.items()
    assert run(f"queues show q {item.id.decode()} --raw") == "a\r\n\x1ab"
    run(f"queues remove q {item.id.decode()}")


def cluster_commands(run, client):
    for words in (
        *("status", "health", "hash", "endpoint status", "endpoint health", "endpoint hashkv", "doctor", "defrag"),
        *("trace put k/a 1", "trace get k/a", "version", "completion bash"),
        *(f"bench {kind} --duration 1s --warmup 0 --callers 2" for kind in ("put", "get", "txn", "lock", "watch")),
    ):
        assert run(words)
    run("bench put --duration 1h --prefix b/", code=130, ctrl_c_when=lambda _: client.range("b/", prefix=True, limit=1))
    assert not client.range("b/", prefix=True)
    assert run("alarm list") == run("alarm disarm") == ""

    run("snapshot save one.backup")
    assert is_intact(Path("one.backup").read_bytes())
    run("snapshot save unconfirmed.backup --no-confirm")
    run("snapshot confirm")
    directory = Path("backups")
    directory.mkdir()
    (directory / "20200101T000000Z.backup").touch()
    other_run = NewFile(directory / ".raftkv-lock")
    assert "another backup" in run("snapshot save backups --keep 1 --min-free 1M", code=1)
    other_run.discard()
    run("snapshot save backups --keep 1 --min-free 1M")
    (kept,) = directory.iterdir()
    assert is_intact(kept.read_bytes())

    names = [member["name"] for member in json.loads(run("member list -o json"))["members"]]
    run(f"move-leader {names[0]}")
    with silent_address() as first, silent_address() as second:
        run(f"member add new --learner --peer {first}")
        run(f"member update new --peer {second}")
        assert "learner" in run("member promote new", code=1)  # no node runs there
        run("member remove new")
    assert "nothing to replace" in run(f"member replace {names[-1]}", code=1)


def access_commands(run, _):
    run("user add root:pa$$word")
    run("role add root")
    run("user grant-role root root")
    run("user add ann", stdin=b"first\r\n")
    run("user passwd ann", stdin=b"second\r\n")
    run("role add reader")
    run("role grant-permission reader read k/ --prefix")
    run("user grant-role ann reader")
    assert "reader" in run("user get ann")
    assert "k/" in run("role get reader")
    assert "ann" in run("user list")
    assert "reader" in run("role list")
    run("auth enable")
    assert run("get k/a --user ann:second") == "k/a\n1\n"
    assert "true" in run("auth status --user root:pa$$word")
    run("auth disable --user root:pa$$word")
    run("user revoke-role ann reader")
    run("role revoke-permission reader k/ --prefix")
    run("user delete ann")
    run("role delete reader")


# `ctrl_c` is first, because it needs a process in which no blocking client has made a call.
WITHOUT_NODE = [ctrl_c, imports, arguments, streams, refusals, time_zones, files]
WITH_NODES = [sdk, waits, values, commands]


def main():
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--endpoints")
    parser.add_argument("checks", nargs="*", metavar="CHECK")
    options = parser.parse_args()
    checks = {check.__name__: check for check in WITHOUT_NODE + (WITH_NODES if options.endpoints else [])}
    if unknown := set(options.checks) - checks.keys():
        parser.error(f"{', '.join(unknown)}: not one of {', '.join(checks)}")
    if options.endpoints and command(options.endpoints, "get --prefix --limit 1", ""):
        parser.error("--endpoints: this cluster has keys; the checks need one that can be thrown away")
    threading.excepthook = lambda failure: give_up("".join(traceback.format_exception(failure.exc_value)))
    signal.signal(signal.SIGINT, signal.default_int_handler)  # a process in the background ignores it

    failed = []
    for name in options.checks or checks:
        faulthandler.dump_traceback_later(CHECK_TIMEOUT_S, exit=True)
        started_at = time.monotonic()
        with tempfile.TemporaryDirectory() as folder, contextlib.chdir(folder):
            for file in "app.toml", "app.yaml":  # for the patterns in AS_TYPED
                Path(file).touch()
            try:
                checks[name](*[options.endpoints] * (checks[name] in WITH_NODES))
            except Exception:  # noqa: BLE001 - the other checks still run
                traceback.print_exc()
                failed.append(name)
        print(f"{'FAILED' if name in failed else 'ok'} {name} ({time.monotonic() - started_at:.0f} s)", flush=True)
    sys.exit(bool(failed))


if __name__ == "__main__":
    main()
