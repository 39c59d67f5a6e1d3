"""The dashboard's HTTP API. Responses are JSON. A streaming response has one line of JSON for each update."""

from __future__ import annotations

import asyncio
import contextlib
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from functools import partial
from typing import Any

import msgspec
from starlette.exceptions import HTTPException
from starlette.requests import Request
from starlette.responses import HTMLResponse, JSONResponse, Response
from starlette.routing import Route
from starlette.types import Receive, Scope, Send

from raftkv._pb.samples_pb2 import SampleRequest
from raftkv.client import InvalidRequest, PermissionDenied, RaftkvError
from raftkv.dashboard import sampled_lists
from raftkv.dashboard.job_list import JobList
from raftkv.dashboard.key_routes import Fields, Handler, hex_field, key_reads, key_writes
from raftkv.dashboard.live import LiveCluster
from raftkv.dashboard.queue_list import QueueList
from raftkv.dashboard.story_file import story_file
from raftkv.local.errors import LocalClusterError

RunSimulation = Callable[[str, int, Sequence[tuple[float, str, str]], float], dict[str, Any]]
"""Runs the simulator, and returns a recording for the browser to replay.

The arguments are (lesson name, seed, user actions, minimum duration in ms). A lesson is a scripted scenario. Each user
action is a (time in ms, action, target) tuple, such as (500, "kill", "n1").
"""


def live_routes(live: LiveCluster, *, allows_writes: bool, user: str = "") -> list[Route]:
    """Return the HTTP routes for a real cluster.

    `live` is the dashboard's connection to the cluster, and logs in as `user`. Without `allows_writes`, requests that
    change data are accepted only if the cluster is a local cluster on this machine.
    """
    jobs = JobList(live, user)
    queues = QueueList(live, user)
    writes = key_writes(live.client) | jobs.writes() | queues.writes()

    def read_route(path: str, read: Handler) -> Route:
        async def handle(request: Request) -> Response:
            return JSONResponse(await read(request.query_params))

        return _route("GET", path, handle)

    def stream_route(path: str, follow: Callable[[Fields], AsyncGenerator[dict[str, Any]]]) -> Route:
        async def handle(request: Request) -> Response:
            return _Stream(follow(request.query_params))

        return _route("GET", path, handle)

    def write_route(path: str, write: Handler) -> Route:
        """Return a route that changes the cluster's data."""

        async def handle(request: Request) -> Response:
            if not (allows_writes or await live.is_local()):
                raise HTTPException(403, "This page is read-only. Start `raftkv dashboard` with --allow-writes.")
            if not isinstance(body := await request.json(), dict):
                raise ValueError("the request's body must be a JSON object")
            return JSONResponse(await write(body))

        return _route("POST", path, handle)

    async def revoke(body: Fields) -> dict[str, Any]:
        try:
            lease_id = int(body["lease"], 16)
        except TypeError, ValueError:
            raise ValueError("lease: must be a lease ID in hex") from None
        await live.client.revoke_lease(lease_id, force=body.get("force") is True)
        return {}

    async def follow_cluster(_: Request) -> Response:
        return _Stream(live.updates())

    async def follow_list(subject: SampleRequest.Subject.ValueType, request: Request) -> Response:
        """Stream the updates of one page of the list of locks or leases, depending on `subject`."""
        # `cursor` selects the page of the list. It is empty for the first page.
        sample_request = sampled_lists.request_for(subject, "", request.query_params.get("cursor", ""))
        return _Stream(sampled_lists.follow_list(live, sample_request))

    async def follow_keys(request: Request) -> Response:
        """Stream one page of the keys under a prefix, and their recent changes.

        The query gives the prefix either as text in "prefix", or in hex in "hex".
        """
        query = request.query_params
        sample_request = sampled_lists.request_for(SampleRequest.KEYS, query.get("prefix", ""), query.get("cursor", ""))
        sample_request.prefix = sample_request.prefix or hex_field(query, "hex", default="")
        pages = sampled_lists.follow_list(live, sample_request)
        return _Stream(pages if query.get("values") == "1" else _without_values(pages))

    async def story(request: Request) -> Response:
        """Return the recording of the failover in the requested Raft term, as a self-contained HTML file."""
        stored_story = live.view.stories.get(request.path_params["term"])
        if stored_story is None:
            raise HTTPException(404, "No failover recording is available for this term.")
        return HTMLResponse(await asyncio.to_thread(story_file, stored_story))

    async def run_fault_action(request: Request) -> Response:
        body = await request.json()
        await live.faults.act(str(body["action"]), str(body["target"]))
        return JSONResponse({})

    async def set_load(request: Request) -> Response:
        # The rate is the number of writes per second of the dashboard's test load.
        live.load.set_rate((await request.json())["rate"])
        return JSONResponse({})

    return [
        _route("GET", "cluster", follow_cluster),
        _route("GET", "keys", follow_keys),
        _route("GET", "locks", partial(follow_list, SampleRequest.LOCKS)),
        _route("GET", "leases", partial(follow_list, SampleRequest.LEASES)),
        stream_route("jobs", jobs.follow),
        stream_route("queues", queues.follow_queues),
        stream_route("queue", queues.follow_items),
        stream_route("queue-item", queues.follow_item),
        read_route("queue-value", queues.read_value),
        *(read_route(path, read) for path, read in key_reads(live, user).items()),
        _route("GET", "stories/{term:int}", story),
        _route("POST", "faults", run_fault_action),
        _route("POST", "load", set_load),
        write_route("revoke", revoke),
        *(write_route(path, write) for path, write in writes.items()),
    ]


async def _without_values(pages: AsyncGenerator[dict[str, Any]]) -> AsyncGenerator[dict[str, Any]]:
    async with contextlib.aclosing(pages):
        async for page in pages:
            yield page | {name: [row | {"value": None} for row in page[name]] for name in ("keys", "changes")}


def simulator_routes(run_simulation: RunSimulation) -> list[Route]:
    """Return the routes for the simulator. They are stateless, because each request describes a whole run."""

    async def run(request: Request) -> Response:
        query = request.query_params
        if not query["seed"].isdecimal():
            raise ValueError(f"seed: {query['seed']!r} is not a non-negative integer")
        try:
            actions = msgspec.json.decode(query["actions"], type=list[tuple[float, str, str]])
        except msgspec.DecodeError as error:
            raise ValueError(f"actions: {error}") from error
        recording = await asyncio.to_thread(
            run_simulation, query["lesson"], int(query["seed"]), actions, float(query["length"])
        )
        return JSONResponse(recording)

    return [_route("GET", "run", run)]


def _route(method: str, path: str, handle: Callable[[Request], Awaitable[Response]]) -> Route:
    async def endpoint(request: Request) -> Response:
        try:
            return await handle(request)
        except InvalidRequest as error:
            raise HTTPException(403 if isinstance(error, PermissionDenied) else 400, error.message) from error
        except RaftkvError as error:
            raise HTTPException(502, error.message) from error
        except KeyError as error:
            raise HTTPException(400, f"{error.args[0]}: is missing") from error
        except (LocalClusterError, ValueError, TypeError) as error:
            raise HTTPException(400, str(error)) from error

    return Route(f"/api/{path}", endpoint, methods=[method])


class _Stream(Response):
    """Sends updates until the browser disconnects. An error from the cluster is sent as a final update.

    Starlette's `StreamingResponse` does not work here. After a disconnect, that class cancels every await, including
    those in cleanup code. The `updates` generator could then not close its watch on the cluster.
    """

    def __init__(self, updates: AsyncGenerator[dict[str, Any]]) -> None:
        super().__init__()
        self._updates = updates

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        async with asyncio.TaskGroup() as tasks:
            sending = tasks.create_task(self._send_all(send))
            # "http.disconnect" is also received when the response is complete.
            while (await receive())["type"] != "http.disconnect":
                pass
            sending.cancel()

    async def _send_all(self, send: Send) -> None:
        async def send_line(update: dict[str, Any], *, more: bool) -> None:
            await send({"type": "http.response.body", "body": msgspec.json.encode(update) + b"\n", "more_body": more})

        await send({"type": "http.response.start", "status": 200, "headers": [(b"content-type", b"application/jsonl")]})
        try:
            async with contextlib.aclosing(self._updates):
                async for update in self._updates:
                    await send_line(update, more=True)
        except RaftkvError as error:
            await send_line({"error": error.message}, more=False)
