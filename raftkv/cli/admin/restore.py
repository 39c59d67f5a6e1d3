"""The commands `snapshot status`, `restore` and `export`, and `recover`. They need no running cluster.

Server code is imported lazily, because the extra `server` may not be installed. In that case,
`explain_missing_package` turns the import error into installation advice.
"""

from __future__ import annotations

import contextlib
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from raftkv.cli.common.data_dir_type import DataDirType
from raftkv.cli.common.errors import explain_missing_package, refuse_on_windows
from raftkv.cli.common.options import output_option, resolve_output_format
from raftkv.cli.printing import fields
from raftkv.cli.printing.answers import print_answer
from raftkv.cli.printing.output import format_size
from raftkv.common.private_files import temporary_umask

if TYPE_CHECKING:
    from raftkv.server.recovery.restore import Converted, Restored

_data_dir_option = click.option(
    "--data-dir",
    required=True,
    type=DataDirType(),
    envvar="RAFTKV_DATA_DIR",
    help="The new node's data directory, which must be empty or not exist yet, unless you give --replace.",
)
_replace_option = click.option(
    "--replace",
    is_flag=True,
    help="Replace the data of the stopped node in --data-dir, once the new data is complete. The old data is kept in "
    "a subdirectory replaced-….",
)
_token_option = click.option(
    "--initial-cluster-token",
    default="raftkv-cluster",
    show_default=True,
    envvar="RAFTKV_INITIAL_CLUSTER_TOKEN",
    help="The cluster token, as for `raftkv node`. With a new token, old nodes cannot disturb the new cluster.",
)
_bump_option = click.option(
    "--bump-revision",
    type=int,
    # etcd's documentation uses the same value.
    default=1_000_000_000,
    show_default=True,
    metavar="REVISIONS",
    help="An amount above the default is always added to the revision. You need one only if a clock is or was wrong. "
    "If it carries the revision past the clock, later restores need a still greater one until the clock has caught up.",
)
_input_file = click.Path(path_type=Path, exists=True, dir_okay=False, allow_dash=True)
_file_argument = click.argument("file", type=_input_file)
_skip_hash_option = click.option(
    "--skip-hash-check", is_flag=True, help="Accept the file member/snap/db of a stopped etcd, which has no checksum."
)


def check_file_name(ctx: click.Context, param: click.Parameter, value: Path) -> Path:
    """Reject an empty name for an output file."""
    # click has turned an empty argument into Path("."), the current directory, whose name is empty.
    if not value.name:
        raise click.BadParameter("must name a file, or - for stdout", ctx, param)
    return value


@click.command("status")
@_file_argument
@_skip_hash_option
@output_option
def status(file: Path, skip_hash_check: bool, output: str | None) -> None:
    """Verify a backup and show a summary of it.

    FILE is a backup or a snapshot of etcd. Use "-" for stdin. The command verifies the checksum, and checks that a
    backup's keys, history and leases agree with each other.

    The summary has the start of the backup's SHA-256 hash, its revision, the number of keys (without deleted keys), and
    its size.
    """
    refuse_on_windows("snapshot status")
    with explain_missing_package("reading a snapshot"):
        from raftkv.server.recovery.restore import inspect
    from raftkv.cli.admin.backup_input import seekable_backup
    from raftkv.cli.printing.progress import progress

    # `seekable_backup` copies the backup to a temporary file if it comes from a pipe.
    with (
        seekable_backup(file) as backup,
        progress("reading", shown=resolve_output_format(output) != "json") as show_progress,
    ):
        info = inspect(backup, show_progress, skip_hash_check=skip_hash_check)
    row = (f"{info.hash:x}", str(info.revision), str(info.keys), format_size(info.size))
    print_answer(
        resolve_output_format(output),
        simple=[", ".join(row)],
        json={"hash": info.hash, "revision": info.revision, "totalKey": info.keys, "totalSize": info.size},
        fields=fields.format_backup(info.hash, info.revision, info.keys, info.size),
        table=(("HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE"), [row]),
    )


@click.command("restore")
@_file_argument
@click.option("--name", required=True, envvar="RAFTKV_NAME", help="The node's name in --initial-cluster.")
@_data_dir_option
@_replace_option
@click.option(
    "--initial-cluster",
    required=True,
    envvar="RAFTKV_INITIAL_CLUSTER",
    metavar="NAME=HOST:PORT,…",
    help="All nodes of the new cluster with their peer addresses.",
)
@_token_option
@click.option(
    "--keep-revision",
    is_flag=True,
    help="Keep the revision and the history of a snapshot of etcd. This is for a planned migration, in which no client "
    "has written since the snapshot.",
)
@_bump_option
@_skip_hash_option
def restore(file: Path, name: str, data_dir: Path, initial_cluster: str, **options: Any) -> None:
    """Create a data directory for a new cluster from a backup.

    FILE is a backup or a snapshot of etcd. Use "-" for stdin.

    Stop the old cluster first. Run this command once for each node; only --name and --data-dir differ. Then start the
    nodes with `raftkv node` and the same --name, --data-dir, --initial-cluster and --initial-cluster-token.

    Locks and leases are restored too, but the history is not. The new cluster raises its revision to the time in
    microseconds, so new fencing tokens are greater than all earlier ones, however often you restore.

    An existing --data-dir keeps its owner, group and mode, and the new files get that owner. It may be a mount point
    with its lost+found, or a symbolic link to a directory. If power fails during --replace, the node refuses to start
    until you repeat the command.

    The command needs the `server` extra, and reads the same environment variables as a node. It creates nothing from a
    damaged or truncated file. The exit code is 1 for a problem with the file, directory or disk, and 2 for an invalid
    option.
    """
    refuse_on_windows("snapshot restore")
    with explain_missing_package("restoring a snapshot"):
        from raftkv.server.recovery.restore import RestoreConfig
        from raftkv.server.recovery.restore import restore as restore_node
    from raftkv.cli.admin.backup_input import seekable_backup
    from raftkv.cli.admin.recovery_report import describe_mending, describe_moved_files
    from raftkv.cli.printing.progress import progress
    from raftkv.cli.signals import exit_on_signals
    from raftkv.server.settings.config import parse_initial_cluster

    with _config_errors_as_usage():
        members = parse_initial_cluster(initial_cluster)
        config = RestoreConfig(name=name, data_dir=data_dir, initial_cluster=members, **options)
    with (
        _config_errors_as_usage(),
        # Cleanup code must also run on SIGTERM and SIGHUP.
        exit_on_signals(),
        # The default mask of `temporary_umask` lets only the owner access the new files.
        temporary_umask(),
        # A backup from a pipe is copied to the disk of the new data directory.
        seekable_backup(file, data_dir.absolute()) as backup,
        progress("restoring") as show_progress,
    ):
        restored = restore_node(backup, config, show_progress)
    click.echo(
        f"Restored {name} at {data_dir}: member {restored.node_id:x} of cluster {restored.cluster_id:x} "
        f"(revision of the backup: {restored.backup_revision})"
    )
    if restored.mended:
        click.echo("Warning: " + "\n".join(describe_mending(restored.mended)), err=True)
    if restored.replaced:
        click.echo(f"The previous data is in {restored.replaced}. Delete it once you no longer need it.")
        for line in describe_moved_files(restored.replaced):
            click.echo(line)
    if imported := restored.from_etcd:
        click.echo(f"Imported from etcd: {_contents(imported)}")
        if config.keep_revision:
            click.echo("The cluster will keep etcd's revision and history.")
        else:
            click.echo("The cluster will raise the revision and discard the history, as --keep-revision is not set.")
        _print_notes(imported)
    _warn_if_ahead_of_clock(restored)


def _warn_if_ahead_of_clock(restored: Restored) -> None:
    """Warn if the new data's revision is too high for the clock to protect the next restore."""
    if restored.least_revision > time.time_ns() // 1000:
        click.echo(
            "Warning: the new revision is ahead of this machine's clock, so another restore or recovery would repeat "
            "fencing tokens unless it has a greater --bump-revision. If no clock is or was wrong, repeat this command "
            "without that option.",
            err=True,
        )


@click.command("export")
@click.argument("backup", type=_input_file)
@click.argument("file", type=click.Path(path_type=Path, dir_okay=False, allow_dash=True), callback=check_file_name)
@click.option("--format", type=click.Choice(["etcd"]), default="etcd", expose_value=False, help="The only format.")
@click.option("--overwrite", is_flag=True, help="Replace FILE if it exists.")
def export(backup: Path, file: Path, overwrite: bool) -> None:
    """Convert a backup into a snapshot that etcd can restore.

    BACKUP is a file from `raftkv snapshot save`, and FILE is the snapshot to write, for etcd 3.4 or later. Use "-" for
    stdin or stdout.

    Keys, history, revisions, leases, users and roles are kept. Data that etcd cannot store is reported on stderr.
    """
    refuse_on_windows("snapshot export")
    with explain_missing_package("exporting a snapshot"):
        from raftkv.server.recovery.restore import export as export_backup
    from raftkv.cli.admin.backup_input import seekable_backup
    from raftkv.cli.printing.file_output import file_writer, is_stream
    from raftkv.cli.printing.progress import progress
    from raftkv.cli.signals import exit_on_signals

    scratch_dir = None if is_stream(file) else file.absolute().parent
    if scratch_dir and file.exists() and backup.exists() and file.samefile(backup):
        raise click.UsageError(f"{file} is the backup itself; name another file")
    with (
        exit_on_signals(),
        file_writer(file, overwrite=overwrite) as write,
        seekable_backup(backup, scratch_dir) as source,
        progress("exporting") as show_progress,
    ):
        exported = export_backup(source, write, scratch_dir, show_progress)
    click.echo(f"Exported revision {exported.revision} to {file}: {_contents(exported)}", err=scratch_dir is None)
    _print_notes(exported)


def _contents(converted: Converted) -> str:

    counts = {"key": converted.keys, "lease": converted.leases, "user": converted.users, "role": converted.roles}
    parts = [f"{count} {noun}{'s' * (count != 1)}" for noun, count in counts.items()]
    return f"{', '.join(parts)}; {format_size(converted.size_bytes)} of the storage quota"


def _print_notes(converted: Converted) -> None:
    for note in converted.notes:
        click.echo(f"Note: {note}", err=True)


@click.command("recover")
@click.argument(
    "directories",
    metavar="OLD_DIR…",
    nargs=-1,
    required=True,
    type=click.Path(path_type=Path, exists=True, file_okay=False),
)
@_data_dir_option
@_replace_option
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
@_bump_option
@click.option("--salvage", is_flag=True, help="If OLD_DIR is damaged, recover the readable part.")
def recover(
    directories: tuple[Path, ...],
    data_dir: Path,
    name: str,
    initial_cluster: str,
    initial_cluster_token: str,
    bump_revision: int,
    salvage: bool,
    replace: bool,
) -> None:
    """Form a new cluster from OLD_DIR when a majority of the nodes is permanently lost.

    OLD_DIR is the data directory of a surviving node, which must be stopped. OLD_DIR is not modified; the recovered
    data is written to --data-dir. If you pass several directories, the directory with the most up-to-date log is used.
    With --replace, --data-dir may be OLD_DIR itself, as on a dedicated data disk. You can repeat the command until the
    node is started: it then reads the old data from the subdirectory replaced-….

    Writes that never reached the surviving node are lost. If a majority of the nodes can still be started, start them
    instead, which loses nothing.

    By default, the new cluster has one node. Start it with the options that the command prints, because the node
    rejects its old --initial-cluster. For a cluster of several nodes, give --initial-cluster and run this command once
    for each node, changing only --name and --data-dir.

    OLD_DIR may be mounted read-only. All directories must have the same lineage, that is, descend from the same
    bootstrap, restore or recovery. If they do not, recover each directory separately to see what it contains.

    The command rejects a damaged directory, and reports how much of it is readable. Pass that directory alone with
    --salvage to recover what is readable: the data that the node had already applied, and any intact part of its log.

    If power fails during --replace, repeat the command. It may ask you to give the subdirectory replaced-… as OLD_DIR.
    """
    with explain_missing_package("recovering a cluster"):
        from raftkv.server.recovery.restore import RecoverConfig
        from raftkv.server.recovery.restore import recover as recover_node
    from raftkv.cli.admin.recovery_report import report
    from raftkv.cli.signals import exit_on_signals
    from raftkv.server.settings.config import parse_initial_cluster

    with _config_errors_as_usage(), exit_on_signals(), temporary_umask():
        config = RecoverConfig(
            name=name,
            data_dir=data_dir,
            initial_cluster=parse_initial_cluster(initial_cluster),
            initial_cluster_token=initial_cluster_token,
            bump_revision=bump_revision,
            salvage=salvage,
            replace=replace,
        )
        recovered = recover_node(directories, config, _show_step)
    click.echo(report(recovered))
    _warn_if_ahead_of_clock(recovered.restored)


def _show_step(step: str) -> None:
    if sys.stderr.isatty():
        click.echo(f"{step} …", err=True)


@contextlib.contextmanager
def _config_errors_as_usage() -> Iterator[None]:
    """Convert a ConfigError into a click.UsageError that identifies the invalid flag."""
    from raftkv.server.errors import ConfigError

    try:
        yield
    except ConfigError as error:
        raise click.UsageError(f"--{error.field.replace('_', '-')}: {error.problem}") from error
