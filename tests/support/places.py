"""How each place of cluster/ starts a node: the command and the environment, as the place reads them from its files."""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from typing import Any

import yaml

from tests.support import ROOT

FOLDER = ROOT / "cluster"
DOCKERFILE = FOLDER / "Dockerfile"
COMPOSE = FOLDER / "compose.yaml"
KUBERNETES = FOLDER / "kubernetes.yaml"
UNIT = FOLDER / "raftkv.service"
UNIT_SETTINGS = FOLDER / "raftkv.env"
NAMESPACE = "default"


@dataclass(frozen=True)
class Start:
    """One start of a node."""

    command: tuple[str, ...]
    environment: Mapping[str, str]


def kubernetes() -> dict[str, dict[str, Any]]:
    """The manifests, by kind and name: "Service/raftkv"."""
    documents = list(yaml.safe_load_all(KUBERNETES.read_text()))
    found = {f"{each['kind']}/{each['metadata']['name']}": each for each in documents}
    assert len(found) == len(documents)
    return found


def container() -> dict[str, Any]:
    """The one container of the StatefulSet's pods."""
    [only] = kubernetes()["StatefulSet/raftkv"]["spec"]["template"]["spec"]["containers"]
    return only  # type: ignore[no-any-return]


def pod(ordinal: int, *, first_start: bool = False) -> Start:
    """What the kubelet runs in a pod of the StatefulSet."""
    facts = {"metadata.name": f"raftkv-{ordinal}", "metadata.namespace": NAMESPACE}
    environment: dict[str, str] = {}
    for variable in container()["env"]:
        source = variable.get("valueFrom")
        if source and (reference := source.get("configMapKeyRef")):
            assert reference["optional"]
            if first_start:
                pattern = f"create configmap {reference['name']} --from-literal={reference['key']}=(\\w+)"
                environment[variable["name"]] = _from_readme(pattern)
            continue
        value = facts[source["fieldRef"]["fieldPath"]] if source else _expand(variable["value"], environment)
        environment[variable["name"]] = value
    return Start(tuple(_expand(word, environment) for word in container()["command"]), environment)


def service(name: str, *, first_start: bool = False) -> Start:
    """What Docker runs for a service of the compose file."""
    state = _from_readme(r"FIRST_START=(\w+) docker compose") if first_start else r"\1"
    text = re.sub(r"\$\{FIRST_START:-(\w+)\}", state, COMPOSE.read_text())
    assert "$" not in text, "compose would replace other variables, which this does not"
    settings = yaml.safe_load(text)["services"][name]
    entrypoint = re.findall(r'^ENTRYPOINT \["(\w+)"\]$', DOCKERFILE.read_text(), re.MULTILINE)
    return Start((*entrypoint, *settings["command"]), settings["environment"])


def unit(replaced: Mapping[str, str], *, first_start: bool = False) -> Start:
    """What systemd runs on a machine.

    Args:
        replaced: text of the file of settings, and what the operator of that machine writes instead.
    """
    lines = [line.partition("=")[::2] for line in UNIT.read_text().splitlines()]
    environment = dict(value.replace("%S", "/var/lib").split("=", 1) for key, value in lines if key == "Environment")
    own = UNIT_SETTINGS.read_text()
    for old, new in replaced.items():
        assert old in own
        own = own.replace(old, new)
    if first_start:
        last_file = [value for key, value in lines if key == "EnvironmentFile"][-1]
        own += _from_readme(f"echo (\\S+) > {last_file.removeprefix('-')}")
    environment.update(line.split("=", 1) for line in own.splitlines() if line and not line.startswith("#"))
    [command] = [value for key, value in lines if key == "ExecStart"]
    return Start(tuple(shlex.split(command)), environment)


def machine(number: int, *, first_start: bool = False) -> Start:
    """What systemd runs on the first, second, … machine, with the names that the file of settings gives them."""
    names = {"NAME=n1": f"NAME=n{number}", "CLIENT=n1.": f"CLIENT=n{number}.", "PEER=n1.": f"PEER=n{number}."}
    return unit(names, first_start=first_start)


def added_machine(number: int) -> Start:
    """The same on a machine that is added later: it has the line RAFTKV_JOIN instead of RAFTKV_INITIAL_CLUSTER."""
    settings = {"RAFTKV_INITIAL_CLUSTER=": "#RAFTKV_INITIAL_CLUSTER=", "#RAFTKV_JOIN": "RAFTKV_JOIN"}
    names = {"NAME=n1": f"NAME=n{number}", "CLIENT=n1.": f"CLIENT=n{number}.", "PEER=n1.": f"PEER=n{number}."}
    return unit(settings | names)


def _from_readme(pattern: str) -> str:
    """What the operator types for the first start: the group of `pattern` in the README."""
    [found] = re.findall(pattern, (FOLDER / "README.md").read_text())
    return str(found)


def _expand(text: str, environment: Mapping[str, str]) -> str:
    """Replace $(NAME) as Kubernetes does: an unknown name stays, and $$ is a plain $."""
    return re.sub(r"\$(\$|\((\w+)\))", lambda found: environment.get(found[2], found[0]) if found[2] else "$", text)
