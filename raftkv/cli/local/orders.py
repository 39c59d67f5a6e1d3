"""A web shop takes orders while its workers, its nodes and their leader are killed. In the end, the books are exact.

    python examples/orders.py          or `raftkv demo orders`; starts five nodes, three workers, a bank and customers

    POST /orders --> rate limit --> once for each request id --> saga:  reserve --> charge --> ship
                                                                        release <-- refund <--'

`Shop` is the service, and the part to learn from. The rest of this file is its world: a bank that loses answers,
customers who send each order several times, the kills, and the audit.
"""

from __future__ import annotations

import argparse
import asyncio
import contextlib
import http.client
import itertools
import json
import logging
import os
import re
import shlex
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from concurrent.futures import Future, ThreadPoolExecutor, wait
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any

import uvicorn
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import JSONResponse
from starlette.routing import Route

from raftkv import AsyncClient, BreakerConfig, Client, Put, RaftkvError
from raftkv.cli.signals import exit_on_signals
from raftkv.common.randomness import RANDOM
from raftkv.local import LocalCluster, lifeline
from raftkv.recipes import (
    Bulkhead,
    CircuitBreaker,
    EventLog,
    HybridClock,
    Ids,
    KeyCache,
    RateLimit,
    SafeMode,
    Saga,
    Step,
    StepAttempt,
    StepRefused,
    blocking,
    current_attempt,
    once,
    retry,
)

HOST = "127.0.0.1"
# The TTL of the shop's leases, which is how long a dead worker's work waits before another worker can take it over.
TTL_S = 2.0
# The time for which a customer keeps retrying a request.
PATIENCE_S = 120.0
STOCK = {"tea": 100_000, "coffee": 100_000, "cocoa": 100_000, "saffron": 5}
PRICES = {"tea": 450, "coffee": 890, "cocoa": 520, "saffron": 2900}
Json = dict[str, Any]

# --- the service ------------------------------------------------------------------------------------------------------


class Shop:
    """One worker of the shop. It keeps all state that must survive a crash in the cluster."""

    def __init__(self, client: AsyncClient, bank_port: int) -> None:
        self.client = client
        self.ids = Ids(client, "shop")
        self.clock = HybridClock()
        self.prices = KeyCache(client, "prices/")
        self.limit = RateLimit(client, "shop", 1000)
        self.safe_mode = SafeMode("cluster", slow=0.5)
        self.bank_port = bank_port
        self.bank_lines = Bulkhead(client, "bank", 20, service="shop", share=10, ttl=TTL_S)
        self.bank_retry = retry(idempotent=True, timeout=10, breaker=CircuitBreaker("bank", BreakerConfig(reset_s=1)))
        steps = [
            Step(self.reserve, self.release, external=False),
            Step(self.charge, self.refund, external=True),
            Step(self.ship, external=False),
        ]
        self.orders = Saga(client, "orders", steps, ttl=TTL_S)
        self.place_once = once(client, key="request_id", fingerprint="order", name="place", ttl=TTL_S)(self.place)

    async def post_order(self, request: Request) -> JSONResponse:
        """Handle POST /orders. A request that is sent again with the same ID gets the same response."""
        if not await self.limit.allow():
            return JSONResponse({"error": "too many requests"}, 429)
        try:
            order = read_order(await request.json())
        except ValueError as error:
            return JSONResponse({"error": str(error)}, 400)
        return JSONResponse(await self.place_once(order.pop("id"), order))

    async def get_stock(self, _: Request) -> JSONResponse:
        """Handle GET /stock. While the cluster is slow or has no leader, read possibly stale data from any node."""
        found = None
        if self.safe_mode.should_try():
            with contextlib.suppress(RaftkvError), self.safe_mode.call():
                found = await self.client.range("stock/", prefix=True, timeout=1)
        if found is None:
            found = await self.client.range("stock/", prefix=True, max_staleness=60)
        return JSONResponse({item.key.decode().removeprefix("stock/"): int(item.text) for item in found})

    async def place(self, request_id: str, order: Json) -> Json:
        """Run the order's saga and return the response. If this worker dies, the next call resumes the same saga."""
        price = await self.prices.get(f"prices/{order['item']}")
        data = {**order, "cents": int(price or 0) * order["count"], "placed": str(self.clock.now())}
        state = await self.orders.run(request_id, data)
        # Each call of `place` takes a new receipt number, so the audit would notice if an order got two different
        # responses.
        answer = {"receipt": str(await self.ids.next()), "status": state.status, "reason": state.error}
        current_attempt().write(Put(f"receipts/{answer['receipt']}", request_id))
        return answer

    async def reserve(self, step: StepAttempt) -> None:
        await self.change_stock(step, -step.data["count"])

    async def release(self, step: StepAttempt) -> None:
        await self.change_stock(step, step.data["count"])

    async def change_stock(self, step: StepAttempt, change: int) -> None:
        """Add `change` to the item's stock while holding the item's lock.

        The new stock, the event and the saga's progress are committed in one transaction.
        """
        item = step.data["item"]
        step.hold(await self.client.lock(f"locks/{item}", ttl=TTL_S).acquire())
        stock = await self.client.get(f"stock/{item}")
        if stock is None or int(stock.text) + change < 0:
            raise StepRefused("out of stock")
        step.write(Put(stock.key, str(int(stock.text) + change)))
        event = {"order": step.saga_id, "change": change, "at": str(self.clock.update(step.data["placed"]))}
        await EventLog(self.client, f"movements/{item}").append_with(step, event)

    async def charge(self, step: StepAttempt) -> None:
        """Charge the card. The bank is outside the cluster, and recognizes a repeated charge by `step.id`."""
        charge = {"id": step.id, "order": step.saga_id, "cents": step.data["cents"], "card": step.data["card"]}
        if not await self.call_bank("/charge", charge):
            raise StepRefused("card declined")

    async def refund(self, step: StepAttempt) -> None:
        await self.call_bank("/refund", {"id": step.action_id})

    async def ship(self, step: StepAttempt) -> None:
        if step.data["city"] == "Atlantis":
            raise StepRefused("no such address")
        step.write(Put(f"parcels/{step.saga_id}", step.data["city"]))

    async def call_bank(self, path: str, body: Json) -> bool:
        async with self.bank_lines.permit():
            status, _ = await self.bank_retry(asyncio.to_thread)(send, self.bank_port, path, body)
        return status == 200


def read_order(body: object) -> Json:
    """Validate a request's body and return the order's fields. Raise a `ValueError` that names any invalid field."""
    if not isinstance(body, dict):
        raise ValueError("an order is a JSON object")
    texts = "id", "item", "card", "city"
    for name in texts:
        if not isinstance(body.get(name), str) or not re.fullmatch(r"[\w -]{1,100}", body[name]):
            raise ValueError(f"{name}: must have 1 to 100 letters, digits, spaces or hyphens")
    if type(body.get("count")) is not int or not 1 <= body["count"] <= 100:
        raise ValueError("count: must be a whole number from 1 to 100")
    return {name: body[name] for name in (*texts, "count")}


async def serve(listener: socket.socket, bank_port: int, endpoints: str) -> None:
    """Run one worker. All workers accept connections from the same socket."""

    async def on_error(_: Request, error: Any) -> JSONResponse:
        return JSONResponse({"error": str(error)}, 409 if error.code == "ID_REUSED" else 503)

    async with AsyncClient(endpoints) as client:
        shop = Shop(client, bank_port)
        routes = [Route("/orders", shop.post_order, methods=["POST"]), Route("/stock", shop.get_stock)]
        app = Starlette(routes=routes, exception_handlers={RaftkvError: on_error})
        server = uvicorn.Server(uvicorn.Config(app, log_level="error", lifespan="off", ws="none"))
        async with shop.prices, shop.ids:
            print("ready", flush=True)
            await asyncio.gather(server.serve([listener]), shop.orders.work())


def send(port: int, path: str, body: Json | None = None) -> tuple[int, bytes]:
    """POST `body` to `path`, or send a GET if `body` is None. Return the status and the body of the response.

    Raise `OSError` if no response arrives.
    """
    with contextlib.closing(http.client.HTTPConnection(HOST, port, timeout=10)) as connection:
        try:
            connection.request("GET" if body is None else "POST", path, None if body is None else json.dumps(body))
            with connection.getresponse() as response:
                return response.status, response.read()
        except http.client.HTTPException as error:
            raise ConnectionResetError(str(error)) from error


# --- its world --------------------------------------------------------------------------------------------------------


class Bank(ThreadingHTTPServer):
    """A fake bank that books at most one charge for each ID, and drops every tenth response."""

    request_queue_size = 128

    def __init__(self) -> None:
        super().__init__((HOST, 0), BankRequest)
        self.charges: dict[str, Json] = {}
        # The IDs of the refunded charges. A charge that arrives after its refund counts as refunded too.
        self.refunded: set[str] = set()
        self.requests = itertools.count(1)


class BankRequest(BaseHTTPRequestHandler):
    """Handles the fake bank's requests, POST /charge and POST /refund."""

    server: Bank

    def do_POST(self) -> None:
        body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        declined = body.get("card") == "expired"
        if self.path == "/refund":
            self.server.refunded.add(body["id"])
        elif not declined:
            self.server.charges.setdefault(body["id"], body)
        if next(self.server.requests) % 10:
            self.send_response_only(402 if declined else 200)
            self.end_headers()

    def handle(self) -> None:
        # These errors occur if a worker is killed in the middle of a request.
        with contextlib.suppress(ConnectionError, json.JSONDecodeError):
            super().handle()


class Workers:
    """The shop's worker processes, which share one listening socket."""

    def __init__(self, cluster: LocalCluster, bank: Bank) -> None:
        self.listener = socket.create_server((HOST, 0))
        self.port: int = self.listener.getsockname()[1]
        self.arguments = str(self.listener.fileno()), str(bank.server_port), ",".join(cluster.endpoints)
        self.processes: list[subprocess.Popen[bytes]] = []

    def start(self, count: int) -> None:
        """Start `count` more workers, and wait until they are ready to serve requests."""
        for _ in range(count):
            process = subprocess.Popen(
                [sys.executable, "-P", __file__, "--serve", *self.arguments],
                env={**os.environ, lifeline.ENVIRONMENT_VARIABLE: lifeline.variable_value(os.getpid())},
                stdout=subprocess.PIPE,
                pass_fds=[self.listener.fileno()],
                # In its own session, a worker does not receive Ctrl-C. This process receives it and ends the workers.
                start_new_session=True,
            )
            self.processes.append(process)
        for process in self.processes[-count:]:
            if process.stdout is None or not process.stdout.readline():
                sys.exit("a worker did not start")

    def kill_oldest(self) -> int:
        """Kill the oldest worker and return its pid."""
        with self.processes.pop(0) as process:
            process.kill()
        return process.pid

    def close(self) -> None:
        while self.processes:
            self.kill_oldest()
        self.listener.close()


class Customers:
    """Simulated customers who place orders continuously.

    Two threads send each order at the same time, and each thread retries until it gets a response.
    """

    def __init__(self, port: int, count: int) -> None:
        self.port = port
        self.orders: dict[str, Json] = {}
        self.answers: list[tuple[str, bytes]] = []
        self.enough = threading.Event()
        self.closed = threading.Event()
        self.numbers = itertools.count()
        self.threads = ThreadPoolExecutor(2 * count)
        self.shopping: list[Future[None]] = [self.threads.submit(self.shop) for _ in range(count)]

    def shop(self) -> None:
        while not self.enough.is_set():
            number = next(self.numbers)
            order = self.orders[f"order-{number}"] = {
                "id": f"order-{number}",
                "item": list(STOCK)[number % len(STOCK)],
                "count": number % 3 + 1,
                "card": "expired" if number % 11 == 1 else "valid",
                "city": "Atlantis" if number % 13 == 2 else "Oslo",
            }
            second_click = self.threads.submit(self.order, order)
            self.order(order)
            second_click.result()

    def order(self, order: Json) -> None:
        self.answers.append((order["id"], self.ask("/orders", order)))

    def ask(self, path: str, body: Json | None = None) -> bytes:
        deadline = time.monotonic() + PATIENCE_S
        while time.monotonic() < deadline and not self.closed.is_set():
            with contextlib.suppress(OSError):
                status, answer = send(self.port, path, body)
                if status == 200:
                    return answer
                if status not in (429, 503):
                    raise RuntimeError(f"{body or path} got the answer {status} {answer!r}")
            time.sleep(0.05)
        raise TimeoutError(f"{body or path} got no answer in {PATIENCE_S:g} s")

    def wait_for_orders(self, count: int) -> None:
        """Wait until the customers have placed `count` more orders."""
        goal = len(self.orders) + count
        while len(self.orders) < goal:
            for failed in wait(self.shopping, timeout=0.02).done:
                failed.result()

    def finish(self) -> None:
        """Stop placing orders, wait for those in progress, and then send every order a third time."""
        self.enough.set()
        for each in self.shopping:
            each.result()
        list(self.threads.map(self.order, self.orders.values()))

    def close(self) -> None:
        self.enough.set()
        self.closed.set()
        self.threads.shutdown(wait=False, cancel_futures=True)


def disturb(cluster: LocalCluster, workers: Workers, customers: Customers, kills: int) -> None:
    """Kill a worker, the leader and a follower, `kills` times. Then freeze a worker until its leases have expired."""

    def go_on(text: str) -> None:
        say(f"  {len(customers.orders):>5} orders: {text}")
        customers.wait_for_orders(15)

    customers.wait_for_orders(15)
    for _ in range(kills):
        go_on(f"SIGKILL to a worker (pid {workers.kill_oldest()})")
        workers.start(1)
        (node,) = cluster.kill("leader")
        go_on(f"SIGKILL to the leader {node}")
        cluster.restart(node)
        (node,) = cluster.kill(RANDOM.choice(sorted(set(cluster.names) - {cluster.wait_leader()})))
        go_on(f"SIGKILL to the follower {node}")
        cluster.restart(node)
    frozen = workers.processes[0]
    frozen.send_signal(signal.SIGSTOP)
    say(f"  {len(customers.orders):>5} orders: a worker (pid {frozen.pid}) freezes until its leases have ended")
    time.sleep(TTL_S + 1)
    frozen.send_signal(signal.SIGCONT)
    go_on("it goes on as if nothing had happened")


def audit(client: Client, bank: Bank, customers: Customers) -> bool:
    """Compare the customers' responses with the data in the cluster and the bank. Return whether all checks pass."""
    orders = customers.orders
    answers = {id: json.loads(answer) for id, answer in customers.answers}
    sagas = {state.id: state for state in blocking.Saga(client, "orders").states()}
    sold = {id: order for id, order in orders.items() if answers[id]["status"] == "completed"}
    left = {item: STOCK[item] - sum(o["count"] for o in sold.values() if o["item"] == item) for item in STOCK}
    stock = {item.key.decode().removeprefix("stock/"): int(item.text) for item in client.scan("stock/")}
    logs = {item: blocking.EventLog(client, f"movements/{item}") for item in STOCK}
    replayed = {
        item: logs[item].rebuild(lambda n, event: n + event.data["change"], STOCK[item]).state for item in STOCK
    }
    paid = sorted((each["order"], each["cents"]) for id, each in bank.charges.items() if id not in bank.refunded)
    due = sorted((id, PRICES[order["item"]] * order["count"]) for id, order in sold.items())
    parcels = {item.key.decode().removeprefix("parcels/"): item.version for item in client.scan("parcels/")}
    receipts = {item.key.decode().removeprefix("receipts/"): item.text for item in client.scan("receipts/")}

    reasons = Counter(answer["reason"] for answer in answers.values() if answer["reason"])
    resumed = sum(any(entry.event == "resumed" for entry in state.history) for state in sagas.values())
    say(f"\n{len(orders)} orders: {len(sold)} completed, {', '.join(f'{n} {why}' for why, n in reasons.most_common())}")
    say(f"{resumed} of them lost their worker on the way. The shop shows {customers.ask('/stock').decode()}\n")
    ended = all(id in sagas and sagas[id].finished and sagas[id].status == answers[id]["status"] for id in orders)
    one_answer = len(set(customers.answers)) == len(orders) == len(receipts)
    one_answer &= receipts == {answer["receipt"]: id for id, answer in answers.items()}
    checks = [
        (ended, "every order is completed or compensated, as its customer was told"),
        (stock == left == replayed and min(left.values()) >= 0, "the stock is exact, and the event logs agree"),
        (paid == due, f"the bank has one payment for each completed order, after {len(bank.refunded)} refunds"),
        (parcels == dict.fromkeys(sold, 1), "each completed order was shipped once, and no other"),
        (one_answer, f"each order has one answer, in all {len(customers.answers)} replies"),
    ]
    for holds, text in checks:
        say(f"  {'ok' if holds else 'NOT OK'}  {text}")
    return all(holds for holds, _ in checks)


def run(nodes: int, kills: int, base_port: int, stay: bool) -> bool:
    """Start the cluster and the shop, kill processes while customers order, and return whether the audit passes."""
    say(f"A web shop with 3 workers on {nodes} nodes. Customers send each order three times.")
    with contextlib.ExitStack() as stack:
        cluster = stack.enter_context(LocalCluster(nodes, base_port=base_port))
        client = stack.enter_context(Client(cluster.endpoints, timeout=30))
        for item in STOCK:
            client.put(f"stock/{item}", str(STOCK[item]))
            client.put(f"prices/{item}", str(PRICES[item]))
        bank = stack.enter_context(Bank())
        threading.Thread(target=bank.serve_forever, daemon=True).start()
        stack.callback(bank.shutdown)
        workers = stack.enter_context(contextlib.closing(Workers(cluster, bank)))
        workers.start(3)
        customers = stack.enter_context(contextlib.closing(Customers(workers.port, 12)))
        say(f"Its code is in {__file__}\n")
        disturb(cluster, workers, customers, kills)
        customers.finish()
        right = audit(client, bank, customers)
        if stay:
            order = json.dumps({"id": "mine", "item": "tea", "count": 2, "card": "valid", "city": "Oslo"})
            say("\nThe shop stays up until Ctrl-C. Send this order twice:")
            say(f"  curl http://{HOST}:{workers.port}/orders -d '{order}'\n  curl http://{HOST}:{workers.port}/stock")
            # Use the interpreter's full path, because another terminal may not have `raftkv` on its PATH.
            raftkv = f"{shlex.quote(sys.executable)} -m raftkv"
            say(f"  {raftkv} get --endpoints {','.join(cluster.endpoints)} orders/.saga/states/mine")
            threading.Event().wait()
        return right


def say(text: str) -> None:
    print(text, flush=True)


def main() -> int:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, choices=range(3, 10), default=5, help="number of nodes")
    parser.add_argument("--kills", type=int, default=3, help="how often a worker, the leader and a follower are killed")
    parser.add_argument("--base-port", type=int, default=0, help="first port of the nodes; 0 takes free ones")
    parser.add_argument("--stay", action="store_true", help="leave the shop running at the end, until Ctrl-C")
    parser.add_argument("--serve", nargs=3, help=argparse.SUPPRESS)
    options = parser.parse_args()
    if options.serve:
        lifeline.attach()
        # Silence the SDK's log, because the failures in this demo are intentional.
        logging.getLogger("raftkv").addHandler(logging.NullHandler())
        descriptor, bank_port, endpoints = options.serve
        asyncio.run(serve(socket.socket(fileno=int(descriptor)), int(bank_port), endpoints))
        return 0
    try:
        with exit_on_signals():
            return 0 if run(options.nodes, options.kills, options.base_port, options.stay) else 1
    except KeyboardInterrupt:
        return 130


if __name__ == "__main__":
    sys.exit(main())
