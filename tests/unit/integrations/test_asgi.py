"""`IdempotencyMiddleware` around FastAPI, with a real node in virtual time. The tests play the ASGI server.

The middleware runs a request with an `Idempotency-Key` once, stores the response, and replays it to retries. For the
key "k" without a user, the running request owns `idempotency/.once/owners/-/k` under a lease of 10 s, and the response
is stored in `idempotency/.once/answers/-/k`. That value has three lines: the header of `once`, the status and headers,
and the body. A handler's buffered writes are committed together with the response. With `cancel_after`, a handler is
cancelled that many seconds after its caller has gone, and again at that interval.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import sys
from dataclasses import dataclass

import pytest
from fastapi import BackgroundTasks, FastAPI, HTTPException, Request, Response
from fastapi.responses import StreamingResponse
from starlette.middleware import Middleware
from starlette.middleware.base import BaseHTTPMiddleware

import raftkv
from raftkv.integrations.asgi import IdempotencyMiddleware, keep_writes, waits
from raftkv.recipes import current_attempt, deadline
from tests.support.waiting import eventually


@dataclass
class Reply:
    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def problem(self):
        """The status and the code of an error response that the middleware has made."""
        assert self.headers["content-type"] == "application/problem+json"
        fields = json.loads(self.body)
        assert fields["status"] == self.status
        return self.status, fields["code"]


class Call:
    """One request, as a server of ASGI 2.3 makes it. It starts at once, and awaiting it returns the `Reply`.

    By default it posts "tea" to /pay with the key "k". `sent` has the messages that the application has sent.
    """

    def __init__(self, app, path="/pay", key="k", body=b"tea", method="POST", headers=(), **scope):
        self.sent = []
        self.incoming = asyncio.Queue()
        for part in body if isinstance(body, list) else [body[:1], body[1:], None]:
            self.incoming.put_nowait({"type": "http.request", "body": part or b"", "more_body": part is not None})
        path, _, query = path.partition("?")
        headers = [*([] if key is None else [("idempotency-key", key)]), *headers]
        scope |= {"type": "http", "asgi": {"spec_version": "2.3"}, "method": method, "path": path}
        scope |= {"query_string": query.encode(), "headers": [(a.encode(), b.encode()) for a, b in headers]}
        self.task = asyncio.create_task(app(scope, self.incoming.get, self._send))

    async def _send(self, message):
        self.sent.append(message)
        if message["type"] == "http.response.body" and not message.get("more_body"):
            self.disconnect()

    def disconnect(self):
        self.incoming.put_nowait({"type": "http.disconnect"})

    def __await__(self):
        yield from self.task.__await__()
        start, *rest = self.sent
        assert [bool(message.get("more_body")) for message in rest] == [True] * (len(rest) - 1) + [False]
        headers = {name.decode(): value.decode("latin-1") for name, value in start["headers"]}
        return Reply(start["status"], headers, b"".join(message["body"] for message in rest))


class Shop:
    """An application whose handlers count their runs, and wait while `open` is clear.

    /pay answers with the number of its run and the request's body, such as "1 tea". /order writes `orders/<run>` unless
    the key "closed" exists, and sends a mail in a background task that takes 60 s. It calls `keep_writes` if `keep` is
    set, and then fails with the status `fail`. /stream sends `count` chunks, one a second, or endless chunks if `count`
    is negative.
    """

    def __init__(self, virtual):
        [self.node] = virtual.run(virtual.start())
        self.client = virtual.client(namespace="shop/")
        self.runs = 0
        self.mails = 0
        self.open = asyncio.Event()
        self.open.set()

    async def work(self):
        self.runs += 1
        number = self.runs
        await self.open.wait()
        return number

    async def mail(self):
        await asyncio.sleep(60)
        self.mails += 1

    def app(self, **options):
        """Return a new worker's application, whose middleware has these options."""
        app = FastAPI()
        app.add_middleware(IdempotencyMiddleware, **{"client": self.client, **options})

        @app.api_route("/pay", methods=["POST", "PATCH", "PUT"])
        async def pay(request: Request, status: int = 201, size: int = 0):
            body = b"%d " % await self.work() + await request.body() + b"\n\xff" * size
            return Response(body, status, {"location": "/caf\xe9", "set-cookie": "session=s3cret"})

        @app.post("/order")
        async def order(tasks: BackgroundTasks, fail: str = "", stream: bool = False, keep: bool = False):
            attempt = current_attempt()
            attempt.require(raftkv.Key("closed").version == 0)
            attempt.write(raftkv.Put(f"orders/{await self.work()}"))
            tasks.add_task(self.mail)
            if keep:
                keep_writes()
            if fail:
                raise HTTPException(int(fail)) if fail.isdigit() else raftkv.LockTimeout("the handler's own")
            return StreamingResponse(chunks(1)) if stream else "ordered"

        async def chunks(count):
            for number in itertools.count() if count < 0 else range(count):
                await asyncio.sleep(1)
                yield b"%d," % number

        @app.post("/stream")
        async def stream(count: int, kind: str = "text/plain"):
            await self.work()
            return StreamingResponse(chunks(count), media_type=kind)

        return app

    async def orders(self):
        return [item.key_text for item in await self.client.range("orders/", prefix=True)]

    async def start(self, app, *arguments, **more):
        """Close `open`, start a request, and return the request once its handler is waiting."""
        self.open.clear()
        runs = self.runs
        call = Call(app, *arguments, **more)
        await eventually(lambda: self.runs > runs)
        return call


@pytest.fixture
def shop(virtual):
    # anyio calls this method, which the virtual event loop lacks.
    virtual.loop.get_task_factory = lambda: None
    shop = Shop(virtual)
    yield shop
    virtual.run(shop.client.close())


async def test_a_retry_at_another_worker_gets_the_same_response_without_its_cookies(virtual, shop):
    first = await Call(shop.app(), "/pay?size=2", key='"k"')
    again = await Call(shop.app(), "/pay?size=2", key="k")
    assert first.status == again.status == 201
    assert first.body == again.body == b"1 tea\n\xff\n\xff"
    assert first.headers["set-cookie"] == "session=s3cret"
    assert again.headers["idempotent-replayed"] == "true"
    del first.headers["set-cookie"], again.headers["idempotent-replayed"]
    assert first.headers == again.headers
    [record] = await shop.client.range("", prefix=True)
    assert record.key == b"idempotency/.once/answers/-/k"
    once_header, head, body = record.value.split(b"\n", 2)
    headers = [["location", "/café"], ["content-length", "9"]]
    assert json.loads(head) == {"status": 201, "headers": headers, "sender": {}}
    assert body == first.body
    # Records outlive an upgrade, so the fingerprint must not change.
    assert json.loads(once_header)["fingerprint"] == "637b688119c1e5b6a3b82251747d3769"


async def test_other_requests_pass_through(virtual, shop):
    """A request without a key, a PUT and a WebSocket reach the application each time, and nothing is stored."""
    app = shop.app()
    for _ in range(2):
        assert (await Call(app, key=None)).status == (await Call(app, method="PUT")).status == 201
    assert shop.runs == 4
    assert len(await shop.client.range("", prefix=True)) == 0

    seen = []

    async def inner(*arguments):
        seen.append(arguments)

    arguments = {"type": "websocket", "headers": [(b"idempotency-key", b"")]}, object(), object()
    await IdempotencyMiddleware(inner, shop.client, required=True)(*arguments)
    assert seen == [arguments]


async def test_a_missing_or_malformed_key_gets_400(virtual, shop):
    app = shop.app(required=lambda scope: scope["path"] == "/pay", docs_url="/docs/keys")
    missing = await Call(app, key=None)
    assert missing.problem == (400, "KEY_MISSING")
    assert json.loads(missing.body)["type"] == "/docs/keys"
    for key in ("", '""', '"open', "a b", "a,b", '"a", "b"', '"a\\b"', "é", "a\x00", "x" * 256):
        assert (await Call(app, key=key)).problem == (400, "KEY_MALFORMED"), key
    assert (await Call(app, headers=[("Idempotency-Key", "other")])).problem == (400, "KEY_MALFORMED")
    assert shop.runs == 0
    # These keys are valid, and /stream requires no key.
    for key in ("x" * 255, '"a, \\"b\\""', '"c";v=1', "../.once/k", "YQ=="):
        assert (await Call(app, key=key)).status == 201, key
    assert (await Call(app, "/stream?count=0", key=None)).status == 200
    assert shop.runs == 6


async def test_409_while_the_first_request_runs_even_past_the_ttl(virtual, shop):
    app = shop.app()
    first = await shop.start(app)
    await asyncio.sleep(60)
    second = await Call(app)
    assert second.problem == (409, "IN_PROGRESS")
    assert second.headers["retry-after"] == "1"
    shop.open.set()
    assert (await first).body == (await Call(app)).body == b"1 tea"


async def test_a_reused_key_gets_422(virtual, shop):
    app = shop.app()
    await Call(app)
    for other in ({"body": b"gin"}, {"path": "/order"}, {"path": "/pay?size=1"}, {"method": "PATCH"}):
        assert (await Call(app, **other)).problem == (422, "KEY_REUSED"), other
    # Headers that do not identify the request may differ.
    assert (await Call(app, headers=[("x-request-id", "2"), ("user-agent", "new")])).body == b"1 tea"


async def test_a_form_may_have_a_new_boundary(virtual, shop):
    def upload(boundary, text):
        body = f"--{boundary}\r\n\r\n{text}\r\n--{boundary}--\r\n".encode()
        return Call(shop.app(), body=body, headers=[("content-type", f"multipart/form-data; boundary={boundary}")])

    assert (await upload("a1", "tea")).body == (await upload("b2", "tea")).body
    assert (await upload("a1", "gin")).status == 422


async def test_other_credentials_neither_get_the_response_nor_run_the_request_again(virtual, shop):
    app = shop.app()
    for name in ("authorization", "cookie", "x-api-key", "x-shop-token", "x-forwarded-user"):
        first = await Call(app, key=name, headers=[(name, "ada")])
        for headers in ([(name, "bob")], []):
            assert (await Call(app, key=name, headers=headers)).problem == (422, "KEY_REUSED"), name
        assert (await Call(app, key=name, headers=[(name, "ada")])).body == first.body
    statuses = [(await Call(app, extensions={"tls": {"client_cert_chain": [who]}})).status for who in "aba"]
    # Each of the five headers, and the client certificate "a", has run the handler once.
    assert statuses == [201, 422, 201]
    assert shop.runs == 6


async def test_each_user_has_separate_keys_and_may_refresh_a_token(virtual, shop):
    async def user(scope):
        return scope["who"]

    app = shop.app(user=user)
    # Each pair is a user and a token. The first byte of a body is the number of the run that has made it.
    calls = [("ada", "1"), ("bob", "2"), (0, "3"), (None, "4"), ("ada", "5"), (0, "6"), (None, "4")]
    bodies = [(await Call(app, who=who, headers=[("authorization", token)])).body[:1] for who, token in calls]
    assert b"".join(bodies) == b"1234134"
    # An empty ID means no user, like None, so the token is compared with that of the anonymous request.
    assert (await Call(app, who="", headers=[("authorization", "7")])).status == 422
    with pytest.raises(raftkv.ConfigError, match=r"user: must return .* not object"):
        await Call(app, who=object())


@pytest.mark.parametrize(("status", "runs"), [(200, 1), (303, 1), (402, 1), (401, 2), (429, 2), (500, 2), (503, 2)])
async def test_which_responses_are_stored(virtual, shop, status, runs):
    """By default, a 5xx and a status that invites a retry are not stored, so the handler runs twice."""
    for _ in range(2):
        assert (await Call(shop.app(), f"/pay?status={status}")).status == status
    assert shop.runs == runs
    # With `store`, a response of any status is stored, so two more requests cause one more run.
    for _ in range(2):
        assert (await Call(shop.app(store=lambda _: True), f"/pay?status={status}", key="all")).status == status
    assert shop.runs == runs + 1


async def test_the_key_is_free_when_a_redirect_arrives(virtual, shop):
    """FastAPI redirects "/pay/" to "/pay". The key must be free by then, because the caller follows at once."""
    app = shop.app()
    send = Call._send
    revisions_at_send = []

    class Checked(Call):
        async def _send(self, message):
            revisions_at_send.append(shop.node.node.api.machine.revision)
            await send(self, message)

    assert (await Checked(app, "/pay/")).status == 307
    assert not await shop.client.range("", prefix=True, revision=revisions_at_send[0])
    assert (await Call(app, "/pay")).status == 201


async def test_writes_commit_with_the_response_or_not_at_all(virtual, shop):
    app = shop.app()
    assert (await Call(app, "/order?fail=503")).status == 503
    # The handler's own LockTimeout must not be mistaken for a request in progress, which would get 409.
    with pytest.raises(raftkv.LockTimeout, match="the handler's own"):
        await Call(app, "/order?fail=raise")
    assert not await shop.client.range("", prefix=True)
    for _ in range(2):
        assert (await Call(app, "/order")).status == 200
    record, order = await shop.client.range("", prefix=True)
    # Only the third run has written, in the same revision as its response.
    assert order.key == b"orders/3"
    assert order.mod_revision == record.mod_revision


@pytest.mark.parametrize("status", [400, 402, 500])
async def test_a_stored_rejection_drops_the_handlers_writes(virtual, shop, caplog, status):
    app = shop.app(store=lambda _: True)
    assert [(await Call(app, f"/order?fail={status}")).status for _ in range(2)] == [status] * 2
    assert shop.runs == 1
    assert await shop.orders() == []
    [message] = caplog.messages
    assert f"dropping 1 write(s) of request '-/k', because its status is {status}" in message
    assert "keep_writes()" in message


@pytest.mark.parametrize("query", ["fail=303", "fail=402&keep=1"])
async def test_writes_commit_below_400_or_if_the_handler_keeps_them(virtual, shop, caplog, query):
    app = shop.app()
    for _ in range(2):
        await Call(app, f"/order?{query}")
    assert await shop.orders() == ["orders/1"]
    assert caplog.messages == []
    # `keep_writes` has no effect on the next request.
    await Call(app, "/order?fail=402", key="next")
    assert await shop.orders() == ["orders/1"]


async def test_writes_cannot_be_kept_without_a_stored_response(virtual, shop, caplog):
    assert (await Call(shop.app(), "/order?fail=409&keep=1")).status == 409
    assert await shop.orders() == []
    assert "its status is 409 and the response is not stored" in caplog.text
    with pytest.raises(raftkv.ConfigError, match="works only in the handler"):
        keep_writes()


async def test_a_rejection_still_depends_on_its_conditions_and_its_lock(virtual, shop):
    async def inner(*arguments):
        attempt = current_attempt()
        attempt.require(raftkv.Key("closed").version == 0)
        attempt.hold(await shop.client.lock("till").acquire())
        attempt.write(raftkv.Put(f"orders/{await shop.work()}"))
        await Response(status_code=402)(*arguments)

    app = IdempotencyMiddleware(inner, shop.client)
    await shop.client.put("closed", "")
    assert (await Call(app)).problem == (409, "CONFLICT")
    await shop.client.delete("closed")
    call = await shop.start(app)
    assert await shop.client.delete("till/", prefix=True)
    shop.open.set()
    assert (await call).problem == (409, "CONFLICT")
    assert (await Call(app)).status == 402
    assert await shop.orders() == []


async def test_background_tasks_run_once_and_do_not_delay_the_response(virtual, shop):
    app = shop.app()
    first = Call(app, "/order")
    await eventually(lambda: first.sent)
    assert (await Call(app, "/order")).body == b'"ordered"'
    assert await shop.orders() == ["orders/1"]
    assert shop.mails == 0
    await first
    assert shop.mails == 1


@pytest.mark.parametrize("path", ["/order", "/order?stream=1"])
async def test_a_failed_condition_gets_409_and_runs_no_background_task(virtual, shop, path):
    app = shop.app()
    await shop.client.put("closed", "")
    assert (await Call(app, path)).problem == (409, "CONFLICT")
    assert await shop.orders() == []
    assert shop.mails == 0
    await shop.client.delete("closed")
    assert (await Call(app, path)).status == 200


@pytest.mark.parametrize("position", [0, 1], ids=["outside", "inside"])
async def test_beside_middleware_that_streams_every_response(virtual, shop, position):
    app = shop.app()
    app.user_middleware.insert(position, Middleware(BaseHTTPMiddleware, lambda request, call: call(request)))
    assert [(await Call(app, "/order")).body for _ in range(2)] == [b'"ordered"'] * 2
    assert await shop.orders() == ["orders/1"]
    assert shop.mails == 1


async def test_a_body_over_the_limit_runs_nothing(virtual, shop):
    app = shop.app(request_bytes_max=3)
    assert (await Call(app, body=b"teas")).problem == (413, "BODY_TOO_LARGE")
    assert (await Call(app)).body == b"1 tea"


@pytest.mark.parametrize(("size", "is_kept"), [(1 << 19, False), ((1 << 19) - 9, False), ((1 << 19) - 99, True)])
async def test_a_response_over_the_limit_is_sent_once_and_its_work_is_not_repeated(virtual, shop, size, is_kept):
    """The body has `2 * size + 5` bytes. It exceeds 1 MiB by itself, or only with its headers, or it fits."""
    app = shop.app(response_bytes_max=1 << 20)
    first, again = [await Call(app, f"/pay?size={size}") for _ in range(2)]
    assert first.body == b"1 tea" + b"\n\xff" * size
    assert shop.runs == 1
    if is_kept:
        assert again.body == first.body
    else:
        assert again.problem == (410, "RESPONSE_NOT_KEPT")


async def test_a_short_stream_is_stored_although_the_caller_has_gone(virtual, shop):
    app = shop.app()
    first = await shop.start(app, "/stream?count=3")
    first.disconnect()
    shop.open.set()
    await first.task
    assert (await Call(app, "/stream?count=3")).body == b"0,1,2,"
    assert shop.runs == 1


@pytest.mark.parametrize(("kind", "first_chunk"), [("text/event-stream", b""), ("text/plain", b"0,1,2,3,4,5,")])
async def test_an_endless_stream_flows_until_the_caller_goes(virtual, shop, kind, first_chunk):
    """An event stream is passed on at once. Another stream is buffered until it exceeds the limit of 10 bytes."""
    app = shop.app(response_bytes_max=10)
    path = f"/stream?count=-1&kind={kind}"
    first = Call(app, path)
    await eventually(lambda: len(first.sent) > 20)
    assert first.sent[1]["body"] == first_chunk
    assert b"".join(message["body"] for message in first.sent[1:]).startswith(b"0,1,2,3,4,5,6,7,")
    assert (await Call(app, path)).problem == (410, "RESPONSE_NOT_KEPT")
    first.disconnect()
    await first.task
    assert shop.runs == 1


async def test_the_application_is_offered_no_way_around_the_record(virtual, shop):
    """The extension `pathsend` would send a body that the middleware cannot store, so it is hidden."""

    async def inner(scope, receive, send):
        await Response(",".join(scope["extensions"]))(scope, receive, send)

    reply = await Call(IdempotencyMiddleware(inner, shop.client), extensions={"http.response.pathsend": {}, "tls": {}})
    assert reply.body == b"tls"


async def test_half_a_request_runs_nothing(virtual, shop):
    call = Call(shop.app(), body=[b"t"])
    call.disconnect()
    await call.task
    assert call.sent == []
    assert shop.runs == 0


async def test_a_cancelled_request_keeps_its_key_until_its_response_is_stored(virtual, shop):
    app = shop.app()
    first = await shop.start(app, "/order")
    first.task.cancel()
    await asyncio.wait([first.task])
    await asyncio.sleep(30)
    assert (await Call(app, "/order")).problem == (409, "IN_PROGRESS")
    shop.open.set()
    await asyncio.sleep(100)
    assert (await Call(app, "/order")).headers["idempotent-replayed"] == "true"
    assert await shop.orders() == ["orders/1"]
    assert shop.mails == 1
    assert first.sent == []


@pytest.mark.parametrize("has_anyio", [True, False])
@pytest.mark.parametrize("leave", [Call.disconnect, lambda call: call.task.cancel()], ids=["disconnect", "timeout"])
async def test_a_hung_handler_is_cancelled_some_time_after_its_caller_has_gone(
    virtual, shop, caplog, monkeypatch, leave, has_anyio
):
    cleanups = []

    async def inner(*arguments):
        try:
            await shop.work()
        finally:
            await asyncio.sleep(20)
            cleanups.append(shop.runs)
        await Response(status_code=201)(*arguments)

    if not has_anyio:
        monkeypatch.delitem(sys.modules, "anyio")
    app = IdempotencyMiddleware(inner, shop.client, cancel_after=30)
    first = await shop.start(app)
    # The 30 s do not begin while the caller is still waiting.
    await asyncio.sleep(40)
    leave(first)
    await asyncio.sleep(25)
    assert "cancelling" not in caplog.text
    await asyncio.sleep(10)
    assert "cancelling request '-/k'" in caplog.text
    # The handler is still cleaning up, so it keeps its key.
    assert (await Call(app)).problem == (409, "IN_PROGRESS")
    await asyncio.sleep(20)
    shop.open.set()
    assert (await Call(app)).status == 201
    assert cleanups == [1, 2]
    assert first.sent == []
    if leave is Call.disconnect:
        assert first.task.result() is None
    else:
        assert first.task.cancelled()


@pytest.mark.parametrize("cancel_after", [None, 30])
async def test_neither_a_handler_without_a_limit_nor_a_background_task_is_cancelled(virtual, shop, cancel_after):
    first = await shop.start(shop.app(cancel_after=cancel_after), "/order")
    first.disconnect()
    await asyncio.sleep(20)
    shop.open.set()
    await first.task
    assert await shop.orders() == ["orders/1"]
    assert shop.mails == 1


async def test_a_handler_keeps_its_key_while_it_waits_in_to_thread(virtual, shop, monkeypatch):
    async def inner(*_):
        await asyncio.to_thread(print)
        await asyncio.Event().wait()

    # Virtual time has no threads, so this future stands for the thread's result.
    thread = asyncio.get_running_loop().create_future()
    monkeypatch.setattr(asyncio.get_running_loop(), "run_in_executor", lambda *_: thread)
    first = Call(app := IdempotencyMiddleware(inner, shop.client, cancel_after=5))
    await asyncio.sleep(1)
    first.disconnect()
    await asyncio.sleep(22)
    assert (await Call(app)).problem == (409, "IN_PROGRESS")
    thread.set_result(None)
    await asyncio.sleep(2)
    # After its thread has ended, the handler gets time to respond before it is cancelled.
    assert not first.task.done()
    await asyncio.wait_for(first.task, 10)
    assert not await shop.client.range("", prefix=True)


@pytest.mark.parametrize(("status", "runs"), [(201, 1), (500, 2)])
async def test_a_task_that_survives_the_cancellation_keeps_the_key(virtual, shop, caplog, status, runs):
    """A shielded task outlives its cancelled handler. Its response is stored, unless the status is 500."""

    async def charge(*arguments):
        await shop.work()
        await Response(status_code=status)(*arguments)

    app = IdempotencyMiddleware(lambda *arguments: asyncio.shield(charge(*arguments)), shop.client, cancel_after=5)
    first = await shop.start(app)
    first.disconnect()
    await asyncio.sleep(20)
    assert "charge() running" in caplog.text
    assert (await Call(app)).problem == (409, "IN_PROGRESS")
    shop.open.set()
    await first.task
    assert (await Call(app)).status == status
    assert shop.runs == runs


@pytest.mark.parametrize(
    ("name", "broken"), [("module_of", lambda _: "raftkv.rpc.client"), ("future_of", lambda task: task._renamed)]
)
async def test_a_handler_that_cannot_be_inspected_is_not_cancelled(virtual, shop, monkeypatch, caplog, name, broken):
    """The middleware reads private parts of asyncio to see what a task waits for. `broken` makes that fail."""
    monkeypatch.setattr(waits, name, broken)
    first = await shop.start(app := shop.app(cancel_after=5))
    first.disconnect()
    await asyncio.sleep(20)
    shop.open.set()
    await first.task
    assert (await Call(app)).status == 201
    assert shop.runs == 1
    assert "cannot cancel request" in caplog.text


async def test_a_task_is_not_inspected_after_its_request(virtual, shop, monkeypatch):
    """The middleware follows each step of a cancelled request's tasks with `executor_jobs`, until the response."""

    async def inner(*arguments):
        tasks.append(asyncio.create_task(tick()))
        try:
            await shop.work()
        finally:
            await Response()(*arguments)

    async def tick():
        for _ in range(20):
            await asyncio.sleep(1)

    tasks = []
    inspected = []
    first = await shop.start(IdempotencyMiddleware(inner, shop.client, cancel_after=5))
    first.disconnect()
    await first.task
    monkeypatch.setattr(waits, "executor_jobs", lambda task: inspected.append(task) or ())
    await tasks[0]
    assert not inspected


async def test_a_client_that_a_cancelled_handler_has_connected_does_not_keep_the_key(virtual, shop):
    """The background tasks of a client that the handler first used do not count as surviving work of the request."""

    async def inner(*_):
        await client.get("price")
        async with client.lock("till"):
            await shop.work()

    client = virtual.client()
    first = await shop.start(IdempotencyMiddleware(inner, shop.client, cancel_after=5))
    first.disconnect()
    await asyncio.wait_for(first.task, 15)
    assert not await shop.client.range("", prefix=True)
    await client.close()


@pytest.mark.parametrize(
    ("status", "has_begun", "is_stored"), [(201, False, True), (499, False, False), (200, True, False)]
)
async def test_a_response_that_the_disconnect_has_caused_or_cut_is_not_stored(
    virtual, shop, status, has_begun, is_stored
):
    """The handler finishes its response only when it hears of the disconnect.

    A whole 201 is stored. A 499, which reports the disconnect, and a response that had begun before it are not.
    """

    async def inner(scope, receive, send):
        messages = [{"type": "http.response.start", "status": status}, {"type": "http.response.body"}]
        await receive()
        if has_begun:
            await send(messages.pop(0))
        await asyncio.wait([asyncio.create_task(receive())])
        for message in messages:
            await send(message)

    first = Call(IdempotencyMiddleware(inner, shop.client, cancel_after=5))
    first.disconnect()
    await first.task
    assert bool(await shop.client.range("", prefix=True)) == is_stored


async def test_a_handler_that_hangs_in_its_cleanup_is_cancelled_again(virtual, shop):
    async def inner(*_):
        try:
            await shop.work()
        finally:
            await shop.open.wait()

    first = await shop.start(IdempotencyMiddleware(inner, shop.client, cancel_after=5))
    first.disconnect()
    await asyncio.wait_for(first.task, 15)
    assert not await shop.client.range("", prefix=True)


@pytest.mark.parametrize("is_flowing", [False, True])
async def test_a_cancelled_request_ends_its_endless_stream(virtual, shop, is_flowing):
    call = await shop.start(shop.app(), "/stream?count=-1&kind=text/event-stream")
    if is_flowing:
        shop.open.set()
        await eventually(lambda: call.sent)
    call.task.cancel()
    await asyncio.sleep(1)
    shop.open.set()
    await asyncio.sleep(5)
    # `_call_app` is the task in which the middleware runs the application.
    assert not [task for task in asyncio.all_tasks() if "_call_app" in repr(task)]


async def test_a_finished_response_is_stored_if_nobody_has_claimed_the_expired_key(virtual, shop):
    app = shop.app()
    slow = await shop.start(app, "/order")
    await shop.client.revoke_lease((await shop.client.get("idempotency/.once/owners/-/k")).lease)
    shop.open.set()
    assert [(await slow).status, (await Call(app, "/order")).status] == [200, 200]
    assert await shop.orders() == ["orders/1"]


@pytest.mark.parametrize("user", [None, lambda scope: "ada"], ids=["anonymous", "user"])
@pytest.mark.parametrize(
    "name", ["host", "x-forwarded-host", "x-org-id", "x-scope-orgid", "openai-project", "x-auth-tenant", "x-workspace"]
)
async def test_another_host_or_organization_does_not_get_the_response(virtual, shop, name, user):
    app = shop.app(user=user, strict=False)
    await Call(app, headers=[(name, "one")])
    assert (await Call(app, headers=[(name, "two")])).problem == (422, "KEY_REUSED")
    assert (await Call(app)).problem == (422, "KEY_REUSED")
    assert (await Call(app, headers=[(name.title(), "one")])).status == 201
    assert shop.runs == 1


@pytest.mark.parametrize("name", ["x-consumer-id", "x-ms-client-principal-id", "x-client-id", "x-ssl-client-dn"])
async def test_another_caller_of_a_gateway_does_not_get_the_response(virtual, shop, name):
    app = shop.app(strict=False)
    await Call(app, headers=[(name, "one")])
    assert (await Call(app, headers=[(name, "two")])).problem == (422, "KEY_REUSED")


@pytest.mark.parametrize("user", [None, lambda scope: None], ids=["no function", "a guest"])
async def test_without_a_user_any_header_may_identify_the_caller(virtual, shop, caplog, user):
    app = shop.app(user=user)
    await Call(app, headers=[("x-member-id", "ada")])
    assert (await Call(app, headers=[("x-member-id", "bob")])).problem == (422, "KEY_REUSED")
    assert "['x-member-id'] differ; if they may, add them to `varying_headers`" in caplog.text
    assert (await Call(app, headers=[("x-member-id", "ada")])).body == b"1 tea"


async def test_an_identified_user_may_change_an_unknown_header(virtual, shop):
    app = shop.app(user=lambda scope: "ada")
    assert [(await Call(app, headers=[("x-zone", zone)])).body for zone in "12"] == [b"1 tea"] * 2


@pytest.mark.parametrize("strict", [None, True])
async def test_an_honest_retry_passes_the_strict_rule(virtual, shop, caplog, strict):
    app = shop.app(strict=strict, varying_headers=["X-Nonce"])
    names = ["traceparent", "x-request-id", "x-forwarded-for", "x-stainless-retry-count", "sentry-trace", "x-nonce"]
    names += ["x-vercel-id", "x-azure-ref", "x-varnish", "rndr-id", "total-route-time", "sw8", "amz-sdk-request"]
    for number in (1, 2):
        headers = [("host", f"127.0.0.{number}:800{number}"), *((name, str(number)) for name in names)]
        assert (await Call(app, headers=headers)).status == 201
    assert shop.runs == 1
    assert caplog.text == ""


@pytest.mark.parametrize("filler", [0, 100])
async def test_an_unknown_header_that_differs_is_refused_or_named(virtual, shop, caplog, filler):
    """With `strict`, the retry is refused. Otherwise the header is logged, or "*" if there are more than 64 headers."""
    first, second = ([*((f"a{n}", "") for n in range(filler)), ("x-zone", zone)] for zone in "12")
    await Call(shop.app(), headers=first)
    assert (await Call(shop.app(strict=True), headers=second)).problem == (422, "KEY_REUSED")
    caplog.clear()
    assert (await Call(shop.app(strict=False), headers=second)).status == 201
    assert ("'*'" if filler else "'x-zone'") in caplog.text


@pytest.mark.parametrize(
    ("name", "user"),
    [
        *((name, None) for name in ("x-merchant-signature", "x-consumer-timestamp", "x-fapi-customer-ip-address")),
        *((name, lambda scope: "ada") for name in ("x-tenant-token", "x-workspace-jwt", "x-merchant-nonce")),
    ],
)
async def test_a_signature_or_a_refreshed_token_is_not_another_caller(virtual, shop, name, user):
    app = shop.app(user=user, strict=False)
    assert [(await Call(app, headers=[(name, value)])).body for value in "12"] == [b"1 tea"] * 2


@pytest.mark.parametrize(("name", "form"), [("x-forwarded-host", "{}"), ("forwarded", "for=127.0.0.1;host={}")])
async def test_a_balancer_may_put_each_backend_in_the_host_header(virtual, shop, name, form):
    """Only the public host, which the balancer forwards, is compared. The third request has another one."""
    app = shop.app()
    hosts = [("web-1", "one"), ("web-2", "one"), ("web-1", "two")]
    calls = [[("host", backend), (name, form.format(public))] for backend, public in hosts]
    assert [(await Call(app, headers=headers)).status for headers in calls] == [201, 201, 422]
    assert shop.runs == 1


@pytest.mark.parametrize("name", ["host", "x-client-id", "x-zone"])
async def test_varying_headers_apply_to_the_host_and_to_earlier_records(virtual, shop, name):
    await Call(shop.app(strict=True), headers=[(name, "one")])
    app = shop.app(strict=True, varying_headers=[name])
    assert [(await Call(app, headers=[(name, value)])).body for value in ("one", "two")] == [b"1 tea"] * 2


@pytest.mark.parametrize("name", ["x-on-behalf-of", "x-customer-id", "x-impersonate-user", "x-target-email"])
async def test_one_user_who_acts_for_two_others_is_refused_or_named(virtual, shop, caplog, name):
    strict, lax = (shop.app(user=lambda scope: "ada", strict=strict) for strict in (True, False))
    await Call(strict, headers=[(name, "bob"), ("authorization", "1")])
    assert (await Call(strict, headers=[(name, "bob"), ("authorization", "2")])).status == 201
    assert (await Call(strict, headers=[(name, "eve")])).problem == (422, "KEY_REUSED")
    caplog.clear()
    assert (await Call(lax, headers=[(name, "eve")])).status == 201
    assert f"'{name}'" in caplog.text


async def test_a_handler_that_outlasts_its_callers_deadline_is_stored_with_its_background_tasks(virtual, shop):
    app = shop.app()

    async def limited(*arguments):
        with deadline(5, interrupt=True):
            await app(*arguments)

    first = await shop.start(limited, "/order")
    await asyncio.sleep(10)
    shop.open.set()
    assert (await first).problem == (503, "UNAVAILABLE")
    assert (await Call(app, "/order")).headers["idempotent-replayed"] == "true"
    assert await shop.orders() == ["orders/1"]
    assert shop.mails == 1


async def test_the_digests_of_headers_outlive_an_upgrade(virtual, shop):
    """Later releases compare retries with these stored digests, so the digests must never change."""
    await Call(shop.app(), headers=[("Host", "One:80"), ("x-zone", "1"), ("authorization", "ada")])
    line = (await shop.client.get("idempotency/.once/answers/-/k")).value.split(b"\n")[1]
    assert json.loads(line)["sender"] == {"host": "02a619855ce560b5", "x-zone": "f8b7a54a05912562"}


async def test_a_record_without_its_sender_replays(virtual, shop):
    """Release 0.4.0 stored no digests of the sender's headers. Such a record passes even the strict comparison."""
    app = shop.app(strict=True)
    key = "idempotency/.once/answers/-/k"
    first = await Call(app, headers=[("host", "one")])
    once_line, line, body = (await shop.client.get(key)).value.split(b"\n", 2)
    head = {name: value for name, value in json.loads(line).items() if name != "sender"}
    await shop.client.put(key, b"\n".join([once_line, json.dumps(head).encode(), body]))
    assert (await Call(app, headers=[("host", "one")])).body == first.body


async def test_a_worker_that_lost_the_key_sends_no_success(virtual, shop):
    app = shop.app()
    slow = await shop.start(app, "/order")
    await shop.client.revoke_lease((await shop.client.get("idempotency/.once/owners/-/k")).lease)
    successor = await shop.start(app, "/order")
    shop.open.set()
    assert (await slow).problem == (503, "UNAVAILABLE")
    assert (await successor).status == 200
    assert await shop.orders() == ["orders/2"]
    assert shop.mails == 1


async def test_an_outage_gets_503(virtual, shop):
    app = shop.app()
    running = await shop.start(app, "/order")
    await shop.node.crash()
    shop.open.set()
    async with asyncio.timeout(15):
        refused = await Call(app, key="new")
    assert refused.problem == (503, "UNAVAILABLE")
    assert refused.headers["retry-after"] == "1"
    assert shop.runs == 1
    assert (await running).problem == (503, "UNAVAILABLE")
    shop.node.start()
    await asyncio.sleep(60)
    assert (await Call(app, "/order")).status == 200
    assert await shop.orders() == ["orders/2"]


async def test_a_full_quota_gets_503(virtual, shop):
    await shop.client.quotas.set("idempotency/", max_keys=1)
    await shop.client.put("idempotency/other", "")
    assert (await Call(shop.app())).problem == (503, "UNAVAILABLE")
    assert shop.runs == 0


async def test_the_lifespan_passes_through_and_closes_only_the_default_client(virtual, shop, monkeypatch):
    monkeypatch.setenv("RAFTKV_ENDPOINTS", shop.node.config.listen_client)
    # A client has one lease for stored responses, which outlives it, and one for running requests. The default client
    # stores the response and is closed, which leaves 1 lease. The given client stays open, and adds 2.
    for client, leases_left in ((None, 1), (shop.client, 3)):
        app = shop.app(client=client)
        events = asyncio.Queue()
        answers = asyncio.Queue()
        lifespan = asyncio.create_task(app({"type": "lifespan"}, events.get, answers.put))
        events.put_nowait({"type": "lifespan.startup"})
        assert await answers.get() == {"type": "lifespan.startup.complete"}
        assert (await Call(app)).status == 201
        events.put_nowait({"type": "lifespan.shutdown"})
        assert await answers.get() == {"type": "lifespan.shutdown.complete"}
        assert len(await shop.client.leases()) == leases_left
        await lifespan


@pytest.mark.parametrize("ends", [True, False])
async def test_the_application_shuts_down_after_the_handlers_of_cancelled_requests(virtual, shop, ends):
    """The shutdown waits for up to 10 s. A handler that `ends` in that time has its response stored."""
    app = shop.app()
    events = asyncio.Queue()
    answers = asyncio.Queue()
    lifespan = asyncio.create_task(app({"type": "lifespan"}, events.get, answers.put))
    events.put_nowait({"type": "lifespan.startup"})
    await answers.get()
    (await shop.start(app)).task.cancel()
    events.put_nowait({"type": "lifespan.shutdown"})
    await asyncio.sleep(5)
    # The application must not shut down yet, because the handler may need its database.
    assert answers.empty()
    if ends:
        shop.open.set()
    await asyncio.wait_for(lifespan, 6)
    assert bool(await shop.client.get("idempotency/.once/answers/-/k")) == ends
    assert not [task for task in asyncio.all_tasks() if "_call_app" in repr(task)]


async def test_a_key_expires(virtual, shop):
    app = shop.app(keep=100)
    await Call(app)
    await asyncio.sleep(95)
    assert (await Call(app)).body == b"1 tea"
    # A response may stay up to 10% longer than `keep`.
    await asyncio.sleep(25)
    assert (await Call(app, body=b"gin")).body == b"2 gin"


@pytest.mark.parametrize(
    "option",
    [
        *({"name": "a/"}, {"keep": -1}, {"ttl": 0}, {"methods": "POST"}, {"user": "x-user"}, {"required": ["/pay"]}),
        *({"cancel_after": 0}, {"store": True}, {"request_bytes_max": "1M"}, {"response_bytes_max": 2 << 20}),
    ],
    ids=str,
)
def test_a_wrong_argument_is_named_at_once(option):
    with pytest.raises(raftkv.ConfigError) as caught:
        IdempotencyMiddleware(FastAPI(), **option)
    assert [caught.value.field] == list(option)
