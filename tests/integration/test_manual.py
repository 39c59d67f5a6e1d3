"""The examples of the manual run as they are printed. test_first_hour.py runs those of the README and the tutorial.

`BLOCK` finds the code blocks of a page, each as (the comment before it, its language, its text).
"""

import os
import re
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import raftkv
from raftkv.recipes.blocking import LeaderTask
from tests.support import ROOT
from tests.support.pages import BLOCK, README, TUTORIAL
from tests.support.waiting import TIMEOUT_S, until

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.timeout(300)]

PAGES = [page for page in sorted(ROOT.glob("docs/**/*.md")) if page != TUTORIAL]

# This program runs all programs of a page twice, so that each also meets the keys of its first run. One process for a
# page saves the imports, and each program has its own globals.
TWICE = "import runpy, sys\nfor path in sys.argv[1:] * 2: runpy.run_path(path, run_name='__main__')"


def outputs(page):
    """Return the outputs that a page promises. Output that varies from run to run is introduced with other words."""
    return re.findall(r"(?ms)^The program prints:\n\n```text\n(.*?)^```$", page.read_text())


def programs(page):
    """Return a page's Python blocks, except those that a comment marks as run elsewhere."""
    return [text for note, language, text in BLOCK.findall(page.read_text()) if language == "python" and not note]


def save(texts, folder, name):
    """Write the texts to the files NAME_0.py, NAME_1.py, ..., and return their paths."""
    paths = [folder / f"{name}_{number}.py" for number in range(len(texts))]
    for path, text in zip(paths, texts, strict=True):
        path.write_text(text)
    return list(map(str, paths))


def run(command, folder, **variables):
    """Run a command, assert that it succeeds without a traceback, and return its stdout."""
    environment = {**os.environ, **variables, "PATH": f"{Path(sys.executable).parent}{os.pathsep}{os.environ['PATH']}"}
    done = subprocess.run(
        command, cwd=folder, env=environment, stdin=subprocess.DEVNULL, capture_output=True, text=True, timeout=280
    )
    assert done.returncode == 0, done.stdout + done.stderr
    assert "Traceback" not in done.stderr, done.stderr
    return done.stdout


@pytest.mark.parametrize("page", [page for page in PAGES if programs(page)], ids=lambda p: p.stem)
def test_programs_run_twice(page, raftkv_cluster_factory, tmp_path):
    # Each page gets a new cluster, because another page's keys would change the output.
    endpoints = ",".join(raftkv_cluster_factory().endpoints)
    scripts = save([text for text in programs(page) if "def test_" not in text], tmp_path, "example")
    out = run([sys.executable, "-W", "error", "-c", TWICE, *scripts], tmp_path, RAFTKV_ENDPOINTS=endpoints)
    # An example prints this if it cannot get its lock.
    assert "skipping this run" not in out
    for shown in outputs(page):
        assert f"\n{shown}" in f"\n{out}"
    if tests := save([text for text in programs(page) if "def test_" in text], tmp_path, "test_example"):
        run([sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", *tests], tmp_path)


# app_0 to app_3 are the page's two applications for FastAPI, and those for Flask and Celery. The first must log invalid
# settings and keep its default, follow valid ones, and delete old keys. The third counts its requests, and the other
# two write a report.
USE_THE_APPLICATIONS = """
import asyncio, logging.handlers, app_0, app_1, app_2, app_3

logging.root.addHandler(errors := logging.handlers.BufferingHandler(100))

async def use_fastapi():
    with app_1.raftkv.Client() as client:
        client.put("web/tmp/old", "")
        client.put_json("web/settings", {"greeting": 5})
        async with asyncio.timeout(30), app_0.app.router.lifespan_context(app_0.app):
            while await app_0.greet() != "hello" or not errors.buffer:
                await asyncio.sleep(0.01)
            client.put_json("web/settings", {"greeting": "hi"})
            while await app_0.greet() != "hi" or client.get("web/tmp/old"):
                await asyncio.sleep(0.01)

asyncio.run(use_fastapi())
app_1.store.delete("reports/latest")
for lock in app_1.report_lock():
    app_1.write_report(lock)
assert app_1.store.get("reports/latest").text == "done"
web = app_2.app.test_client()
assert int(web.get("/").text) + 1 == int(web.get("/").text)
app_3.store.delete("reports/latest")
app_3.report.apply().get()
assert app_3.store.get("reports/latest").text == "done"
"""


def test_the_applications_for_frameworks_do_their_work(raftkv_cluster, tmp_path):
    save(programs(ROOT / "docs/build/frameworks.md"), tmp_path, "app")
    run([sys.executable, "-c", USE_THE_APPLICATIONS], tmp_path, RAFTKV_ENDPOINTS=",".join(raftkv_cluster.endpoints))


def test_the_permanent_blocking_job_leads_again_after_a_loss(raftkv_fresh_cluster):
    """The page's `send_reports` must end when its leadership is lost, or the task would not lead a second time."""
    (program,) = (text for text in programs(ROOT / "docs/build/elections.md") if "def send_reports" in text)
    names = {}
    exec(program, names)
    has_started = threading.Event()

    def work(leadership):
        has_started.set()
        names["send_reports"](leadership)

    with (
        raftkv.Client(raftkv_fresh_cluster.endpoints, timeout=TIMEOUT_S) as client,
        LeaderTask(client, "reports", work, ttl=60) as task,
    ):
        assert has_started.wait(TIMEOUT_S)
        # Deleting the election's keys ends the leadership.
        client.delete("reports/", prefix=True)
        until(lambda: task.times_led == 2)
        task.stop()


def test_the_first_examples_are_well_typed_and_a_misspelt_name_is_not(tmp_path):
    blocks = BLOCK.findall(README.read_text() + TUTORIAL.read_text())
    paths = save([text for _, language, text in blocks if language == "python"], tmp_path, "example")
    typed = "import datetime\nvalue: datetime.date = raftkv.Json(datetime.date).loads(b'')\n"
    paths += save([f"import raftkv, raftkv.local\nraftkv.Clinet\nraftkv.local.Lokal\n{typed}"], tmp_path, "wrong")
    # In the checkout, mypy finds the cache that scripts/test has filled.
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", *paths], cwd=ROOT, capture_output=True, text=True)
    # Only the two misspelt names in lines 2 and 3 of the planted file are errors.
    assert re.findall(r"(\w+\.py:\d+): error", done.stdout) == ["wrong_0.py:2", "wrong_0.py:3"], done.stdout


def test_the_examples_of_queues_and_tasks_are_well_typed(tmp_path):
    paths = []
    for name in ("queues", "elections", "scheduling"):
        blocks = BLOCK.findall((ROOT / f"docs/build/{name}.md").read_text())
        # The first example of elections.md omits a check for None.
        texts = [text for _, language, text in blocks if language == "python" and "raftkv.recipes" in text]
        # The page's worker.py is saved here as queues_0.py.
        paths += save([text.replace("from worker ", "from queues_0 ") for text in texts], tmp_path, name)
    done = subprocess.run([sys.executable, "-m", "mypy", "--strict", *paths], cwd=ROOT, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout
