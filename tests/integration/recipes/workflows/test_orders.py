"""`raftkv demo orders`, which runs examples/orders.py: the audit holds after kills, and nothing is left behind."""

from __future__ import annotations

import json
import re
import signal
from pathlib import Path

import psutil
import pytest

from raftkv.cli.local.orders import send
from tests.support.commands import Terminal, wait_gone

pytestmark = [pytest.mark.full, pytest.mark.integration, pytest.mark.slow, pytest.mark.timeout(400)]


def test_the_books_are_exact_and_the_shop_serves_until_ctrl_c(terminal: Terminal, tmp_path: Path) -> None:
    (tmp_path / "tmp").mkdir()
    terminal.environment["TMPDIR"] = str(tmp_path / "tmp")
    with terminal.start("demo", "orders", "--nodes", "3", "--kills", "1", "--stay") as demo:
        try:
            shown = ""
            while not (curl := re.search(r":(\d+)/orders -d '(.*)'", shown)):
                line = demo.stdout.readline()
                assert line, shown + demo.stderr.read()
                shown += line
            assert (shown.count("SIGKILL"), shown.count("\n  ok  ")) == (3, 5), shown
            assert all(reason in shown for reason in ("out of stock", "card declined", "no such address"))
            port, order = int(curl[1]), json.loads(curl[2])

            def post(**changes: object) -> tuple[int, bytes]:
                while (answer := send(port, "/orders", order | changes))[0] in (429, 503):
                    pass  # as every customer must
                return answer

            assert post() == post()
            assert [post(count=count)[0] for count in (2, 3, -1)] == [200, 409, 400]
            children = [child.pid for child in psutil.Process(demo.pid).children()]
            demo.send_signal(signal.SIGINT)
            _, errors = demo.communicate(timeout=60)
            assert (demo.returncode, "Traceback" in errors) == (130, False), errors
        finally:
            demo.kill()
    wait_gone(children)
    assert not list((tmp_path / "tmp").glob("raftkv-*/"))
