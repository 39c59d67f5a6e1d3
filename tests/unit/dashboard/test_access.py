"""Which requests the dashboard serves. The argument of `PageAccess` is the address on which it listens."""

from __future__ import annotations

import pytest

from raftkv.dashboard.access import PageAccess


def refusal(access: PageAccess, request: str = "POST /api/faults", client: str = "127.0.0.1", **headers: str) -> str:
    """Return why a request is refused, or "" if it is served. By default, it has the right host and token."""
    method, path = request.split()
    usual = {"host": "127.0.0.1:8000", "authorization": f"Bearer {access.token}"}
    return access.refusal(method, path, usual | headers, client)


@pytest.mark.parametrize("host", ["127.0.0.1:8000", "localhost:9000", "[::1]:8000", "[::1]", "localhost"])
def test_the_own_page_is_served(host: str) -> None:
    assert not refusal(PageAccess("127.0.0.1"), host=host, origin=f"http://{host}")


@pytest.mark.parametrize(
    "headers",
    [
        {"authorization": ""},
        {"authorization": "Bearer é"},
        {"origin": "http://127.0.0.1:8001"},
        {"origin": "null"},
        {"host": "other.example:8000", "origin": "http://other.example:8000"},
        {"host": "127.0.0.1.example"},
    ],
)
@pytest.mark.parametrize("line", ["POST /api/faults", "GET /api/keys"])
def test_others_are_refused(line: str, headers: dict[str, str]) -> None:
    assert refusal(PageAccess("127.0.0.1"), line, **headers)


def test_another_machine_may_look_but_change_nothing() -> None:
    access = PageAccess("0.0.0.0")
    assert not refusal(access, "GET /api/cluster", "192.0.2.7", host="192.0.2.1:8000")
    assert "Only a page on the machine" in refusal(access, "POST /api/faults", "192.0.2.7")


def test_the_ticket_only_fetches_the_token_and_only_once() -> None:
    """The URL that opens the browser has a ticket instead of the token, because other users can see a command line."""
    access = PageAccess("127.0.0.1")
    ticket = f"Bearer {access.ticket}"
    assert refusal(access, authorization=ticket)
    assert not refusal(access, "GET /api/hello", authorization=ticket)
    assert refusal(access, "GET /api/hello", authorization=ticket)
