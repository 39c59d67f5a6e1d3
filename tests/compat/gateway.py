"""Plain HTTP requests to a real node or etcd, with the standard library."""

import base64
import contextlib
import http.client
import json


def b64(text):
    return base64.b64encode(text.encode()).decode()


@contextlib.contextmanager
def opened(address, path, body=None, *, method=None, headers=None):
    """Send a request, and yield the response with its body still unread. A request with a body is a POST."""
    if isinstance(body, dict):
        body = json.dumps(body)
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(method or ("GET" if body is None else "POST"), path, body, headers or {})
        with connection.getresponse() as response:
            yield response


def ask(address, path, body=None, **options):
    """Return the status and the body of a response. A JSON object is parsed, and any other body is text."""
    with opened(address, path, body, **options) as response:
        text = response.read().decode()
        return response.status, json.loads(text) if text.startswith("{") else text


def post(address, route, **fields):
    """Call a route of the JSON gateway, which must succeed, and return the parsed answer."""
    status, answer = ask(address, f"/v3/{route}", fields)
    assert status == 200, answer
    return answer


def result(stream):
    """Read the next message of a streaming response."""
    return json.loads(stream.readline())["result"]
