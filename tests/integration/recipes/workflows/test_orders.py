"""`raftkv demo orders`, which runs examples/orders.py: the audit holds after kills, and nothing is left behind.

The demo starts a cluster and a shop, sends orders while it kills processes, and prints an audit. With `--stay`, it then
prints a curl command with a sample order for two items, and serves until Ctrl-C. `send` posts an order, and returns the
status and the body.
"""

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
            # The demo has killed three processes, and all five checks of its audit have passed.
            assert shown.count("SIGKILL") == 3, shown
            assert shown.count("\n  ok  ") == 5, shown
            assert all(reason in shown for reason in ("out of stock", "card declined", "no such address"))
            port = int(curl[1])
            order = json.loads(curl[2])

            def post(**changes: object) -> tuple[int, bytes]:
                while (answer := send(port, "/orders", order | changes))[0] in (429, 503):
                    # Every customer must retry after these statuses.
                    pass
                return answer

            assert post() == post()
            # The same order is answered again, its ID with another count is a conflict, and a negative count is
            # invalid.
            assert [post(count=count)[0] for count in (2, 3, -1)] == [200, 409, 400]
            children = [child.pid for child in psutil.Process(demo.pid).children()]
            demo.send_signal(signal.SIGINT)
            _, errors = demo.communicate(timeout=60)
            assert demo.returncode == 128 + signal.SIGINT, errors
            assert "Traceback" not in errors
        finally:
            demo.kill()
    wait_gone(children)
    assert not list((tmp_path / "tmp").glob("raftkv-*/"))
