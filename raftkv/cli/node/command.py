"""The command `raftkv node`, which runs one node.

The flags are generated from the fields of `NodeConfig`, and etcd's equivalent flag names are accepted as aliases. The
order of precedence for a setting is: its flag, its RAFTKV_* variable, the --config file, etcd's --config-file, its
ETCD_* variable, its default.
"""

from __future__ import annotations

import os
import sys
from dataclasses import MISSING, Field, fields
from pathlib import Path
from typing import Any

import click
from click.core import ParameterSource

from raftkv.cli.common import environment
from raftkv.cli.common.data_dir_type import DataDirType
from raftkv.cli.common.errors import explain_missing_package
from raftkv.cli.common.options import Duration
from raftkv.cli.node import etcd_settings
from raftkv.common.user_text import read_toml
from raftkv.server.errors import ConfigError
from raftkv.server.settings.config import NodeConfig, check_https, did_you_mean_hint, parse_initial_cluster

_ENVIRONMENT_PREFIX = environment.PREFIX
# The names of the user's settings.
_SETTINGS = ("config", *(field.name for field in fields(NodeConfig)))
_SECOND_NAMES = {
    field.metadata["etcd"].replace("-", "_"): field.name for field in fields(NodeConfig) if "etcd" in field.metadata
}
"""Maps etcd's name for a flag to raftkv's setting.

etcd's names are accepted as flags, but not as keys of the --config file or in RAFTKV_* variables.
"""
# The key under which `Context.meta` holds the result of `etcd_settings.read`.
_ETCD_SETTINGS = "raftkv.etcd_settings"
_ETCD_ELECTION_MS = 1000  # etcd's default election timeout


class _AliasedOption(click.Option):
    """An option that accepts etcd's flag names as aliases. --help omits the aliases and a boolean's --no- form."""

    def __init__(self, declarations: list[str], *, aliases: tuple[str, ...] = (), **kwargs: Any) -> None:
        super().__init__([*declarations, *aliases], **kwargs)
        self._aliases = aliases

    def get_help_record(self, ctx: click.Context) -> tuple[str, str] | None:
        names = self.opts
        negations = self.secondary_opts
        self.opts, self.secondary_opts = [name for name in names if name not in self._aliases], []
        try:
            return super().get_help_record(ctx)
        finally:
            self.opts, self.secondary_opts = names, negations


def _option_for_field(field: Field[Any]) -> click.Option:
    """Build the click option for a `NodeConfig` field from the field's metadata."""
    metadata = field.metadata
    required = field.default is MISSING and field.default_factory is MISSING
    default = None if field.default is MISSING else field.default
    value_type: Any = str
    if isinstance(default, bool):
        value_type = bool
    elif "duration" in metadata:
        # metadata["duration"] is the default value as text, such as "10m".
        value_type = Duration(allow_zero=not metadata["least"])
        default = metadata["duration"]
    elif "choices" in metadata:
        value_type = click.Choice(metadata["choices"])
    elif "least" in metadata:
        # Numeric fields declare their minimum value as "least".
        value_type = float if isinstance(metadata["least"], float) else int
    elif field.name == "data_dir":
        value_type = DataDirType()
    flag = field.name.replace("_", "-")
    return _AliasedOption(
        [f"--{flag}/--no-{flag}" if value_type is bool else f"--{flag}", field.name],
        # metadata["etcd"] is etcd's name for the flag.
        aliases=(f"--{metadata['etcd']}",) if "etcd" in metadata else (),
        type=value_type,
        is_flag=value_type is bool,
        **({"required": True} if required else {"default": default}),
        help=metadata["help"],
        show_default=default not in (None, "", False),
        envvar=_ENVIRONMENT_PREFIX + field.name.upper(),
        metavar=_metavar(field),
    )


def _metavar(field: Field[Any]) -> str | None:
    """Return the word that stands for the option's value in --help, or None to let click choose it."""
    metadata = field.metadata
    if metadata.keys() & {"choices", "duration"}:
        return None
    if "unit" in metadata:
        return {"ms": "MILLISECONDS", "s": "SECONDS", "bytes": "BYTES"}[metadata["unit"]]
    if "least" in metadata:
        return "N"
    return {"file": "FILE", "dir": "DIR"}.get(field.name.rpartition("_")[2], "TEXT")


def _read_config_file(ctx: click.Context, param: click.Parameter, path: Path | None) -> Path | None:
    """Make the file's values the defaults. Flags and environment variables override them."""
    if path is None:
        return None
    try:
        content = read_toml(path)
    except (OSError, ValueError) as error:
        raise click.BadParameter(f"{path} cannot be read: {error}", ctx, param) from error
    fields_by_name = {field.name: field for field in fields(NodeConfig)}
    values: dict[str, Any] = {}
    for key, value in content.items():
        name = key.replace("-", "_")
        if name not in fields_by_name:
            suggestion = did_you_mean_hint(name, fields_by_name, _SECOND_NAMES)
            raise click.UsageError(f"{path}: unknown key {key!r}{suggestion}", ctx)
        if name == "initial_cluster" and isinstance(value, dict):
            value = ",".join(f"{member}={address}" for member, address in value.items())
        metadata = fields_by_name[name].metadata
        if isinstance(fields_by_name[name].default, bool):
            is_valid = isinstance(value, bool)
            expected = "true or false"
        # A duration may also be a string such as "5s".
        elif "least" in metadata and not ("duration" in metadata and isinstance(value, str)):
            is_valid = isinstance(value, int | float) and not isinstance(value, bool)
            expected = "a number"
        else:
            is_valid = isinstance(value, str)
            expected = "a string"
        if not is_valid:
            raise click.UsageError(f"{path}: {key} must be {expected}, not {value!r}", ctx)
        values[name] = value
    ctx.default_map = {**(ctx.default_map or {}), **values}
    return path


def _node_config(values: dict[str, Any]) -> NodeConfig:
    """Build and validate the node configuration from the parsed option values."""
    members = values.pop("initial_cluster") or ""
    config = NodeConfig(initial_cluster=parse_initial_cluster(members), **values)
    # Reject https:// member addresses unless --peer-cert-file is set.
    check_https(config, field_name="initial_cluster", text=members, certificate="peer_cert_file")
    return config


def _check_environment(ctx: click.Context, node_config: NodeConfig) -> list[str]:
    """Return warnings about *suspects*: environment variables that look like settings but have no effect.

    Raises:
        click.UsageError: the node has no data yet, and a suspect was probably meant to supply a setting that the user
            has not set in any other way (`blocks_first_start`).
    """
    explicit_settings = [
        name for name in _SETTINGS if ctx.get_parameter_source(name) not in (None, ParameterSource.DEFAULT)
    ]
    suspects = environment.find_suspects(
        _SETTINGS, explicit_settings, node_config.name, os.environ, etcd_settings.flag_of_variable, _SECOND_NAMES
    )
    # A node without a log directory has no data yet.
    if not (node_config.data_dir / "log").exists():
        for suspect in suspects:
            if suspect.blocks_first_start:
                raise click.UsageError(f"{suspect.text} (unset it if it is not meant for raftkv)", ctx)
    return [suspect.text for suspect in suspects]


def _origin_hint(ctx: click.Context, setting: str, problem: str) -> str:
    """Return a remark for an error message, such as " (set by ETCD_NAME)", that says where `setting` comes from.

    Return "" unless the value comes from an ETCD_* variable or from etcd's YAML file.
    """
    given = ctx.meta[_ETCD_SETTINGS].defaults.get(setting)
    if given is None or (ctx.default_map or {}).get(setting) != given.value:
        return ""
    # `source` may be None, because click 8.4 does not record the source of a value that it rejects.
    source = ctx.get_parameter_source(setting)
    is_used = source is ParameterSource.DEFAULT_MAP if source else repr(given.value) in problem
    return f" (set by {given.origin})" if is_used else ""


class _NodeCommand(click.Command):
    """The `node` command. If a required setting is missing, the error also points out misnamed variables."""

    def _read_etcd_settings(self, ctx: click.Context, args: list[str]) -> list[str]:
        """Use the ETCD_* variables and etcd's --config-file as the options' defaults.

        Return `args`, converted from etcd's syntax to the form that click understands.
        """
        options = {name.lstrip("-"): param for param in self.params for name in param.opts}
        is_boolean = {flag: getattr(option, "is_flag", False) for flag, option in options.items()}
        try:
            etcd = ctx.meta[_ETCD_SETTINGS] = etcd_settings.read(args, os.environ, is_boolean)
        except click.UsageError as error:
            raise click.UsageError(error.message, ctx) from None
        etcd.defaults = {str(options[flag].name): given for flag, given in etcd.defaults.items()}
        defaults: dict[str, Any] = {setting: given.value for setting, given in etcd.defaults.items()}
        if "config-file" in etcd.flags:
            # etcd's sample configuration file sets no data directory, so fall back to NAME.etcd as etcd does.
            defaults.setdefault("data_dir", lambda: f"{ctx.params['name']}.etcd")
        ctx.default_map = {**(ctx.default_map or {}), **defaults}
        return etcd.arguments

    def parse_args(self, ctx: click.Context, args: list[str]) -> list[str]:
        if ctx.resilient_parsing or not set(ctx.help_option_names).isdisjoint(args):
            return super().parse_args(ctx, args)
        try:
            return super().parse_args(ctx, self._read_etcd_settings(ctx, args))
        except click.MissingParameter as error:
            # Report only the variables with unknown names. `find_suspects` also looks for variables that were meant to
            # supply an unset setting, but `given=_SETTINGS` disables that search. `node` can be empty, because only
            # that search uses it.
            suspects = environment.find_suspects(
                _SETTINGS,
                given=_SETTINGS,
                node="",
                environment=os.environ,
                flag_of_variable=etcd_settings.flag_of_variable,
                second_names=_SECOND_NAMES,
            )
            hints = [suspect.text for suspect in suspects]
            text = ". ".join(filter(None, [error.format_message().rstrip("."), *hints]))
            raise click.UsageError(text, ctx) from error
        except click.BadParameter as error:
            hint = _origin_hint(ctx, (error.param and error.param.name) or "", error.message)
            raise click.BadParameter(error.message + hint, ctx, error.param) from error


@click.pass_context
def _run(ctx: click.Context, /, config: Path | None, **values: Any) -> None:
    # `config` is the path from --config. `_read_config_file` has already merged that file into `values`.
    if not __debug__:
        # Safety depends on assertions: they stop a node with corrupt state before that state reaches other nodes.
        raise click.ClickException("a node does not run under python -O or PYTHONOPTIMIZE, which disable assertions")
    etcd = ctx.meta[_ETCD_SETTINGS]
    if (
        "heartbeat-interval" in etcd.flags
        and ctx.get_parameter_source("election_ms") is ParameterSource.DEFAULT
        and values["election_ms"] < 5 * values["heartbeat_ms"]
    ):
        # The user has set etcd's heartbeat-interval, and raftkv's default election timeout is too short for it. The
        # configuration was written for etcd, so use etcd's longer default.
        values["election_ms"] = _ETCD_ELECTION_MS
    try:
        node_config = _node_config(values)
        warnings = _check_environment(ctx, node_config)
        with explain_missing_package("running a node"):
            _import_structlog_without_rich()
            from raftkv.server import node
        ctx.exit(node.run(node_config, warnings, etcd.notes))
    except ConfigError as error:
        flag = "--" + error.field.replace("_", "-")
        hint = _origin_hint(ctx, error.field, error.problem)
        raise click.UsageError(f"{flag}: {error.problem}{hint}", ctx) from error


def _import_structlog_without_rich() -> None:
    """Import structlog while preventing it from importing rich, which is slow and which a node's log never uses."""
    if "rich" not in sys.modules:
        sys.modules["rich"] = None  # type: ignore[assignment]  # makes `import rich` fail
        try:
            import structlog  # noqa: F401
        finally:
            del sys.modules["rich"]


command = _NodeCommand(
    "node",
    callback=_run,
    params=[
        click.Option(
            ["--config"],
            type=click.Path(exists=True, dir_okay=False, path_type=Path),
            envvar=_ENVIRONMENT_PREFIX + "CONFIG",
            is_eager=True,
            callback=_read_config_file,
            help="A TOML file with any of these settings; flags and environment variables override it.",
        ),
        # This option is declared here for --help. `etcd_settings.read` reads its value.
        click.Option(
            ["--config-file"],
            type=click.Path(),
            expose_value=False,
            help="etcd's YAML configuration file. It overrides ETCD_* variables, and is overridden by --config.",
        ),
        *(_option_for_field(field) for field in fields(NodeConfig)),
    ],
    help="Run one node.\n\nEach setting can also be set by an environment variable, such as RAFTKV_DATA_DIR. "
    "The flags and ETCD_* variables of etcd 3.4 to 3.7 are understood too.",
    short_help="Run one node.",
    context_settings={"max_content_width": 120},
)
