"""The command `raftkv node`, which runs one node.

Its flags are made from the fields of `NodeConfig`. A setting's value comes from its flag, else from its RAFTKV_*
variable, else from the file of --config, else it is the default. Flags of etcd that mean the same are accepted too.
"""

from __future__ import annotations

import os
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftkv.cli import environment
from raftkv.cli.errors import explain_missing_package
from raftkv.cli.options import Duration
from raftkv.server.config import NodeConfig, check_https, closest, parse_initial_cluster
from raftkv.server.errors import ConfigError
from raftkv.user_text import read_toml

_ENVIRONMENT_PREFIX = environment.PREFIX
# The names of all settings that a user can give.
_SETTINGS = ("config", *(each.name for each in fields(NodeConfig) if not each.metadata.get("hidden")))


class _Option(click.Option):
    """An option with other names that the help does not show: etcd's."""

    def __init__(self, declarations: list[str], *, other_names: tuple[str, ...] = (), **settings: Any) -> None:
        super().__init__([*declarations, *other_names], **settings)
        self._other_names = other_names

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        names = self.opts
        self.opts = [name for name in names if name not in self._other_names]
        try:
            return super().get_help_record(ctx)
        finally:
            self.opts = names


def _option(field: Field[Any]) -> click.Option:
    """The option for a field of `NodeConfig`. The field's metadata has its help text, limits and etcd's name for it."""
    metadata = field.metadata
    required = field.default is MISSING and field.default_factory is MISSING
    default = None if field.default is MISSING else field.default
    value_type: Any = str
    if isinstance(default, bool):
        value_type = bool
    elif "duration" in metadata:
        value_type, default = Duration(), metadata["duration"]
    elif "choices" in metadata:
        value_type = click.Choice(metadata["choices"])
    elif "least" in metadata:
        value_type = float if isinstance(metadata["least"], float) else int
    elif field.name == "data_dir":
        value_type = click.Path(path_type=Path)
    help_text = metadata["help"]
    if metadata.get("unit"):
        help_text += f" In {metadata['unit']}."
    return _Option(
        [f"--{field.name.replace('_', '-')}", field.name],
        other_names=(f"--{metadata['etcd']}",) if "etcd" in metadata else (),
        type=value_type,
        is_flag=value_type is bool,
        **({"required": True} if required else {"default": default}),
        hidden=metadata.get("hidden", False),
        help=help_text,
        show_default=default not in (None, "", False),
        envvar=None if metadata.get("hidden") else _ENVIRONMENT_PREFIX + field.name.upper(),
        metavar=None if metadata.keys() & {"choices", "duration"} else {int: "N", float: "N"}.get(value_type, "TEXT"),
    )


def _read_config_file(ctx: click.Context, param: click.Parameter, path: Path | None) -> Path | None:
    """Make the file's values the defaults. Flags and environment variables override them."""
    if path is None:
        return None
    try:
        content = read_toml(path)
    except (OSError, ValueError) as fault:
        raise click.BadParameter(f"{path} cannot be read: {fault}", ctx, param) from fault
    known = {each.name: each for each in fields(NodeConfig) if not each.metadata.get("hidden")}
    values: dict[str, Any] = {}
    for key, value in content.items():
        name = key.replace("-", "_")
        if name not in known:
            suggestion = closest(name, known)
            raise click.UsageError(f"{path}: unknown key {key!r}{suggestion}", ctx)
        if name == "initial_cluster" and isinstance(value, dict):
            value = ",".join(f"{member}={address}" for member, address in value.items())
        metadata = known[name].metadata
        if isinstance(known[name].default, bool):
            is_valid, expected = isinstance(value, bool), "true or false"
        elif "least" in metadata and not ("duration" in metadata and isinstance(value, str)):  # "5s" is a duration too
            is_valid, expected = isinstance(value, int | float) and not isinstance(value, bool), "a number"
        else:
            is_valid, expected = isinstance(value, str), "a string"
        if not is_valid:
            raise click.UsageError(f"{path}: {key} must be {expected}, not {value!r}", ctx)
        values[name] = value
    ctx.default_map = {**(ctx.default_map or {}), **values}
    return path


def _node_config(values: dict[str, Any]) -> NodeConfig:
    """The node's configuration from the values of the options."""
    members = values.pop("initial_cluster") or ""
    config = NodeConfig(initial_cluster=parse_initial_cluster(members), **values)
    check_https(config, "initial_cluster", members, "peer_cert_file")
    return config


def _check_environment(ctx: click.Context, settings: NodeConfig) -> list[str]:
    """Warnings about environment variables that look like settings but are not.

    Raises:
        click.UsageError: this is the node's first start, and a variable was probably meant for a missing setting.
    """
    given = [name for name in _SETTINGS if ctx.get_parameter_source(name) not in (None, ParameterSource.DEFAULT)]
    suspects = environment.find_suspects(_SETTINGS, given, settings.name, os.environ)
    if not (settings.data_dir / "log").exists():  # the node has no data yet
        for each in suspects:
            if each.harms:
                raise click.UsageError(f"{each.text} (unset it if it is not meant for raftkv)", ctx)
    return [each.text for each in suspects]


class _Command(click.Command):
    """If a required setting is missing, its error also names variables that may have been meant for it."""

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        switches = {f"{each.opts[0]}=true" for each in self.params if getattr(each, "is_flag", False)}
        args = [each.removesuffix("=true") if each in switches else each for each in args]  # as etcd's users write them
        try:
            return super().parse_args(ctx, args)
        except click.MissingParameter as fault:
            missing = (fault.param and fault.param.name) or ""
            hints = [environment.etcd_hint(missing, os.environ)]
            # All settings are passed as `given`, so that only variables with unknown names are found.
            hints += [each.text for each in environment.find_suspects(_SETTINGS, _SETTINGS, "", os.environ)]
            text = ". ".join(filter(None, [fault.format_message().rstrip("."), *hints]))
            raise click.UsageError(text, ctx) from fault


@click.pass_context
def _run(ctx: click.Context, /, config: Path | None, **values: Any) -> None:
    if not __debug__:
        # Assertions are part of a node's safety: they stop it before it spreads an impossible state.
        raise click.ClickException("a node does not run under python -O or PYTHONOPTIMIZE: its assertions must be on")
    try:
        settings = _node_config(values)
        warnings = _check_environment(ctx, settings)
        with explain_missing_package("running a node"):
            from raftkv.server import node
        ctx.exit(node.run(settings, warnings))
    except ConfigError as fault:
        flag = "--" + fault.field.replace("_", "-")
        raise click.UsageError(f"{flag}: {fault.problem}", ctx) from fault


command = _Command(
    "node",
    callback=_run,
    params=[
        click.Option(
            ["--config"],
            type=click.Path(exists=True, dir_okay=False, path_type=Path),
            envvar=_ENVIRONMENT_PREFIX + "CONFIG",
            is_eager=True,
            callback=_read_config_file,
            help="A TOML file with any of these settings; flags and the environment come before it.",
        ),
        *(_option(each) for each in fields(NodeConfig)),
    ],
    help="Run one node.\n\nEach setting is also read from the environment: RAFTKV_ and its name in capitals.",
    short_help="Run one node.",
    context_settings={"max_content_width": 120},
)
