"""The names of raftkv's environment variables, and checks that find misspelt ones.

If a variable is misspelt, its setting is missing, and a node without --initial-cluster forms a cluster of its own.
Therefore `raftkv node` checks every variable whose name begins with RAFTKV:

the variable is                                          result
known, or set by Kubernetes or Docker                    nothing
similar to a setting that is not given                   the first start is refused; a node with data only warns
a list of members with this node in it, while            the first start is refused; a node with data only warns
--initial-cluster and --join are missing
any other                                                a warning

A node that has data starts in any case: it knows its cluster, and an upgrade must not stop it.
"""

from __future__ import annotations

import difflib
import os
import re
from collections.abc import Collection, Mapping
from dataclasses import dataclass

from raftkv.user_text import split_list, unquoted

PREFIX = "RAFTKV_"
# Names without RAFTKV_. The settings of a node are not among them.
_CLIENT_VARIABLES = ("ENDPOINTS", "OUTPUT", "TIMEOUT", "CACERT", "CERT", "KEY", "USER", "PASSWORD")
# LIFELINE is set for a node by its supervisor; LOCK_KEY, FENCE and GUARD are set by `lock` for the command it runs.
_COMMAND_VARIABLES = (*_CLIENT_VARIABLES, "CLUSTER_DIR", "DEBUG", "LIFELINE", "LOCK_KEY", "FENCE", "GUARD")
# They hold users' keys or passwords, which may have quotes.
_NOT_UNQUOTED = frozenset(("RAFTKV_LOCK_KEY", "RAFTKV_GUARD", "RAFTKV_PASSWORD", "ETCDCTL_PASSWORD"))
# Kubernetes sets these for each service of a pod's namespace, and Docker for each linked container.
_SERVICE_NAME = re.compile(r"(\w+_)?(SERVICE_(HOST|PORT(_\w+)?)|PORT_\d+_(TCP|UDP|SCTP)(_(PROTO|PORT|ADDR))?|ENV_\w+)")
_SERVICE_URL = re.compile(r"(tcp|udp|sctp)://.*")  # the value of RAFTKV_PORT if Kubernetes or Docker sets it
_SIMILARITY = 0.8  # from 0 to 1, as difflib measures it; less similar names are not suggested
_ETCD_PREFIX = "ETCD_"


@dataclass(frozen=True, slots=True)
class SuspectVariable:
    """A variable that looks like a setting but is not read."""

    name: str
    text: str
    """What is wrong with it, for the user."""
    harms: bool
    """Whether the user meant a setting that is now missing. If so, the node's first start is refused."""


def unquote_values() -> None:
    """Remove quotes and blanks that an env file left around the values of raftkv's and etcdctl's variables."""
    for name, value in list(os.environ.items()):
        if name.startswith((PREFIX, "ETCDCTL_")) and name not in _NOT_UNQUOTED and unquoted(value) != value:
            os.environ[name] = unquoted(value)


def find_suspects(
    settings: Collection[str], given: Collection[str], node: str, environment: Mapping[str, str]
) -> list[SuspectVariable]:
    """The variables that may have been meant as settings of a node.

    Args:
        settings: the names of all settings that a node has, such as `initial_cluster`.
        given: the names of those that have a value.
        node: the node's name.
        environment: the variables to check.
    """
    known = {name.upper(): name for name in settings}
    forms_own_cluster = not {"initial_cluster", "join"} & set(given)
    suspects = []
    for variable, value in sorted(environment.items()):
        upper = variable.strip("\ufeff \t").upper()  # an env file may leave a byte-order mark or blanks
        if upper.startswith(_ETCD_PREFIX) and forms_own_cluster and _names_members(value, node):
            text = f"{variable} is etcd's, and is not read; raftkv's is {PREFIX}INITIAL_CLUSTER"
            suspects.append(SuspectVariable(variable, text, harms=True))
            continue
        if not upper.startswith(PREFIX.rstrip("_")):
            continue
        word = upper.removeprefix(PREFIX.rstrip("_")).removeprefix("_")  # the name without RAFTKV_
        is_service = _SERVICE_NAME.fullmatch(word) or (word.endswith("PORT") and _SERVICE_URL.fullmatch(value))
        if variable == PREFIX + word and (word in known or word in _COMMAND_VARIABLES or is_service):
            if not value and forms_own_cluster and word in ("INITIAL_CLUSTER", "JOIN"):
                suspects.append(SuspectVariable(variable, f"{variable} is empty, as if it were not set", harms=False))
            continue
        nearest = _nearest(word, known)
        if forms_own_cluster and _names_members(value, node):
            nearest = "INITIAL_CLUSTER"
        harms = nearest is not None and known[nearest] not in given
        hint = f"; did you mean {PREFIX}{nearest}?" if nearest else "; `raftkv node --help` has the settings"
        suspects.append(SuspectVariable(variable, f"{variable!r} is no variable of raftkv's{hint}", harms))
    return suspects


def misspelling_warnings(given: Collection[str], environment: Mapping[str, str]) -> list[str]:
    """Warnings about variables that may have been meant as options of a client command.

    Args:
        given: options that have a value already, such as `endpoints`. None of the warnings suggests their variables.
        environment: the variables to check.
    """
    missing = [name for name in _CLIENT_VARIABLES if name.lower() not in given and not environment.get(PREFIX + name)]
    warnings = []
    for variable in sorted(environment):
        word = variable.removeprefix(PREFIX)
        if word != variable and word not in _COMMAND_VARIABLES and (nearest := _nearest(word, missing, 0.85)):
            warnings.append(f"{variable} is no variable of raftkv's; did you mean {PREFIX}{nearest}?")
    return warnings


def etcd_hint(setting: str, environment: Mapping[str, str]) -> str:
    """A hint for a missing setting if etcd's variable for it is set. Otherwise empty."""
    name = _ETCD_PREFIX + setting.upper()
    return f"{name} is etcd's, and is not read; raftkv's is {PREFIX}{setting.upper()}" if environment.get(name) else ""


def _nearest(word: str, known: Collection[str], cutoff: float = _SIMILARITY) -> str | None:
    """The one of the `known` names that is most similar to `word`, ignoring underscores. None if none is similar."""
    names = {name.replace("_", ""): name for name in known}
    matches = difflib.get_close_matches(word.replace("_", ""), names, 1, cutoff)
    return names[matches[0]] if matches else None


def _names_members(value: str, node: str) -> bool:
    """Whether a value is a list of members that includes this node. Such a value can only be for --initial-cluster."""
    parts = [part.partition("=") for part in split_list(value)]
    return any(name == node for name, _, _ in parts) and all(":" in address for _, _, address in parts)
