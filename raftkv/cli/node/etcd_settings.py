"""Reads etcd's flags, variables and YAML file, and turns them into settings of a node as `etcd_flags` says.

The command line overrides the file, which overrides the variables.
"""

from __future__ import annotations

import contextlib
import difflib
import re
from collections.abc import Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import TYPE_CHECKING, Final, NamedTuple

import click

from raftkv.cli.common.errors import explain_missing_package
from raftkv.cli.node import etcd_flags
from raftkv.cli.node.etcd_flags import Treatment
from raftkv.common.durations import parse_seconds
from raftkv.common.user_text import read_settings_text, split_list, unquoted

if TYPE_CHECKING:
    from raftkv.cli.node.etcd_yaml import Entry

_DEFAULT_NAME: Final = "default"
_DEFAULT_CLUSTER: Final = "default=http://localhost:2380"
_SHARED_TLS_KEYS: Final = (
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "client-cert-auth",
    "auto-tls",
    "client-cert-file",
    "client-key-file",
)
# For each section of etcd's YAML file, the flag that corresponds to each key in that section.
_SECTIONS: Final = {
    "client-transport-security": {
        **{key: key for key in _SHARED_TLS_KEYS},
        # etcd has no flag --client-cert-allowed-cn, but raftkv does.
        "allowed-cn": "client-cert-allowed-cn",
        "allowed-hostname": "client-cert-allowed-hostname",
        "crl-file": "client-crl-file",
        "skip-client-san-verification": "peer-skip-client-san-verification",
    },
    "peer-transport-security": {
        **{key: f"peer-{key}" for key in (*_SHARED_TLS_KEYS, "crl-file", "skip-client-san-verification")},
        "allowed-cn": "peer-cert-allowed-cn",
        "allowed-hostname": "peer-cert-allowed-hostname",
    },
    "socket-options": {"reuse-address": "socket-reuse-address", "reuse-port": "socket-reuse-port"},
}


class Given(NamedTuple):
    """A flag's value, and its origin: the flag, variable or key of the YAML file in which the user has set it."""

    value: str
    origin: str


@dataclass(slots=True)
class EtcdSettings:
    """The node's settings that `read` has derived from etcd's flags, ETCD_* variables and YAML file.

    Attributes:
        arguments: the command line in click's syntax, without those flags of etcd that `raftkv node` lacks.
        defaults: the settings from the variables and the file, by the name of the flag of `raftkv node`.
        notes: a line for the log about each flag that changes nothing.
        flags: the flags of etcd that were given in any way.
    """

    arguments: list[str] = field(default_factory=list)
    defaults: dict[str, Given] = field(default_factory=dict)
    notes: list[str] = field(default_factory=list)
    flags: frozenset[str] = frozenset()


def read(arguments: Sequence[str], environment: Mapping[str, str], own_flags: Mapping[str, bool]) -> EtcdSettings:
    """Convert etcd's flags, ETCD_* variables and YAML file into a node's settings, following `etcd_flags.RULES`.

    Args:
        own_flags: the command's flags and their aliases, without dashes, and whether each is boolean. A boolean flag
            must have a `--no-` form.
    Raises:
        click.UsageError: a flag is refused, or a value or the file is invalid.
    """
    result = EtcdSettings()
    unknown_arguments: list[str] = []
    from_flags: dict[str, Given] = {}
    for flag, each in _read_arguments(arguments, own_flags, unknown_arguments):
        # Move a repeated flag to the end of the dict. If both a flag and its alias are given, the one that is used last
        # must win.
        from_flags.pop(flag, None)
        from_flags[flag] = each
    from_flags = _with_gates(from_flags)
    from_variables = _with_gates(dict(_read_variables(environment)))
    from_file: dict[str, Given] = {}
    if (file := from_flags.get("config-file", from_variables.get("config-file"))) and file.value:
        from_file = _with_gates(dict(_read_file(Path(file.value))))
        result.defaults["name"] = Given(_DEFAULT_NAME, "etcd's default")
    given = {flag: each for flag, each in (from_variables | from_file).items() if flag not in from_flags} | from_flags
    result.flags = frozenset(given)
    # As in etcd, an initial cluster of `_DEFAULT_CLUSTER` means "this node alone", whatever the node's name is. The
    # value is taken literally only if it is on the command line and the node's name is unset or "default".
    is_literal = "initial-cluster" in from_flags and ("name" not in given or given["name"].value == _DEFAULT_NAME)
    if "initial-cluster" in given and given["initial-cluster"].value == _DEFAULT_CLUSTER and not is_literal:
        del given["initial-cluster"]
    if (debug := given.pop("debug", None)) and _boolean(debug) == "true" and "log-level" not in from_flags:
        given["log-level"] = Given("debug", debug.origin)
    for flag, each in given.items():
        is_boolean = own_flags.get(flag, flag in etcd_flags.BOOLEANS)
        text = _boolean(each) if is_boolean else each.value
        rule = etcd_flags.RULE_BY_NAME.get(flag)
        if rule is not None and rule.treatment is not Treatment.SETTING:
            result.notes += _judge(flag, Given(text, each.origin), rule)
        elif flag == "config-file" or (value := etcd_flags.CONVERSIONS.get(flag, str)(text)) is None:
            continue
        elif flag not in from_flags:
            result.defaults[flag] = Given(value, each.origin)
        elif is_boolean:
            result.arguments.append(f"--{flag}" if value == "true" else f"--no-{flag}")
        else:
            result.arguments.append(f"--{flag}={value}")
    result.arguments += unknown_arguments
    return result


def flag_of_variable(variable: str) -> str | None:
    """Return the flag that an ETCD_* variable sets, or None.

    ETCD_VERSION sets no flag, because container images and scripts use that variable for their own purposes.
    """
    # A .env file may leave a byte-order mark or whitespace in the name.
    name = variable.strip("\ufeff \t")
    if not name.startswith("ETCD_") or not name.isupper() or name == "ETCD_VERSION":
        return None
    return etcd_flags.flag_named(name.removeprefix("ETCD_").lower().replace("_", "-"))


def _judge(flag: str, given: Given, rule: etcd_flags.Rule) -> list[str]:
    """Check an etcd flag that is not a raftkv setting, and return a list with at most one line for the node's log.

    Raise UsageError if raftkv refuses the flag's value.
    """
    if not given.value or given.value in rule.harmless:
        return []
    is_refused = rule.treatment is Treatment.REFUSED
    if flag in etcd_flags.CHECK_INTERVALS:
        if (seconds := parse_seconds(given.value)) is None:
            raise click.UsageError(f"{given.origin}: {given.value!r} is not a duration, such as 5m")
        is_refused = 0 < seconds < etcd_flags.CORRUPTION_CHECK_S
    if is_refused:
        raise click.UsageError(f"{given.origin} is not supported: {rule.text}")
    return [
        f"{given.origin} {'is always on' if rule.treatment is Treatment.ALWAYS_ON else 'has no effect'}: {rule.text}"
    ]


def _boolean(given: Given) -> str:
    if given.value.lower() in ("1", "t", "true", "y", "yes", "on"):
        return "true"
    if given.value.lower() in ("0", "f", "false", "n", "no", "off"):
        return "false"
    raise click.UsageError(f"{given.origin}: {given.value!r} must be true or false")


def _read_arguments(
    arguments: Sequence[str], own_flags: Mapping[str, bool], unknown: list[str]
) -> Iterator[tuple[str, Given]]:
    """Parse `arguments` in Go's syntax, and yield each known flag with its value. Append the rest to `unknown`.

    Go's syntax allows `-flag`, `--flag value` and `--flag=false`.
    """
    remaining = iter(arguments)
    for argument in remaining:
        name, has_value, value = re.sub(r"^--?", "", argument).partition("=")
        if argument.startswith("--no-") and own_flags.get(negated := argument.removeprefix("--no-")):
            yield negated, Given("false", argument)
            continue
        flag = name if name in own_flags else etcd_flags.flag_named(name)
        if flag is None or not argument.startswith("-"):
            unknown.append(argument)
            continue
        if has_value:
            yield flag, Given(value, f"--{name}")
        elif own_flags.get(flag, flag in etcd_flags.BOOLEANS):
            yield flag, Given("true", f"--{name}")
        elif (next_argument := next(remaining, None)) is not None:
            yield flag, Given(next_argument, f"--{name}")
        else:
            raise click.UsageError(f"Option '--{name}' requires an argument.")


def _read_variables(environment: Mapping[str, str]) -> Iterator[tuple[str, Given]]:
    for variable, value in sorted(environment.items()):
        if (flag := flag_of_variable(variable)) and unquoted(value):
            yield flag, Given(unquoted(value), variable)


def _with_gates(given: dict[str, Given]) -> dict[str, Given]:
    """Replace the flag `feature-gates` with an entry for each of its gates."""
    text, origin = given.pop("feature-gates", ("", ""))
    for part in split_list(re.sub(r"\s*=\s*", "=", text)):
        gate, _, value = part.partition("=")
        if gate not in etcd_flags.FEATURE_GATES:
            known = ", ".join(sorted(etcd_flags.FEATURE_GATES))
            raise click.UsageError(f"{origin}: unknown feature gate {gate!r}; the gates are {known}")
        given[gate] = Given(value, f"{gate} in {origin}")
    return given


def _read_file(path: Path) -> Iterator[tuple[str, Given]]:
    """Yield each flag that etcd's YAML file sets, with its value.

    As in etcd, a boolean may also be written `y`, `n`, `yes`, `no`, `on` or `off`, and a leading zero makes a number
    octal. A value that is empty, `null` or `~` is skipped, so the setting keeps its default. Unlike etcd, raftkv
    accepts a number or boolean in quotes, and an unquoted number where it expects text.
    """
    for keys, value, line in _leaves(_load_yaml(path), ()):
        origin = f"{'.'.join(keys)} in {path}"
        section = _SECTIONS.get(keys[0], {})
        flag = etcd_flags.flag_named(keys[0]) if len(keys) == 1 else section.get(".".join(keys[1:]))
        if keys[0] == "discovery-config":
            flag = "discovery-endpoints"
        if flag is None:
            # etcd ignores an unknown key. raftkv rejects it, because it may be a misspelling of a setting that enables
            # a protection.
            matches = difflib.get_close_matches(
                keys[-1 if section else 0], section or [*etcd_flags.FLAGS, *_SECTIONS], 1
            )
            raise click.UsageError(
                f"{origin} is not a setting of etcd"
                + "".join(f"; did you mean {m!r}?" for m in matches)
                + f" (line {line})"
            )
        # Reject NUL and surrogates, which an escape in the YAML file can produce, but which no path can contain.
        if re.search("[\0\ud800-\udfff]", value):
            raise click.UsageError(f"{origin}: {value!r} has an invalid escape; put backslashes in single quotes")
        # Templates write large integers in scientific notation, such as 8e+09.
        if re.fullmatch(r"\d(\.\d+)?e\+\d\d?", value):
            value = str(int(float(value)))
        if flag in etcd_flags.NUMBERS:
            value = _whole_number(value)
        if flag in etcd_flags.DURATIONS and re.fullmatch(r"[0-9]{1,19}", value):
            value = f"{int(value) / 1e9:f}s"
        yield flag, Given(value, origin)


def _whole_number(text: str) -> str:
    """Convert YAML's spellings of a whole number, such as 0x10, 010, 1_000 or 1e3. Return other text unchanged."""
    digits = text.replace("_", "")
    with contextlib.suppress(ValueError):
        return str(int(digits, 8 if re.fullmatch(r"[-+]?0[0-7]+", digits) else 0))
    with contextlib.suppress(ValueError):
        if float(digits).is_integer():
            return str(int(float(digits)))
    return text


def _load_yaml(path: Path) -> dict[str, Entry]:
    with explain_missing_package("reading --config-file"):
        from raftkv.cli.node import etcd_yaml
    try:
        content = etcd_yaml.load(read_settings_text(path))
    except (OSError, ValueError) as error:
        raise click.UsageError(f"--config-file: {path} cannot be read: {error}") from None
    if not isinstance(content, dict):
        raise click.UsageError(
            f"--config-file: {path} must be etcd's YAML, with lines such as `name: n1`; for TOML, use --config"
        )
    return {key: entry for key, entry in content.items() if not _is_template(key, entry)}


def _is_template(key: str, entry: Entry) -> bool:
    """Return whether a top-level YAML key exists only to define anchors, and is not a setting or a misspelt one.

    A key that begins with `x-`, `.` or `_` always counts as such a key. Any other key must define an anchor.
    """
    if key.startswith(("x-", ".", "_")):
        return True
    if not entry.has_anchor or etcd_flags.flag_named(key):
        return False
    return not difflib.get_close_matches(key, [*etcd_flags.FLAGS, *_SECTIONS, "discovery-config"], 1, cutoff=0.9)


def _leaves(entries: dict[str, Entry], parents: tuple[str, ...]) -> Iterator[tuple[tuple[str, ...], str, int]]:
    """Yield (path of keys, value, line number) for each value in the YAML mapping that is not empty.

    A list becomes comma-separated text.
    """
    for key, (value, line, _) in entries.items():
        keys = (*parents, key)
        if isinstance(value, dict) and not parents:
            yield from _leaves(value, keys)
            continue
        items = value if isinstance(value, list) else [value]
        if not all(isinstance(item, str) for item in items):
            raise click.UsageError(f"--config-file: {'.'.join(keys)} must be a value or a list of values (line {line})")
        if text := ",".join(str(item) for item in items if item):
            yield keys, text, line
