"""Only a handshake shows that a client's certificate needs renewing.

`PeerCertificates.add` records a connection's handshake, and `add_expired` a host that was refused for an expired
certificate. `near_end` lists the certificates that were in the last quarter of their life at a handshake, here the last
6 hours, and `refused_hosts` lists the refused hosts. Both kinds of *evidence* last for an hour. `expired_while_open`
lists the expired certificates of open connections, which are only worth a note.
"""

import asyncio
import time

import pytest

from raftkv.rpc.peer_certificates import RECENT_CLIENTS_MAX, PeerCertificates

HOUR_S = 3600


@pytest.fixture
async def wait(monkeypatch):
    """A function that advances the event loop's clock and the wall clock by some hours."""
    loop = asyncio.get_running_loop()

    def wait(hours):
        for owner in (loop, time):
            monkeypatch.setattr(owner, "time", lambda clock=owner.time: clock() + hours * HOUR_S)

    return wait


def certificate(hours_left, name="shop", **fields):
    """Return the fields of a certificate with a life of 24 hours, of which `hours_left` remain."""
    start, end = (
        time.strftime("%b %d %H:%M:%S %Y GMT", time.gmtime(time.time() + hours * HOUR_S))
        for hours in (hours_left - 24, hours_left)
    )
    return {"notBefore": start, "notAfter": end, "serialNumber": "01", "subject": ((("commonName", name),),), **fields}


async def test_a_certificate_that_was_fresh_in_its_handshake_is_at_most_a_note(wait):
    """Two certificates age after their handshakes, which is no evidence. The one in use is noted once it expires."""
    clients = PeerCertificates()
    clients.add("stays", certificate(6.1))
    clients.add("leaves", certificate(6.1, "job"))
    clients.remove("leaves")
    for hours, noted in ((0.5, []), (6, ["shop"])):
        wait(hours)
        assert clients.near_end() == []
        assert clients.refused_hosts() == []
        assert [each.name for each in clients.expired_while_open(time.time())] == noted


async def test_evidence_lasts_for_an_hour_after_the_last_handshake(wait):
    """A second handshake after 0.9 hours renews the evidence, which is gone 1.1 hours after that handshake."""
    clients = PeerCertificates()
    for connection in range(2):
        clients.add(connection, certificate(5))
        clients.add_expired("127.0.0.1")
        wait(0.9)
        assert len(clients.near_end()) == 1
        assert clients.refused_hosts() == ["127.0.0.1"]
    wait(0.2)
    assert clients.near_end() == []
    assert clients.refused_hosts() == []


@pytest.mark.parametrize("has_common_name", [True, False])
async def test_only_a_fresh_certificate_of_the_same_name_clears_the_evidence(has_common_name):
    """Other clients leave the evidence alone. Without a common name, the DNS name identifies a client."""
    clients = PeerCertificates()

    def connect(name, hours_left):
        clients.add(object(), certificate(hours_left, name * has_common_name, subjectAltName=(("DNS", name),)))

    connect("shop", 5)
    for other in range(2 * RECENT_CLIENTS_MAX):
        connect(str(other), 24)
    assert clients.near_end()
    connect("shop", 24)
    assert not clients.near_end()


async def test_a_resumed_session_is_no_evidence():
    """A resumed TLS session shows its old certificate even after a renewal, so an expired one is only noted."""
    clients = PeerCertificates()
    clients.add("resumed", certificate(-1), is_resumed=True)
    assert not clients.near_end()
    assert clients.expired_while_open(time.time())


async def test_the_evidence_is_bounded():
    clients = PeerCertificates()
    for number in range(2 * RECENT_CLIENTS_MAX):
        clients.add_expired(str(number))
    assert len(clients.refused_hosts()) == RECENT_CLIENTS_MAX
