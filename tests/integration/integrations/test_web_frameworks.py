"""The `cancel_after` of `IdempotencyMiddleware`, with real frameworks, threads and nodes.

The tests play the ASGI server. After a caller has disconnected, the middleware tries to cancel the handler every
`cancel_after` seconds. While a thread of the request still runs, it logs "keeps its key", and retries get 409.
"""

from __future__ import annotations

import asyncio
import contextlib
import contextvars
import threading
import uuid

import pytest

from raftkv import AsyncClient
from raftkv.integrations.asgi import IdempotencyMiddleware
from tests.support.waiting import TIMEOUT_S, eventually

pytestmark = pytest.mark.integration


class Payment:
    """A blocking and an async handler, which record "begin" and "end". Their first run cannot end before `may_end`.

    The async handler hangs until it is cancelled, and then waits in its cleanup, which runs in a thread.
    """

    def __init__(self):
        self.events, self.may_end = [], threading.Event()

    def blocking(self):
        self.events.append("begin")
        self.end()

    def end(self):
        self.may_end.wait(TIMEOUT_S)
        self.events.append("end")

    async def hanging(self):
        self.events.append("begin")
        try:
            if not self.may_end.is_set():
                await asyncio.Event().wait()
        finally:
            await asyncio.shield(in_executor(self.end))


def with_routes(payment, post, **sync_options):
    @post("/sync", **sync_options)
    def blocking() -> str:
        payment.blocking()
        return "paid"

    @post("/async")
    async def hanging() -> str:
        await payment.hanging()
        return "paid"

    return [blocking, hanging]


def django(payment):
    from django.conf import settings
    from django.core.asgi import get_asgi_application
    from django.http import HttpResponse
    from django.urls import path

    def blocking(request):
        payment.blocking()
        return HttpResponse("paid")

    async def hanging(request):
        await payment.hanging()
        return HttpResponse("paid")

    if not settings.configured:
        settings.configure(LOGGING_CONFIG=None, ALLOWED_HOSTS=["localhost"])
    settings.MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
    settings.ROOT_URLCONF = (path("sync", blocking), path("async", hanging))
    return get_asgi_application()


def quart(payment):
    from quart import Quart

    with_routes(payment, (app := Quart("shop")).post)
    return app


def litestar(payment):
    from litestar import Litestar, post

    return Litestar(with_routes(payment, post, sync_to_thread=True), logging_config=None, openapi_config=None)


def fastapi(payment):
    from fastapi import FastAPI

    with_routes(payment, (app := FastAPI()).post)
    return app


def fastapi_with_middleware(payment):
    (app := fastapi(payment)).middleware("http")(lambda request, call_next: call_next(request))
    return app


FRAMEWORKS = [django, quart, litestar, fastapi, fastapi_with_middleware]


async def post(app, path, has_gone=None):
    """Return the status and the body. The caller disconnects once `has_gone()` is true.

    As ASGI requires, `receive` also reports a disconnect once the response is complete. Quart waits for that.
    """
    sent, unread = [], [{"type": "http.request", "body": b""}]
    is_complete = asyncio.Event()

    async def receive():
        if unread:
            return unread.pop()
        await (eventually(has_gone) if has_gone else is_complete.wait())
        return {"type": "http.disconnect"}

    async def send(message):
        sent.append(message)
        if message["type"] == "http.response.body" and not message.get("more_body"):
            is_complete.set()

    scope = {"type": "http", "asgi": {"spec_version": "2.3"}, "http_version": "1.1", "scheme": "http", "method": "POST"}
    scope |= {"path": path, "raw_path": path.encode(), "query_string": b"", "extensions": {}}
    await app({**scope, "headers": [(b"host", b"localhost"), (b"idempotency-key", b"k")]}, receive, send)
    return sent and (sent[0]["status"], b"".join(message.get("body", b"") for message in sent).strip(b'"'))


@pytest.fixture
def abandon(raftkv_cluster, caplog):
    """Return a context manager that abandons a request, and yields the middleware after that request has ended.

    It asserts that the request keeps its key through four attempts to cancel it, and then lets the handler end.
    """

    @contextlib.asynccontextmanager
    async def abandon(inner, payment, path="/"):
        async with AsyncClient(raftkv_cluster.endpoints, timeout=TIMEOUT_S) as client:
            app = IdempotencyMiddleware(inner, client, name=str(uuid.uuid4()), cancel_after=0.01, ttl=TIMEOUT_S)
            first = asyncio.create_task(post(app, path, lambda: payment.events))
            try:
                await eventually(lambda: first.done() or caplog.text.count("keeps its key") >= 4)
                assert not first.done()
                assert (await post(app, path))[0] == 409
                assert payment.events == ["begin"]
                # A busy machine must not use up the time that the handler has for its response.
                app._cancel_after_s = TIMEOUT_S
                caplog.clear()
                await eventually(lambda: "keeps its key" in caplog.text)
            finally:
                payment.may_end.set()
                await first
            yield app

    return abandon


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_a_def_handler_keeps_its_key_and_its_response_is_stored(abandon, framework):
    async with abandon(framework(payment := Payment()), payment, "/sync") as app:
        # The retry gets the stored response, so the handler has run only once.
        assert (await post(app, "/sync"))[1] == b"paid"
        assert payment.events == ["begin", "end"]


@pytest.mark.parametrize("framework", FRAMEWORKS)
async def test_an_async_handler_is_cancelled_and_keeps_its_key_during_its_cleanup(abandon, framework):
    async with abandon(framework(payment := Payment()), payment, "/async") as app:
        # The cancelled handler has stored nothing, so the retry runs it again.
        assert (await post(app, "/async"))[1] == b"paid"
        assert payment.events == ["begin", "end"] * 2


def in_executor(function):
    return asyncio.get_running_loop().run_in_executor(None, function)


async def in_generator(function):
    from anyio.to_thread import run_sync

    async def generate():
        yield await run_sync(function, abandon_on_cancel=True)

    return [each async for each in generate()]


async def as_completed(function):
    for each in asyncio.as_completed([in_executor(function)]):
        await each


async def in_dict(function):
    jobs, done = {"pay": in_executor(function)}, asyncio.Event()
    jobs["pay"].add_done_callback(lambda _: done.set())
    await done.wait()


# These are ways in which a handler can wait for a thread. The middleware must recognize each.
WAITS = {
    "as_completed": as_completed,
    "dict": in_dict,
    "own_context": lambda function: asyncio.create_task(asyncio.to_thread(function), context=contextvars.Context()),
    "executor": in_executor,
    "generator": in_generator,
    "shield": lambda function: asyncio.shield(in_executor(function)),
    "gather": lambda function: asyncio.gather(in_executor(function)),
    "wait": lambda function: asyncio.wait([in_executor(function)]),
    "wait_for": lambda function: asyncio.wait_for(in_executor(function), TIMEOUT_S),
    "task": lambda function: asyncio.create_task(asyncio.to_thread(function)),
}


@pytest.mark.parametrize("wait", WAITS)
async def test_a_wait_for_a_thread_is_not_cancelled(abandon, wait):
    async def inner(scope, receive, send):
        await WAITS[wait](payment.blocking)
        await send({"type": "http.response.start", "status": 201})
        await send({"type": "http.response.body", "body": b"paid"})

    async with abandon(inner, payment := Payment()) as app:
        assert await post(app, "/") == (201, b"paid")
        assert payment.events == ["begin", "end"]


async def test_a_thread_that_starts_just_before_the_framework_cancels_keeps_the_key(abandon):
    """As in Django, the disconnect makes the application cancel its view. The view has just started a thread.

    `abandon` asserts that the key is kept until that thread has ended.
    """

    async def view(receive):
        payment.events.append("begin")
        await receive()
        await asyncio.shield(in_executor(payment.end))

    async def inner(scope, receive, send):
        await receive()
        tasks = [asyncio.create_task(view(receive)), asyncio.create_task(receive())]
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
        tasks[0].cancel()

    async with abandon(inner, payment := Payment()):
        pass
