"""A client of the dashboard's API."""

from __future__ import annotations

import base64
import contextlib
import http.client
import json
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
        query, body = (urlencode(fields), None) if method == "GET" else ("", json.dumps(fields))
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
        pages = [self.get("folder", **fields)]
        while pages[-1]["next"]:
            pages.append(self.get("folder", start=pages[-1]["next"], **fields))
        return pages
