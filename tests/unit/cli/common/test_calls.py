"""The clients that commands create."""

import dataclasses

from raftkv.cli.common.calls import create_client
from raftkv.cli.common.options import DEFAULT_ENDPOINT, Settings


def test_a_client_for_other_endpoints_never_adds_the_default_ones():
    """Only a client whose endpoints the user has neither given nor replaced may look for the default cluster.

    `chaos run --dir` replaces the endpoints, and the default address may belong to another cluster.
    """
    default = Settings((DEFAULT_ENDPOINT,), "simple", 5.0, hex=False, are_endpoints_given=False)
    replaced = dataclasses.replace(default, endpoints=("127.0.0.1:1",))
    given = dataclasses.replace(default, are_endpoints_given=True)
    # None of these clients connects.
    clients = map(create_client, (default, replaced, given))
    assert [client._context.pool.is_default for client in clients] == [True, False, False]
