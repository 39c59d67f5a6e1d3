"""Warns if the endpoints of a command belong to different clusters.

The check needs no extra requests. It uses the cluster IDs in the responses of single nodes, and the error that the SDK
logs when it finds an endpoint of another cluster.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Mapping

import click

from raftkv.common import journal

_CAUSE = (
    "which share no data. Most likely, nodes were first started without --initial-cluster, and each has formed a "
    "cluster of its own; otherwise --endpoints has a wrong address"
)


def is_about_another_cluster(record: logging.LogRecord) -> bool:
    """Return whether `record` is the SDK's log message about an endpoint that belongs to another cluster."""
    return hasattr(record, "cluster_ids")


class _Warning(logging.Handler):
    """A log handler that warns, at most once per command, that the endpoints belong to different clusters."""

    def __init__(self) -> None:
        super().__init__()
        self.addFilter(is_about_another_cluster)
        self.cluster_ids: dict[str, int] = {}  # by address
        self.is_printed = False

    def emit(self, record: logging.LogRecord) -> None:
        if text := self.text_once(vars(record)["cluster_ids"]):
            from raftkv.cli.processes.stderr_relay import write_in_background

            # Write from a thread, because a blocked stderr must not stall the event loop, which may be renewing a lock.
            write_in_background(f"{text}\n".encode(errors="replace"))

    def text_once(self, cluster_ids: Mapping[str, int]) -> str:
        """Record the cluster ID of each address. Return the warning when the IDs first differ, and otherwise ""."""
        self.cluster_ids |= {address: cluster for address, cluster in cluster_ids.items() if cluster}
        clusters = dict.fromkeys(self.cluster_ids.values())
        if len(clusters) < 2 or self.is_printed:
            return ""
        self.is_printed = True
        groups = (
            f"{cluster:x} at {', '.join(address for address, each in self.cluster_ids.items() if each == cluster)}"
            for cluster in clusters
        )
        text = f"Warning: the endpoints belong to different clusters ({'; '.join(groups)}), {_CAUSE}"
        return journal.prefix(2, "warning") + text


_WARNING = _Warning()


@contextlib.contextmanager
def watching() -> Iterator[None]:
    """Print a warning if an SDK client finds an endpoint of another cluster during the `with` body.

    The body should run one command, because entering it forgets the cluster IDs that were seen earlier.
    """
    _WARNING.cluster_ids = {}
    _WARNING.is_printed = False
    logging.getLogger("raftkv").addHandler(_WARNING)
    try:
        yield
    finally:
        logging.getLogger("raftkv").removeHandler(_WARNING)


def warn_if_several(cluster_ids: Mapping[str, int]) -> None:
    """Warn if the cluster IDs that this command has seen, including `cluster_ids`, differ. An ID of 0 is ignored."""
    if text := _WARNING.text_once(cluster_ids):
        click.echo(text, err=True)
