"""Lists raftkv's environment variables and detects misspelled variable names.

A typo can be dangerous. For example, a node that does not see RAFTKV_INITIAL_CLUSTER forms a new single-node cluster.
`raftkv node` therefore warns about unknown RAFTKV variables, unless Kubernetes or Docker generated them. The same
goes for ETCD_* variables that are no setting of etcd.

On a node's first start, an unknown variable is an error in two cases:

- Its name resembles the name of a setting, and that setting is not set. An example is RAFTKV_INITAL_CLUSTER.
- Its value looks like a member list that includes this node, but neither --initial-cluster nor --join is set.

If a node already has data, it knows its cluster, so these cases cause only a warning. An unknown variable therefore
never keeps a node from restarting after an upgrade.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass

from raftkv.common.user_text import split_list, unquoted

PREFIX = "RAFTKV_"
# A variable's *bare name* omits the RAFTKV_ prefix. These are the bare names of the client commands' options.
_CLIENT_VARIABLES = ("ENDPOINTS", "OUTPUT", "TIMEOUT", "CACERT", "CERT", "KEY", "USER", "PASSWORD")
# `_NON_NODE_VARIABLES` holds the names, without RAFTKV_, of all known variables that are not node settings.
# `raftkv cluster up` sets LIFELINE for the nodes that it starts, so that they exit when their parent process does.
# `raftkv lock` sets LOCK_KEY, FENCE (the fencing token) and GUARD (key and token combined) for its child command.
# `raftkv cron` sets these too, and JOB and JOB_TIME.
_CHILD_VARIABLES = ("LOCK_KEY", "FENCE", "GUARD", "JOB", "JOB_TIME")
_NON_NODE_VARIABLES = (*_CLIENT_VARIABLES, "CLUSTER_DIR", "DEBUG", "LEVELDB", "LIFELINE", *_CHILD_VARIABLES)
# These variables hold keys or passwords, in which quotes may be part of the value.
_VERBATIM_VARIABLES = ("RAFTKV_LOCK_KEY", "RAFTKV_GUARD", "RAFTKV_JOB", "RAFTKV_PASSWORD", "ETCDCTL_PASSWORD")
# Kubernetes services and Docker links generate variables such as RAFTKV_SERVICE_HOST.
# This pattern matches the bare names of such variables.
_GENERATED_NAME = re.compile(
    r"(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?|ENV_\w+)"
)
# Matches the value of RAFTKV_PORT if Kubernetes or Docker sets it.
_GENERATED_URL = re.compile(r"(tcp|udp|sctp)://.*")
# The minimum difflib ratio (0 to 1) for a "did you mean" suggestion.
_MIN_SIMILARITY = 0.8
_ETCD_PREFIX = "ETCD_"


@dataclass(frozen=True, slots=True)
class SuspectVariable:
    """A variable that looks like a node setting but has no effect."""

    name: str
    text: str
    """A description of the problem, for the user."""
    blocks_first_start: bool
    """Whether the variable was probably meant to supply a missing setting. If so, a new node refuses to start."""


def unquote_values() -> None:
    """Strip quotes and whitespace from raftkv's and etcdctl's variables. A .env file can leave both behind."""
    for name, value in list(os.environ.items()):
        if name.startswith((PREFIX, "ETCDCTL_")) and name not in _VERBATIM_VARIABLES and unquoted(value) != value:
            os.environ[name] = unquoted(value)


def find_suspects(
    settings: Collection[str],
    given: Collection[str],
    node: str,
    environment: Mapping[str, str],
    flag_of_variable: Callable[[str], str | None],
    second_names: Mapping[str, str] | None = None,
) -> list[SuspectVariable]:
    """Return the variables that were probably meant as node settings but have no effect.

    Args:
        settings: the names of all settings that a node has, such as `initial_cluster`.
        given: the names of the settings that the user has set.
        node: the node's name.
        environment: the variables to check.
        flag_of_variable: returns the flag of etcd that an ETCD_* variable sets, or None.
        second_names: maps etcd's names for flags, such as `listen_client_urls`, to raftkv's settings.
    """
    setting_by_bare_name = {name.upper(): name for name in settings}
    spellings = {name.upper(): setting.upper() for name, setting in (second_names or {}).items()}
    # Without either of these settings, a new node forms a single-node cluster.
    would_start_alone = not {"initial_cluster", "join"} & set(given)
    suspects = []
    for variable, value in sorted(environment.items()):
        # A .env file may leave a byte-order mark or whitespace in the name.
        normalized_name = variable.strip("\ufeff \t").upper()
        if normalized_name.startswith(_ETCD_PREFIX):
            if not (flag_of_variable(variable) or _is_generated(normalized_name.removeprefix(_ETCD_PREFIX), value)):
                is_member_list = would_start_alone and _is_member_list_with_node(value, node)
                hint = "; did you mean ETCD_INITIAL_CLUSTER?" if is_member_list else ""
                text = f"{variable!r} is not a setting of etcd, and is ignored{hint}"
                suspects.append(SuspectVariable(variable, text, blocks_first_start=is_member_list))
            continue
        if not normalized_name.startswith(PREFIX.rstrip("_")):
            continue
        bare_name = normalized_name.removeprefix(PREFIX.rstrip("_")).removeprefix("_")
        # Skip a correctly spelled variable that raftkv knows, or that Kubernetes or Docker has generated.
        if variable == PREFIX + bare_name and (
            bare_name in setting_by_bare_name or bare_name in _NON_NODE_VARIABLES or _is_generated(bare_name, value)
        ):
            if not value and would_start_alone and bare_name in ("INITIAL_CLUSTER", "JOIN"):
                suspects.append(
                    SuspectVariable(variable, f"{variable} is empty and is treated as unset", blocks_first_start=False)
                )
            continue
        suggestion = _closest_name(bare_name, setting_by_bare_name)
        # The variable can block a node's first start if it resembles raftkv's own name for a setting. A resemblance to
        # etcd's name for the setting (`spellings`) only improves the suggestion.
        may_block = suggestion is not None and setting_by_bare_name[suggestion] not in given
        suggestion = spellings.get(_closest_name(bare_name, [*setting_by_bare_name, *spellings]) or "", suggestion)
        if would_start_alone and _is_member_list_with_node(value, node):
            suggestion = "INITIAL_CLUSTER"
            may_block = True
        blocks_first_start = may_block and suggestion is not None and setting_by_bare_name[suggestion] not in given
        hint = f"; did you mean {PREFIX}{suggestion}?" if suggestion else "; `raftkv node --help` lists the settings"
        suspects.append(SuspectVariable(variable, f"{variable!r} is not a raftkv variable{hint}", blocks_first_start))
    return suspects


def misspelling_warnings(given: Collection[str], environment: Mapping[str, str]) -> list[str]:
    """Return a warning for each variable that looks like a misspelled option of a client command.

    Args:
        given: the options that already have a value, such as `endpoints`. These are never suggested.
        environment: the variables to check.
    """
    unset_names = [
        name for name in _CLIENT_VARIABLES if name.lower() not in given and not environment.get(PREFIX + name)
    ]
    warnings = []
    for variable in sorted(environment):
        bare_name = variable.removeprefix(PREFIX)
        if (
            bare_name != variable
            and bare_name not in _NON_NODE_VARIABLES
            and (suggestion := _closest_name(bare_name, unset_names, cutoff=0.85))
        ):
            warnings.append(f"{variable} is not a raftkv variable; did you mean {PREFIX}{suggestion}?")
    return warnings


def _is_generated(bare_name: str, value: str) -> bool:
    return bool(
        _GENERATED_NAME.fullmatch(bare_name) or (bare_name.endswith("PORT") and _GENERATED_URL.fullmatch(value))
    )


def _closest_name(bare_name: str, candidates: Collection[str], cutoff: float = _MIN_SIMILARITY) -> str | None:
    """Return the candidate most similar to `bare_name`, ignoring underscores, or None if there is no close match."""
    names = {name.replace("_", ""): name for name in candidates}
    matches = difflib.get_close_matches(bare_name.replace("_", ""), names, n=1, cutoff=cutoff)
    return names[matches[0]] if matches else None


def _is_member_list_with_node(value: str, node: str) -> bool:
    """Return whether `value` has the --initial-cluster format, "name=host:port,...", and includes `node`."""
    parts = [part.partition("=") for part in split_list(value)]
    return any(name == node for name, _, _ in parts) and all(":" in address for _, _, address in parts)
