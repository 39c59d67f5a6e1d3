"""The blocking `Jobs`."""

from __future__ import annotations

from raftkv.client import Client, Text
from raftkv.client.blocking.twins import Wrapper
from raftkv.recipes.coordination import jobs
from raftkv.recipes.coordination.job_records import Job
from raftkv.recipes.support.sync_async_checks import check_client


class Jobs(Wrapper, twin=jobs.Jobs):
    """See `raftkv.recipes.Jobs`."""

    def __init__(self, client: Client) -> None:
        check_client(client, Client)
        self._wrapped = jobs.Jobs(client.async_client)
        self._loop_thread = client.loop_thread

    def list(self, prefix: Text = "") -> tuple[Job, ...]:
        """See `raftkv.recipes.Jobs.list`."""
        return self._loop_thread.run(self._wrapped.list(prefix))

    def get(self, name: Text) -> Job | None:
        """See `raftkv.recipes.Jobs.get`."""
        return self._loop_thread.run(self._wrapped.get(name))

    def run_now(self, name: Text) -> Job:
        """See `raftkv.recipes.Jobs.run_now`."""
        return self._loop_thread.run(self._wrapped.run_now(name))

    def pause(self, name: Text) -> Job:
        """See `raftkv.recipes.Jobs.pause`."""
        return self._loop_thread.run(self._wrapped.pause(name))

    def resume(self, name: Text) -> Job:
        """See `raftkv.recipes.Jobs.resume`."""
        return self._loop_thread.run(self._wrapped.resume(name))

    def remove(self, name: Text) -> None:
        """See `raftkv.recipes.Jobs.remove`."""
        self._loop_thread.run(self._wrapped.remove(name))
