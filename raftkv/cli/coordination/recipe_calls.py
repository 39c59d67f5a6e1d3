"""Runs the asynchronous part of `jobs`, `locks` and `queues`. The SDK is imported late, to keep --help fast."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import TYPE_CHECKING

import click

from raftkv.cli.common.options import Settings

if TYPE_CHECKING:
    from raftkv.client import AsyncClient


def with_client[T](settings: Settings, action: Callable[[AsyncClient], Awaitable[T]]) -> T:
    """Connect to the cluster and return the result of `action`. A recipe's refusal is reported without its code."""
    from raftkv.cli.common.calls import create_client, run_coroutine
    from raftkv.client import ConditionFailed

    async def call() -> T:
        async with create_client(settings) as client:
            return await action(client)

    try:
        return run_coroutine(call())
    except ConditionFailed as error:
        raise click.ClickException(error.message) from None
