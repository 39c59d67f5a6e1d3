"""The two example applications of docs/build/web.md in real servers, on real clusters.

`SHOP` is a FastAPI application behind `IdempotencyMiddleware`, which requires a key. Its handler `pay`, at /payments,
writes the payment to `shop/receipts/<receipt>` and returns the random receipt with status 201. It answers 402 above
`cents_max`, a live setting in the key "shop/settings" whose default is 10000. `SITE` is a Flask application that
returns the greeting from its live `settings`, which are in the key "shop/site".
"""

from __future__ import annotations

import contextlib
import http.client
import itertools
import json
import os
import re
import shlex
import signal
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from raftkv import Client
from tests.support import ROOT
from tests.support.clusters import running_cluster
from tests.support.commands import Terminal
from tests.support.ports import own_port
from tests.support.users import PASSWORD
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(400)]

SHOP, SITE = re.findall(r"^```python\n(.*?)^```$", (ROOT / "docs/build/web.md").read_text(), re.MULTILINE | re.DOTALL)
MORE_ROUTES = """
import asyncio, os, pathlib, time
from fastapi import Depends

@app.post("/stuck", status_code=201)
async def stuck(payment: Payment):
    result = await pay(payment, Settings())
    if not pathlib.Path("stuck").exists():
        pathlib.Path("stuck").write_text(str(os.getpid()))
        await asyncio.Event().wait()
    return result

@app.post("/threaded", status_code=201)
def threaded(payment: Payment, current: Settings = Depends(settings.get)):
    current_attempt().write(raftkv.Put("threaded", str(current.cents_max)))

app.user_middleware[0].kwargs["cancel_after"] = float(os.environ.get("CANCEL_AFTER", 600))

@app.post("/slow", status_code=201)
def slow():
    with open("runs", "a") as runs:
        runs.write("x")
    while not pathlib.Path("go").exists():
        time.sleep(0.05)
"""


def environment(**variables):
    inherited = {name: value for name, value in os.environ.items() if not name.startswith(("RAFTKV_", "ETCDCTL_"))}
    return inherited | variables


@contextlib.contextmanager
def uvicorn(folder, workers, **variables):
    """Serve the shop, and yield a function that posts a payment to each worker in turn. The workers must end cleanly.

    With `--workers`, uvicorn's supervisor would kill a worker that starts slowly.
    """
    (folder / "shop.py").write_text(SHOP + MORE_ROUTES)
    ports, log, servers = [own_port() for _ in range(workers)], folder / "uvicorn.log", []
    turns = itertools.cycle(ports)

    def post(key, cents=900, path="/payments"):
        """Return the status and the body, or the status 0 if the connection has failed."""
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", next(turns), timeout=90)) as connection:
            headers = {"Content-Type": "application/json", **({"Idempotency-Key": f'"{key}"'} if key else {})}
            try:
                connection.request("POST", path, json.dumps({"order": key, "cents": cents}), headers)
                with connection.getresponse() as response:
                    return response.status, response.read()
            except ConnectionError, http.client.IncompleteRead:
                return 0, b""

    try:
        with log.open("a") as output:
            for port in ports:
                command = [sys.executable, "-m", "uvicorn", "shop:app", "--port", str(port), "--no-access-log"]
                options = {"cwd": folder, "env": environment(**variables), "stdout": output, "stderr": output}
                servers.append(subprocess.Popen(command, **options))
        until(lambda: log.read_text().count("Uvicorn running") == workers, timeout_s=150)
        yield post
        for server in servers:
            server.terminate()
            server.wait(90)
    finally:
        for server in servers:
            server.kill()
            server.wait()
        print(log.read_text())
    assert "shutdown complete" in log.read_text()
    assert not re.search("Task was destroyed|never retrieved|Warning", log.read_text())


def final(post, *arguments):
    """Retry as a caller should, until the answer is final. Return its status and body."""
    return until(lambda: (reply := post(*arguments))[0] not in (0, 409, 500, 503) and reply, timeout_s=150)


@pytest.mark.parametrize("kind", ["raftkv", pytest.param("etcd-3.5", marks=pytest.mark.system)])
def test_one_receipt_per_key_although_a_worker_and_the_leader_are_killed(kind, tmp_path):
    replies, done, stuck = {}, threading.Event(), tmp_path / "stuck"
    with (
        running_cluster(kind, tmp_path / "cluster") as cluster,
        Client(cluster.endpoints, timeout=60) as client,
        uvicorn(tmp_path, 3, RAFTKV_ENDPOINTS=",".join(cluster.endpoints)) as post,
        ThreadPoolExecutor(9) as threads,
    ):

        def keep_paying(series):
            for key in itertools.takewhile(
                lambda _: not done.is_set(), map(f"{series}-{{}}".format, itertools.count())
            ):
                replies.setdefault(key, []).append(final(post, key))

        # Two callers race for each key.
        callers = [threads.submit(keep_paying, series) for series in "aabbccdd"]
        try:
            until(lambda: len(replies) > 40)
            # One handler hangs after its buffered write. Its worker and the leader are then killed.
            victim = threads.submit(final, post, "stuck", 900, "/stuck")
            pid = int(until(lambda: stuck.exists() and stuck.read_text()))
            assert post("stuck", 900, "/stuck")[0] in (409, 503)
            leader = cluster.leader()
            os.kill(pid, signal.SIGKILL)
            cluster.kill(leader)
            replies["stuck"] = [victim.result(), final(post, "stuck", 900, "/stuck")]
            count = len(replies)
            until(lambda: len(replies) > count + 40)
        finally:
            done.set()
        for caller in callers:
            caller.result()

        # The callers were told exactly the stored receipts, and each key has one receipt.
        assert {status for each in replies.values() for status, _ in each} == {201}
        told = {(key, json.loads(body)["receipt"]) for key, each in replies.items() for _, body in each}
        receipts = client.scan("shop/receipts/")
        assert sorted(told) == sorted(
            (json.loads(item.value)["order"], item.key_text.split("/")[-1]) for item in receipts
        )
        assert len(told) == len(replies)
        print(len(told), "receipts for", sum(map(len, replies.values())), "answered calls")

        # A request without a key is refused, and so is a known key with another amount.
        assert final(post, "")[0] == 400
        assert final(post, "a-0", 901)[0] == 422
        # A new limit, even with a byte order mark, reaches all workers.
        client.put("shop/settings", '\ufeff{"cents_max": 500}')
        keys = map("late-{}".format, itertools.count())
        until(lambda: all(final(post, next(keys))[0] == 402 for _ in range(20)))


def test_tls_and_login_come_from_the_variables(tmp_path):
    with Terminal(tmp_path / "cluster") as terminal:
        lines = terminal.run("cluster", "up", "-n", "1", "--base-port", "0", "--detach", "--tls").splitlines()
        variables = dict(shlex.split(line)[1].split("=", 1) for line in lines if line.startswith("export "))
        with pytest.MonkeyPatch.context() as patch:
            for name, value in variables.items():
                patch.setenv(name, value)
            root = Client(timeout=60, user="root", password=PASSWORD)
        with root:
            root.auth.add_role("shop")
            for prefix in ("shop/once/", "shop/settings", "threaded"):
                root.auth.grant_permission("shop", "readwrite", prefix, prefix=True)
            for name in ("root", "shop"):
                root.auth.add_user(name, PASSWORD)
                root.auth.grant_role(name, name)
            root.auth.enable()
            with uvicorn(tmp_path, 1, **variables, RAFTKV_USER="shop", RAFTKV_PASSWORD=PASSWORD) as post:
                assert [final(post, "k", 1, "/threaded")[0] for _ in range(2)] == [201, 201]
                assert root.get("threaded").text == "10000"
                assert root.get("threaded").version == 1
                # The user may not write the receipt, so /payments fails.
                assert until(lambda: (status := post("denied")[0]) not in (409, 503) and status) == 500
            assert "PermissionDenied" in (tmp_path / "uvicorn.log").read_text()


def run(folder, program, cluster):
    """Run a program against the cluster, and assert that it succeeds without a warning or any error output."""
    variables = environment(RAFTKV_ENDPOINTS=",".join(cluster.endpoints))
    command = [sys.executable, "-W", "error", "-W", "ignore:This process:DeprecationWarning", "-c", program]
    done = subprocess.run(command, cwd=folder, env=variables, capture_output=True, text=True, timeout=200)
    assert done.returncode == 0
    assert done.stderr == ""


IN_A_NEW_LOOP_EACH_TIME = """
import asyncio, gc, uuid
from starlette.responses import Response
from raftkv.integrations.asgi import IdempotencyMiddleware

async def inner(scope, receive, send):
    await Response(str(uuid.uuid4()))(scope, receive, send)

async def post():
    headers, sent, incoming = [(b"idempotency-key", key)], asyncio.Queue(), asyncio.Queue()
    incoming.put_nowait({"type": "http.request"})
    scope = {"type": "http", "method": "POST", "path": "/", "query_string": b"", "headers": headers}
    await app(scope, incoming.get, sent.put)
    return sent.get_nowait()["status"], sent.get_nowait()["body"]

app, key, bodies = IdempotencyMiddleware(inner), uuid.uuid4().hex.encode(), []
while len(bodies) < 3:
    status, body = asyncio.run(post())
    bodies += [body] * (status == 200)
assert len(set(bodies)) == 1
gc.collect()
"""


def test_a_test_client_may_use_a_new_event_loop_for_each_request(raftkv_cluster, tmp_path):
    run(tmp_path, IN_A_NEW_LOOP_EACH_TIME, raftkv_cluster)


PRELOADED = """
import os, time

def serve(greeting):
    with raftkv.Client(timeout=60) as client:
        client.put_json("shop/site", Settings(greeting))
    while app.test_client().get("/").text != greeting:
        time.sleep(0.01)

def in_child(work):
    if (pid := os.fork()) == 0:
        work()
        os._exit(0)
    assert os.waitpid(pid, 0)[1] == 0

def refuses():
    try:
        settings.get()
    except raftkv.Closed:
        return
    raise AssertionError("the child reads settings that get no more updates")

in_child(lambda: (serve("one"), serve("two")))
serve("three")
in_child(refuses)
settings.close()
serve("four")
"""


def test_flask_follows_its_settings_in_a_forked_worker(raftkv_cluster, tmp_path):
    """A child that is forked before the first use follows the settings. One that is forked later gets `Closed`."""
    run(tmp_path, SITE + PRELOADED, raftkv_cluster)


def test_the_example_passes_several_tests_in_a_row(tmp_path):
    (tmp_path / "shop.py").write_text(SHOP)
    tests = """
from fastapi.testclient import TestClient
from shop import app

def pay(http, key):
    return http.post("/payments", json={"order": "1", "cents": 9}, headers={"Idempotency-Key": key})

for number in range(3):
    with TestClient(app) as http:
        assert pay(http, f"a{number}").json()["receipt"] == pay(http, f"a{number}").json()["receipt"]
    assert [pay(TestClient(app), f"b{number}").status_code for _ in range(2)] == [201, 201]
"""
    with running_cluster("raftkv", tmp_path / "cluster", 1) as cluster:
        variables = environment(RAFTKV_ENDPOINTS=cluster.endpoints[0])
        subprocess.run([sys.executable, "-c", tests], cwd=tmp_path, env=variables, check=True, timeout=200)


def test_a_cancelled_handler_keeps_its_key_until_its_thread_has_ended(raftkv_cluster, tmp_path):
    log, runs = tmp_path / "uvicorn.log", tmp_path / "runs"
    with uvicorn(tmp_path, 1, RAFTKV_ENDPOINTS=",".join(raftkv_cluster.endpoints), CANCEL_AFTER="0.5") as post:
        port = int(re.findall(r"running on http://127.0.0.1:(\d+)", log.read_text())[0])
        body = json.dumps({"order": "k", "cents": 900})
        with contextlib.closing(http.client.HTTPConnection("127.0.0.1", port)) as caller:
            caller.request("POST", "/slow", body, {"Idempotency-Key": "k"})
            until(runs.exists)
        # The caller has gone, and the middleware has tried three times to cancel the handler.
        until(lambda: log.read_text().count("cancelling request '-/k'") >= 3)
        assert post("k", path="/slow")[0] == 409
        assert runs.read_text() == "x"
        (tmp_path / "go").touch()
        assert final(post, "k", 900, "/slow")[0] == 201
    assert "Traceback" not in log.read_text()
