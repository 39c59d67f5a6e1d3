"""Plain HTTP to a node, by the standard library."""

import base64
import contextlib
import http.client
import json


def b64(text):
    return base64.b64encode(text.encode()).decode()


@contextlib.contextmanager
def opened(address, path, body=None, *, method=None, headers=None):
    """The response, with its body still to be read."""
    if isinstance(body, dict):
        body = json.dumps(body)
    with contextlib.closing(http.client.HTTPConnection(address, timeout=60)) as connection:
        connection.request(method or ("GET" if body is None else "POST"), path, body, headers or {})
        with connection.getresponse() as response:
            yield response


def ask(address, path, body=None, **options):
    """The status and the body: parsed if it is JSON, else as text."""
    with opened(address, path, body, **options) as response:
        text = response.read().decode()
        return response.status, json.loads(text) if text.startswith("{") else text


def post(address, route, **fields):
    """The answer of a route of the gateway, which must succeed."""
    status, answer = ask(address, f"/v3/{route}", fields)
    assert status == 200, answer
    return answer


def result(stream):
    return json.loads(stream.readline())["result"]
