"""The commands `snapshot status`, `snapshot restore` and `recover`. They read stored data and need no running cluster.

Server code is imported lazily, because `raftkv[server]` may not be installed. In that case, `explain_missing_package`
turns the import error into installation advice.
"""

from __future__ import annotations

import contextlib
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING

import click

from raftkv.cli import fields  # etcdctl's "fields" output format
from raftkv.cli.errors import explain_missing_package
from raftkv.cli.options import output_option, resolve_output_format
from raftkv.private_files import temporary_umask

if TYPE_CHECKING:
    from raftkv.server.recovery.restore import RestoreConfig

# The default amount by which a restore raises the revision. etcd's documentation uses the same value.
_BUMP_REVISION_DEFAULT = 1_000_000_000

_data_dir_option = click.option(
    "--data-dir",
    required=True,
    type=click.Path(path_type=Path),
    envvar="RAFTKV_DATA_DIR",
    help="The new node's data directory, which must be empty or not exist yet.",
)
_token_option = click.option(
    "--initial-cluster-token",
    default="raftkv-cluster",
    show_default=True,
    envvar="RAFTKV_INITIAL_CLUSTER_TOKEN",
    help="The cluster token, as for `raftkv node`. A new token keeps the old cluster's nodes out.",
)
_file_argument = click.argument("file", type=click.Path(path_type=Path, exists=True, dir_okay=False, allow_dash=True))


@click.command("status")
@_file_argument
@output_option
def status(file: Path, output: str | None) -> None:
    """Verify the backup FILE and show a summary. Use "-" for stdin.

    The hash is a prefix of the backup's SHA-256. The key count excludes deleted keys.
    """
    with explain_missing_package("reading a snapshot"):
        from raftkv.server.recovery.restore import inspect
    from raftkv.cli.backup_input import seekable_backup
    from raftkv.cli.output import format_size, print_json, print_table
    from raftkv.cli.progress import progress

    # `seekable_backup` copies the backup to a temporary file if it comes from a pipe.
    with (
        seekable_backup(file) as backup,
        progress("reading", shown=resolve_output_format(output) != "json") as show_progress,
    ):
        info = inspect(backup, show_progress)
    row = (f"{info.hash:x}", str(info.revision), str(info.keys), format_size(info.size))
    match resolve_output_format(output):
        case "json":
            print_json({"hash": info.hash, "revision": info.revision, "totalKey": info.keys, "totalSize": info.size})
        case "table":
            print_table(("HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"), [row])
        case "fields":
            fields.print_lines(fields.format_backup(info.hash, info.revision, info.keys, info.size))
        case _:
            click.echo(", ".join(row))


@click.command("restore")
@_file_argument
@click.option("--name", required=True, envvar="RAFTKV_NAME", help="The node's name in --initial-cluster.")
@_data_dir_option
@click.option(
    "--initial-cluster",
    required=True,
    envvar="RAFTKV_INITIAL_CLUSTER",
    metavar="NAME=HOST:PORT,…",
    help="All nodes of the new cluster with their peer addresses.",
)
@_token_option
@click.option(
    "--bump-revision",
    type=int,
    default=_BUMP_REVISION_DEFAULT,
    show_default=True,
    metavar="N",
    help="Add this to the revision. It must be more than the number of revisions since the backup.",
)
def restore(
    file: Path, name: str, data_dir: Path, initial_cluster: str, initial_cluster_token: str, bump_revision: int
) -> None:
    """Create a node's data directory for a new cluster from the backup FILE. Use "-" for stdin.

    Stop the old cluster first. Run this command once for each node; only --name and --data-dir differ. Then start the
    nodes with `raftkv node` and the same --name, --data-dir, --initial-cluster and --initial-cluster-token.

    Locks and leases are restored too. New fencing tokens are greater than all tokens of the old cluster. To keep that
    guarantee when you later restore the same backup or an older backup, use a larger --bump-revision.
    """
    with explain_missing_package("restoring a snapshot"):
        from raftkv.server.recovery.restore import restore as restore_node
    from raftkv.cli.backup_input import seekable_backup
    from raftkv.cli.progress import progress
    from raftkv.cli.signals import exit_on_signals

    config = _restore_config(name, data_dir, initial_cluster, initial_cluster_token, bump_revision)
    with (
        exit_on_signals(),  # cleanup code must also run on SIGTERM and SIGHUP
        temporary_umask(),  # its default mask lets only the owner access the new files
        seekable_backup(file, data_dir.absolute().parent) as backup,  # a piped backup is copied next to `data_dir`
        progress("restoring") as show_progress,
    ):
        restored = restore_node(backup, config, show_progress)
    click.echo(
        f"Restored {name} at {data_dir}: member {restored.node_id:x} of cluster {restored.cluster_id:x}, "
        f"revision {restored.revision} (of the backup: {restored.backup_revision})"
    )


@click.command("recover")
@click.argument(
    "directories",
    metavar="OLD_DIR…",
    nargs=-1,
    required=True,
    type=click.Path(path_type=Path, exists=True, file_okay=False),
)
@_data_dir_option
@click.option(
    "--name", default="", envvar="RAFTKV_NAME", help="The node's name. Defaults to the name stored in OLD_DIR."
)
@click.option(
    "--initial-cluster",
    default="",
    envvar="RAFTKV_INITIAL_CLUSTER",
    metavar="NAME=HOST:PORT,…",
    help="All nodes of the new cluster with their peer addresses. Defaults to only this node, at its old address.",
)
@_token_option
@click.option(
    "--bump-revision",
    type=int,
    default=_BUMP_REVISION_DEFAULT,
    show_default=True,
    metavar="N",
    help="Add this to the revision. It must be more than the number of revisions that OLD_DIR may lack.",
)
@click.option("--salvage", is_flag=True, help="If OLD_DIR is damaged, recover the readable part.")
def recover(
    directories: tuple[Path, ...],
    data_dir: Path,
    name: str,
    initial_cluster: str,
    initial_cluster_token: str,
    bump_revision: int,
    salvage: bool,
) -> None:
    """Form a new cluster from OLD_DIR when a majority of the nodes is permanently lost.

    OLD_DIR is the data directory of a surviving node, which must be stopped. OLD_DIR is not modified; the recovered
    data is written to --data-dir. If you pass several directories, the directory with the most up-to-date log is used.

    Writes that never reached the surviving node are lost. If a majority of the nodes can still be started, start them
    instead, which loses nothing.

    For a cluster of several nodes, give --initial-cluster and run this command once for each node; only --name and
    --data-dir differ. If you recover the same OLD_DIR again after the new cluster has run, give a greater
    --bump-revision.
    """
    with explain_missing_package("recovering a cluster"):
        from raftkv.server.recovery.restore import RecoverConfig
        from raftkv.server.recovery.restore import recover as recover_node
    from raftkv.cli.recovery_report import report
    from raftkv.cli.signals import exit_on_signals
    from raftkv.server.config import parse_initial_cluster

    with _config_errors_as_usage(), exit_on_signals(), temporary_umask():
        config = RecoverConfig(
            name=name,
            data_dir=data_dir,
            initial_cluster=parse_initial_cluster(initial_cluster),
            initial_cluster_token=initial_cluster_token,
            bump_revision=bump_revision,
            salvage=salvage,
        )
        if sys.stderr.isatty():  # reading a large data directory can take a minute
            click.echo(f"Reading {', '.join(map(str, directories))} (read-only) …", err=True)
        recovered = recover_node(directories, config)
    click.echo(report(recovered))


def _restore_config(name: str, data_dir: Path, initial_cluster: str, token: str, bump_revision: int) -> RestoreConfig:
    """Build a `RestoreConfig` from the options of `snapshot restore`."""
    from raftkv.server.config import parse_initial_cluster
    from raftkv.server.recovery.restore import RestoreConfig

    with _config_errors_as_usage():
        return RestoreConfig(
            name=name,
            data_dir=data_dir,
            initial_cluster=parse_initial_cluster(initial_cluster),
            initial_cluster_token=token,
            bump_revision=bump_revision,
        )


@contextlib.contextmanager
def _config_errors_as_usage() -> Iterator[None]:
    """Convert a ConfigError into a click.UsageError that identifies the invalid flag."""
    from raftkv.server.errors import ConfigError

    try:
        yield
    except ConfigError as error:
        raise click.UsageError(f"--{error.field.replace('_', '-')}: {error.problem}") from error
