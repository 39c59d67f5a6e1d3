"""`raftkv jobs`, with jobs that run in this process, on real nodes.

`blocking_client` puts its keys under the prefix `raftkv_namespace`, which is unique to the test. The commands have no
such prefix, so the client's "job" is their `name`.
"""

from __future__ import annotations

import json
import os
import threading

import pytest

from raftkv.client import Alarm, Client
from raftkv.recipes.blocking import Jobs, LeaderTask, ScheduledTask
from tests.support.commands import ask_raftkv
from tests.support.pseudo_terminal import run_on_terminal
from tests.support.users import ROOT, add_user, cluster_with_auth, raftkv
from tests.support.waiting import until

pytestmark = pytest.mark.integration

# The next time is in 2096, so the job runs only on request.
NEVER = {"every": 4e9, "ttl": 60}
NASTY = "\x1b[2J\x9b1m\nother: ok"


@pytest.fixture
def name(raftkv_namespace):
    return raftkv_namespace + "job"


@pytest.fixture
def jobs(endpoints):
    """A function that runs `raftkv jobs WORDS`, asserts the exit code, and returns the parsed JSON or all output."""

    def run(*words, code=0):
        ended, out, error = ask_raftkv(",".join(endpoints), "jobs", *words)
        assert ended == code, out + error
        return json.loads(out) if "json" in words else out + error

    return run


def test_the_life_of_a_job(blocking_client, jobs, name, raftkv_namespace):
    """The commands before the job exists, while it runs, and after its process has left."""
    # The first run fails, and the second one succeeds.
    errors = [None, ValueError("no disk")]

    def work(_):
        if error := errors.pop():
            raise error

    for command in ("show", "run", "pause", "resume", "remove"):
        assert jobs(command, name, code=1) == f"Error: there is no job {name!r}\n"
    assert jobs("check", name, code=1) == f"{name}: there is no such job\n"
    assert jobs("check", name, "--prefix", code=1) == f"{name}: no job has this prefix\n"
    assert jobs("list", name, "-o", "json") == {"jobs": []}

    def outcomes():
        """Return the outcomes of the job's runs, newest first."""
        return [run["outcome"] for run in jobs("show", name, "-o", "json")["history"]]

    with ScheduledTask(blocking_client, "job", work, owner="web-1", **NEVER):
        until(lambda: (job := Jobs(blocking_client).get("job")) and job.schedule)
        assert jobs("check", name) == f"{name}: ok\n"
        assert jobs("pause", name) == f"{name}: paused\n"
        assert jobs("list", raftkv_namespace).splitlines()[1].split()[:6] == [
            name, "every", "4000000000", "s", "paused", "web-1"
        ]  # fmt: skip
        # A requested run happens even while the job is paused.
        assert jobs("run", name) == f"{name}: a run is requested\n"
        until(lambda: outcomes() == ["failed"])
        failure = {"name": name, "attention": "the last run failed: ValueError: no disk"}
        assert jobs("check", raftkv_namespace, "--prefix", "-o", "json", code=1) == {"ok": False, "jobs": [failure]}
        assert f"{name}: the last run failed" in jobs("check", code=1)
        for form in ("simple", "table", "fields"):
            assert "ValueError: no disk" in jobs("show", name, "-o", form)
            assert "ValueError: no disk" in jobs("list", name, "-o", form)
        job = jobs("resume", name, "-o", "json")
        assert job["paused"] is False
        assert job["next_time"] == "2096-10-02T07:06:40+00:00"
        jobs("run", name)
        until(lambda: outcomes() == ["succeeded", "failed"])
        assert jobs("check", name, name + "2", code=1) == f"{name}2: there is no such job\n{name}: ok\n"
        assert "stop it first" in jobs("remove", name, code=1)
    until(lambda: jobs("show", name, "-o", "json")["runner"] is None)
    assert jobs("check", name, code=1) == f"{name}: no process is left to run it\n"
    assert "no process is left" in jobs("run", name, code=1)
    assert jobs("remove", name, "-o", "json") == {"name": name, "removed": True}
    assert not blocking_client.range("", prefix=True).items


@pytest.fixture
def nasty_name(blocking_client, name):
    """The name of a failed job without a schedule, which has `NASTY` in its name, its owner and its error."""

    def fail(_):
        raise ValueError(NASTY)

    suffix = NASTY.encode() + b"\xff"
    with pytest.raises(ValueError, match="other"):
        LeaderTask(blocking_client, b"job" + suffix, fail, value=NASTY, ttl=60).run()
    until(lambda: Jobs(blocking_client).list()[0].runner is None)
    return name + os.fsdecode(suffix)


def test_names_and_errors_stay_text(jobs, name, nasty_name):
    for form in ("simple", "table", "fields"):
        for words, code in ((("list", name), 0), (("show", nasty_name), 0), (("check", nasty_name), 1)):
            shown = jobs(*words, "-o", form, code=code)
            assert "x1b[2J" in shown
            # Control characters are escaped, and the line break in `NASTY` cannot forge a line about another job.
            assert all(line.isprintable() and not line.startswith("other") for line in shown.split("\n"))
    assert "has no schedule" in jobs("pause", nasty_name, code=1)
    assert "name_base64" in jobs("show", nasty_name, "-o", "json")


@pytest.mark.full
def test_a_terminal_gets_no_control_characters(endpoints, name, nasty_name):
    for words, code in ((("list", name), 0), (("show", nasty_name), 0), (("pause", nasty_name), 1)):
        for form in ("simple", "json"):
            shown = run_on_terminal("jobs", *words, "-o", form, "--endpoints", ",".join(endpoints), code=code)
            assert "[2J" in shown
            assert shown.replace("\n", "").isprintable()


@pytest.mark.full
@pytest.mark.parametrize("kind", ["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def test_check_names_a_full_cluster_before_a_job_is_overdue(kind, tmp_path):
    with cluster_with_auth(kind, tmp_path, 1) as cluster, Client(cluster.endpoints, timeout=30, **ROOT) as client:
        add_user(cluster, "app", "app/")
        check = f"jobs check app/ --prefix --endpoints {cluster.endpoints[0]} --user app:{ROOT['password']}"
        with ScheduledTask(client, "app/job", print, **NEVER), ScheduledTask(client, "app/paused", print, **NEVER):
            until(lambda: [job.schedule is not None for job in Jobs(client).list()] == [True, True])
            Jobs(client).pause("app/paused")

            client.maintenance.arm(Alarm(client.cluster.members()[0].id, "NOSPACE"))
            assert raftkv(check, code=1).splitlines() == [
                "app/job: no run can start, because the cluster is out of space (NOSPACE alarm)",
                "app/paused: ok",
            ]

            client.maintenance.disarm()
            assert raftkv(check) == "app/job: ok\napp/paused: ok\n"


@pytest.mark.parametrize("kind", ["raftkv", pytest.param("etcd", marks=pytest.mark.system)])
def test_a_user_with_one_prefix(kind, tmp_path):
    """A user who may read and write only app/ can use every command for a job there, but cannot check all jobs."""
    with cluster_with_auth(kind, tmp_path, 1) as cluster:
        add_user(cluster, "app", "app/")
        login = ROOT | {"user": "app"}
        ran = threading.Event()

        def jobs(line, code=0):
            variables = {"RAFTKV_USER": "app", "RAFTKV_PASSWORD": login["password"], "RAFTKV_TIMEOUT": "30s"}
            return raftkv(f"jobs {line} --endpoints {cluster.endpoints[0]}", code=code, **variables)

        with Client(cluster.endpoints, timeout=30, **login) as client:
            with ScheduledTask(client, "app/job", lambda _: ran.set(), **NEVER):
                until(lambda: (job := Jobs(client).get("app/job")) and job.schedule)
                assert "name a prefix" in jobs("check", code=1)
                assert jobs("check app/ --prefix") == "app/job: ok\n"
                jobs("pause app/job")
                jobs("run app/job")
                until(ran.is_set)
                jobs("resume app/job")
                assert "stop it first" in jobs("remove app/job", code=1)
            until(lambda: Jobs(client).get("app/job").runner is None)
            assert "succeeded" in jobs("show app/job")
            jobs("remove app/job")
            assert "no job's name" in jobs("list app/")
