"""Finds out whether a restored or recovered node would issue revisions that its replaced data has already used.

The option `--replace` keeps a node's previous data in a subdirectory replaced-… of its data directory. This module runs
after the new data is complete, and reads only copies of those subdirectories, so it can harm neither.
"""

from __future__ import annotations

from collections.abc import Collection, Mapping
from dataclasses import dataclass
from pathlib import Path

from raftkv.common.node_files import REPLACED, REPLACED_NAME
from raftkv.common.own_files import Names, entries
from raftkv.server.recovery.survivors import read_revision
from raftkv.state.backups.restoring import BUMP_MAX, BUMP_MIN
from raftkv.storage.errors import StoreUnusable
from raftkv.storage.restoring_in_place import has_node_run, staging_inside


@dataclass(frozen=True, slots=True)
class ReplacedData:
    """The replaced-… directories of one node. Those on which no node has ever run are left out."""

    revisions: Mapping[Path, int]
    """The last revision of each directory that could be read."""
    problems: Mapping[Path, str]
    """For each of the other directories, the reason why it could not be read."""


def read_replaced_data(data_dir: Path, *, ignored: Collection[Path] = ()) -> ReplacedData:
    """Read the last revision of each replaced-… directory in `data_dir`, except for those in `ignored`.

    The earlier directories count too, because repeating a restore does not take back the revisions in them.
    """
    data_dir = data_dir.resolve()
    revisions = {}
    problems = {}
    directories = entries(data_dir, Names(folders={REPLACED_NAME: REPLACED})).folders
    for directory in sorted(directories.keys() - {path.resolve() for path in ignored}):
        try:
            if has_node_run(directory):
                with staging_inside(data_dir) as scratch_dir:
                    revisions[directory] = read_revision(directory, scratch_dir)
        except StoreUnusable as error:
            problems[directory] = error.fault
        except Exception as error:  # noqa: BLE001
            # The data is often replaced because it is damaged, and no kind of damage may fail a finished restore.
            problems[directory] = str(error) or type(error).__name__
    return ReplacedData(revisions, problems)


def bump_beyond(used_revision: int, source_revision: int) -> int | None:
    """Return a revision bump that takes `source_revision` well beyond `used_revision`, or None if none is allowed.

    The result is a whole number of billions, with at least half a billion to spare. Nodes whose replaced data ends at
    slightly different revisions thus arrive at the same bump, and it also covers a node that was further ahead.
    """
    bump = (round((used_revision - source_revision) / BUMP_MIN) + 1) * BUMP_MIN
    return bump if bump <= BUMP_MAX else None
