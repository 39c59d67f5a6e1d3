"""Warns if the endpoints of a command belong to different clusters.

The warning rests on answers that the command gets anyway: those of single nodes, and those that the SDK's client
compares by itself.
"""

from __future__ import annotations

import contextlib
import logging
from collections.abc import Iterator, Mapping

import click

from raftkv.common import journal

_CAUSE = (
    "so a read can miss a write. Most likely, nodes were first started without --initial-cluster, and each has formed "
    "a cluster of its own; otherwise --endpoints has a wrong address"
)


def is_about_another_cluster(record: logging.LogRecord) -> bool:
    """Return whether this is the SDK's report of an endpoint in another cluster."""
    return hasattr(record, "cluster_ids")


class _Warning(logging.Handler):
    """Prints the warning at most once."""

    def __init__(self) -> None:
        super().__init__()
        self.addFilter(is_about_another_cluster)
        self.cluster_ids: dict[str, int] = {}  # by address
        self.is_printed = False

    def emit(self, record: logging.LogRecord) -> None:
        if text := self.text_once(vars(record)["cluster_ids"]):
            from raftkv.cli.common.stderr_relay import write_in_background

            write_in_background(f"{text}\n".encode(errors="replace"))  # the event loop may be renewing a lock

    def text_once(self, cluster_ids: Mapping[str, int]) -> str:
        """Note the addresses' clusters. Return the warning if it has just become due, and otherwise ""."""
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
    """Print the warning if a client of the SDK finds another cluster during the block, which is one command."""
    _WARNING.cluster_ids = {}
    _WARNING.is_printed = False
    logging.getLogger("raftkv").addHandler(_WARNING)
    try:
        yield
    finally:
        logging.getLogger("raftkv").removeHandler(_WARNING)


def warn_if_several(cluster_ids: Mapping[str, int]) -> None:
    """Print the warning if the command has now seen different cluster IDs. An ID of 0 is unknown."""
    if text := _WARNING.text_once(cluster_ids):
        click.echo(text, err=True)
