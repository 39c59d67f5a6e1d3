"""Twenty rolling deployments of a shop under load lose no work and repeat none.

The shop, `deployed_shop.py`, runs in real programs, and appends each piece of work to a *ledger* file. In gunicorn,
APScheduler books a "tick" every 0.5 s, runs an "export" that books its beginning and its end, and books a "mail" for
each request. uvicorn books a "payment" behind the idempotency middleware, and returns a random receipt. `raftkv cron`
books its scheduled times in "cron". Celery beat sends messages to Valkey, each numbered with its entry's run count.
Version 1 has only the Celery entry "report", and version 2 also has "new" and "paused".

The schedulers' leases are long, so each handover is a resignation.
"""

import collections
import contextlib
import http.client
import itertools
import json
import multiprocessing
import os
import shutil
import signal
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from datetime import datetime
from pathlib import Path

import psutil
import pytest
import valkey

from raftkv import Client
from raftkv.recipes.blocking import Jobs
from tests.compat.servers import running_server
from tests.integration.integrations import forked_commands
from tests.support.clusters import running_cluster
from tests.support.commands import environment
from tests.support.ports import is_listening, own_port
from tests.support.waiting import until

pytestmark = [pytest.mark.full, pytest.mark.system, pytest.mark.integration, pytest.mark.timeout(600)]
DEPLOYMENTS = 20
CRON_S = 3


def post(port, order):
    """Return the body of a 201, or else None."""
    connection = http.client.HTTPConnection("127.0.0.1", port, timeout=60)
    with contextlib.closing(connection), contextlib.suppress(OSError, http.client.HTTPException):
        connection.request("POST", f"/{order}", headers={"Idempotency-Key": f'"{order}"'})
        response = connection.getresponse()
        return response.read() if response.status == 201 else None
    return None


def steps(times, step_s):
    """Convert scheduled times into sorted step numbers. A complete series without repetitions is 0, 1, 2 and so on."""
    return sorted(round((each - min(times)) / step_s) for each in times)


class Shop:
    """The shop's processes, and the customers that use them."""

    def __init__(self, folder, client, broker_port):
        self.folder, self.jobs = folder, Jobs(client)
        self.broker = valkey.Valkey("127.0.0.1", broker_port)
        self._broker_url = f"redis://127.0.0.1:{broker_port}"
        self._variables = {"RAFTKV_ENDPOINTS": ",".join(client.endpoints), "HOME": str(folder)}
        self.processes, self.current, self.gunicorn = [], [], None
        self.web_port, self.api_ports = own_port(), []
        self.is_closing = threading.Event()
        self._forks = multiprocessing.get_context("forkserver")
        self._forks.set_forkserver_preload([forked_commands.__name__, *forked_commands.LIBRARIES])
        shutil.copy(Path(__file__).with_name("deployed_shop.py"), folder / "shop.py")

    def close(self):
        self.is_closing.set()
        self.broker.close()
        for process in self.processes:
            if process.is_alive():
                for each in (*psutil.Process(process.pid).children(), process):
                    each.kill()
            process.join()
        print((self.folder / "log").read_text()[-20_000:])

    def run(self, *words, **variables):
        arguments = words, self.folder, environment(**self._variables, **variables)
        self.processes.append(self._forks.Process(target=forked_commands.run, args=arguments))
        self.processes[-1].start()
        return self.processes[-1]

    def ledger(self, name):
        path = self.folder / f"{name}.ledger"
        return path.read_text().splitlines() if path.exists() else []

    def sent(self, task):
        """Return the sorted numbers of a Celery task's messages in the broker."""
        headers = (json.loads(message)["headers"] for message in self.broker.lrange("celery", 0, -1))
        return sorted(json.loads(each["argsrepr"])[0] for each in headers if each["task"] == task)

    def has_joined(self, name, process):
        """Return whether the process leads the job or stands by for it."""
        job = self.jobs.get(name)
        return job and any(each and each.endswith(f":{process.pid}") for each in (job.runner, *job.standby))

    def deploy(self, version):
        """Start the new processes, and stop the old ones once those are ready. gunicorn does both by itself."""
        (self.folder / "version").write_text(str(version))
        workers, port = len(self.ledger("workers")), own_port()
        if self.gunicorn is None:
            self.gunicorn = self.run(
                "gunicorn", "-w2", f"--chdir={self.folder}", f"-b127.0.0.1:{self.web_port}", "shop:wsgi()"
            )
        else:
            os.kill(self.gunicorn.pid, signal.SIGHUP)
        beat = self.run("celery", "-A", "shop", "-q", "beat", "-S", "raftkv", BROKER=self._broker_url)
        command = ("sh", "-c", 'sleep 0.5; echo "$RAFTKV_JOB_TIME" >> cron.ledger')
        cron = self.run("raftkv", "cron", "backup", f"@every {CRON_S}s", "--ttl=60s", "--drain=60s", "--", *command)
        api = self.run("uvicorn", "--factory", "shop:asgi", f"--port={port}", "--log-level=warning")
        until(lambda: len(self.ledger("workers")) == workers + 2 and is_listening(port))
        until(lambda: self.has_joined("celery/shop/report", beat) and self.has_joined("backup", cron))
        self.api_ports.append(port)
        self.stop(self.current)
        self.current = [beat, cron, api]

    def stop(self, processes):
        for process in processes:
            process.terminate()
        for process in processes:
            process.join(60)
            # After its cleanup, uvicorn raises the signal again.
            assert process.exitcode in (0, -signal.SIGTERM)

    def order_mails(self):
        """Return the orders that were accepted."""
        accepted = []
        for order in itertools.count():
            if self.is_closing.wait(0.2):
                return accepted
            if post(self.web_port, order) is not None:
                accepted.append(str(order))
        raise AssertionError

    def pay(self, customer):
        """Send each payment to the old and the new server until it has succeeded twice. Return the orders."""
        paid = []
        while not self.is_closing.is_set():
            order, receipts = f"{customer}-{len(paid)}", []
            for turn in range(600):
                receipts += filter(None, [post(self.api_ports[-2:][turn % 2 - 1], order)])
                if len(receipts) == 2:
                    break
                time.sleep(0.1)
            assert len(receipts) == 2
            assert receipts[0] == receipts[1]
            paid.append(order)
        return paid


def test_twenty_deployments_lose_and_repeat_nothing(tmp_path):
    port = own_port()
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(running_cluster("raftkv", tmp_path / "cluster", 1))
        stack.enter_context(running_server("valkey-server", tmp_path, "--bind", "127.0.0.1", "--port", str(port)))
        client = stack.enter_context(Client(cluster.endpoints, timeout=60))
        customers = stack.enter_context(ThreadPoolExecutor())
        shop = stack.enter_context(contextlib.closing(Shop(tmp_path, client, port)))
        until(lambda: is_listening(port))
        shop.deploy(2)
        until(lambda: shop.jobs.get("celery/shop/paused"))
        shop.jobs.pause("celery/shop/paused")
        shop.deploy(2)
        sent_before_pause = shop.sent("paused")

        mails, payments = customers.submit(shop.order_mails), [customers.submit(shop.pay, each) for each in "ab"]
        for number in range(DEPLOYMENTS):
            shop.deploy(1 + number % 2)
        shop.is_closing.set()
        accepted, paid = mails.result(), [order for each in payments for order in each.result()]
        until(lambda: set(accepted) <= set(shop.ledger("mail")), "the mails")
        shop.stop([shop.gunicorn, *shop.current])

        assert sorted(shop.ledger("payment")) == sorted(paid)
        assert set(collections.Counter(shop.ledger("mail")).values()) == {1}
        # No two exports have overlapped, and none was cut short.
        assert shop.ledger("export") == ["begins", "ends"] * (len(shop.ledger("export")) // 2)
        counted = {
            "ticks": steps([float(each) for each in shop.ledger("tick")], 0.5),
            "backups": steps([datetime.fromisoformat(each).timestamp() for each in shop.ledger("cron")], CRON_S),
            "messages": shop.sent("report"),
            "messages of the new version": shop.sent("new"),
        }
        for name, numbers in counted.items():
            assert numbers == list(range(max(numbers) + 1)), name
        assert shop.sent("paused") == sent_before_pause
        sizes = {name: len(each) for name, each in (counted | {"mails": accepted, "payments": paid}).items()}
        print(sizes)
        # Each kind of work has really taken place.
        assert min(sizes.values()) >= DEPLOYMENTS // 4, sizes
