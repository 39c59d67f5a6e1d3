"""A client of the dashboard's HTTP API. It sends real requests, with the token from the page's address."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
import time
from collections.abc import Callable, Iterator
from typing import Any
from urllib.parse import urlencode, urlsplit


class Api:
    """Calls the API of the page at `url`. Fields that are bytes are sent as the page sends them."""

    def __init__(self, url: str) -> None:
        self._page = urlsplit(url)

    def call(self, method: str, path: str, headers: dict[str, str] | None = None, **fields: Any) -> dict[str, Any]:
        """Return the response's first line, and its status."""
        for name, data in fields.items():
            if isinstance(data, bytes):
                fields[name] = base64.b64encode(data).decode() if name == "value" else data.hex()
        query = urlencode(fields) if method == "GET" else ""
        body = None if method == "GET" else json.dumps(fields)
        headers = {"authorization": self._page.fragment.replace("token=", "Bearer ")} | (headers or {})
        with contextlib.closing(http.client.HTTPConnection(self._page.netloc, timeout=60)) as connection:
            connection.request(method, f"/api/{path}?{query}", body, headers)
            response = connection.getresponse()
            return {"status": response.status, **json.loads(response.readline())}

    def get(self, path: str, **fields: Any) -> dict[str, Any]:
        return self.call("GET", path, **fields)

    def post(self, path: str, **fields: Any) -> dict[str, Any]:
        return self.call("POST", path, **fields)

    def pages(self, **fields: Any) -> list[dict[str, Any]]:
        """Return all pages of a folder or of a search."""
        pages = [self.get("folder", **fields)]
        while pages[-1]["next"]:
            pages.append(self.get("folder", start=pages[-1]["next"], **fields))
        return pages


@contextlib.contextmanager
def request(url: str, path: str, body: object = None, **headers: str) -> Iterator[http.client.HTTPResponse]:
    """Yield the response to a GET, or to a POST if there is a body. A view responds with an endless stream of JSON."""
    page = urlsplit(url)
    headers.setdefault("authorization", page.fragment.replace("token=", "Bearer "))
    with contextlib.closing(http.client.HTTPConnection(page.netloc, timeout=60)) as connection:
        connection.request("POST" if body else "GET", f"/api/{path}", json.dumps(body) if body else None, headers)
        yield connection.getresponse()


def answer(url: str, path: str, body: object = None, **headers: str) -> str:
    """Return the status and the error text of a response, such as "400 action: is missing"."""
    with request(url, path, body, **headers) as response:
        return f"{response.status} {json.load(response).get('error', '')}"


def read_until(stream: http.client.HTTPResponse, condition: Callable[[dict[str, Any]], object]) -> dict[str, Any]:
    """Merge the stream's updates into one state until `condition` holds for it, and return it. Fail after 60 s."""
    state: dict[str, Any] = {}
    deadline = time.monotonic() + 60
    while not (state and condition(state)):
        assert time.monotonic() < deadline, state
        state |= json.loads(stream.readline())
    return state


def is_whole(frame: dict[str, Any]) -> bool:
    """Return whether the dashboard shows a leader, and all nodes as up."""
    return bool(frame["leader"]) and all(node["process"] == "up" for node in frame["nodes"])
