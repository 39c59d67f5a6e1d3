"""The HTTP API that the page uses. Answers are JSON; a stream has one line of JSON for each update."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from typing import Any

import orjson
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from raftkv.client import RaftkvError
from raftkv.dashboard import keys, leases, load
from raftkv.dashboard.live import LiveCluster
from raftkv.dashboard.story_file import story_file
from raftkv.local.errors import LocalClusterError

Play = Callable[[str, int, Sequence[tuple[float, str, str]], float], dict[str, Any]]
"""Makes a recording from a lesson, a seed, actions and a length; see `raftkv.sim.playground.play`."""


def live_routes(live: LiveCluster) -> list[Route]:
    """The API for a real cluster."""

    async def follow_cluster(_: Request) -> Response:
        return _Stream(live.updates())

    async def follow_keys(request: Request) -> Response:
        return _Stream(keys.follow_keys(live.client, request.query_params.get("prefix", "").encode()))

    async def follow_leases(_: Request) -> Response:
        return _Stream(leases.follow_leases(live.client, lambda: live.view.commit))

    async def history(request: Request) -> Response:
        return JSONResponse(await keys.history(live.client, bytes.fromhex(request.query_params["key"])))

    async def story(request: Request) -> Response:
        found = live.view.stories.get(request.path_params["term"])
        if found is None:
            raise HTTPException(404, "No story of this term is kept.")
        return HTMLResponse(await asyncio.to_thread(story_file, found))

    async def fault(request: Request) -> Response:
        body = await request.json()
        await live.faults.act(str(body["action"]), str(body["target"]))
        return JSONResponse({})

    async def set_load(request: Request) -> Response:
        rate = (await request.json())["rate"]
        if rate not in load.RATES:
            raise ValueError(f"rate: {rate!r} is not one of {load.RATES}")
        live.load_rate = rate
        return JSONResponse({})

    return [
        _route("GET", "cluster", follow_cluster),
        _route("GET", "keys", follow_keys),
        _route("GET", "leases", follow_leases),
        _route("GET", "history", history),
        _route("GET", "stories/{term:int}", story),
        _route("POST", "faults", fault),
        _route("POST", "load", set_load),
    ]


def simulator_routes(play: Play) -> list[Route]:
    """The API for the simulator. It keeps no state: each request names a whole run."""

    async def run(request: Request) -> Response:
        query = request.query_params
        if not query["seed"].isdecimal():
            raise ValueError(f"seed: {query['seed']!r} is not a whole number from 0 on")
        actions = [(float(at), str(action), str(target)) for at, action, target in orjson.loads(query["actions"])]
        recording = await asyncio.to_thread(play, query["lesson"], int(query["seed"]), actions, float(query["length"]))
        return JSONResponse(recording)

    return [_route("GET", "run", run)]


def _route(method: str, path: str, handle: Callable[[Request], Awaitable[Response]]) -> Route:
    async def answer(request: Request) -> Response:
        try:
            return await handle(request)
        except RaftkvError as error:
            raise HTTPException(502, error.message) from error
        except KeyError as error:
            raise HTTPException(400, f"{error.args[0]}: is missing") from error
        except (LocalClusterError, ValueError, TypeError) as error:
            raise HTTPException(400, str(error)) from error

    return Route(f"/api/{path}", answer, methods=[method])


class _Stream(Response):
    """Sends updates until the page leaves. An error of the cluster is the last update.

    Starlette's `StreamingResponse` cancels its generator again at every await, so a watch in it could not be closed.
    """

    def __init__(self, updates: AsyncGenerator[dict[str, Any], None]) -> None:
        super().__init__()
        self._updates = updates

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(self._send_all(send))
            while (await receive())["type"] != "http.disconnect":  # which also comes when the response is complete
                pass
            sending.cancel()

    async def _send_all(self, send: Send) -> None:
        async def send_line(update: dict[str, Any], *, more: bool) -> None:
            await send({"type": "http.response.body", "body": orjson.dumps(update) + b"\n", "more_body": more})

        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/jsonl")]})
        try:
            async with contextlib.aclosing(self._updates):
                async for update in self._updates:
                    await send_line(update, more=True)
        except RaftkvError as error:
            await send_line({"error": error.message}, more=False)
