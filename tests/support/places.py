"""Works out the command and the environment with which Kubernetes, Docker Compose and systemd would start a node.

The files in cluster/ and the documentation are the real ones. The three tools do not run: this module imitates how they
read those files. `first_start` adds what the documentation tells an operator to set for a new cluster.
"""

from __future__ import annotations

import re
import shlex
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path
from string import Template
from typing import Any

import yaml

from tests.support import ROOT

FOLDER = ROOT / "cluster"
DOCKERFILE = FOLDER / "Dockerfile"
COMPOSE = FOLDER / "compose.yaml"
KUBERNETES = FOLDER / "kubernetes.yaml"
UNIT = FOLDER / "raftkv.service"
UNIT_SETTINGS = FOLDER / "raftkv.env"
PRODUCTION = ROOT / "docs" / "operate" / "production.md"
README = FOLDER / "README.md"
NAMESPACE = "default"


@dataclass(frozen=True)
class Start:
    """The command and the environment of one start of a node."""

    command: tuple[str, ...]
    environment: Mapping[str, str]


def kubernetes() -> dict[str, dict[str, Any]]:
    """Return the manifests by kind and name, such as "Service/raftkv"."""
    documents = list(yaml.safe_load_all(KUBERNETES.read_text()))
    found = {f"{each['kind']}/{each['metadata']['name']}": each for each in documents}
    assert len(found) == len(documents)
    return found


def container() -> dict[str, Any]:
    """Return the only container of the StatefulSet's pods."""
    [only] = kubernetes()["StatefulSet/raftkv"]["spec"]["template"]["spec"]["containers"]
    return only  # type: ignore[no-any-return]


def pod(ordinal: int, *, first_start: bool = False) -> Start:
    """Return what the kubelet runs in a pod of the StatefulSet."""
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
    """Return what Docker runs for a service of the compose file."""
    state = _from_readme(r"FIRST_START=(\w+) docker compose") if first_start else r"\1"
    text = re.sub(r"\$\{FIRST_START:-(\w+)\}", state, COMPOSE.read_text())
    assert "$" not in text, "compose would replace other variables, which this does not"
    settings = yaml.safe_load(text)["services"][name]
    entrypoint = re.findall(r'^ENTRYPOINT \["(\w+)"\]$', DOCKERFILE.read_text(), re.MULTILINE)
    return Start((*entrypoint, *settings["command"]), settings["environment"])


def production_commands() -> dict[str, list[str]]:
    """Return the blocks of commands on the production page, by heading and without their prompts."""
    return commands_of(PRODUCTION)


def commands_of(page: Path) -> dict[str, list[str]]:
    """Return the blocks of commands on a page, by heading and without their prompts."""
    sections = (section.partition("\n") for section in re.split(r"\n##+ ", page.read_text())[1:])
    return {
        heading: [re.sub(r"(?m)^\$ ", "", block) for block in re.findall(r"(?s)```console\n(.*?)```", text)]
        for heading, _, text in sections
    }


def machine(number: int, *, first_start: bool = False) -> Start:
    """Return what systemd runs on machine `number` of the production page. Machines after the third are joiners."""
    page = PRODUCTION.read_text()
    lines = [line.partition("=")[::2] for line in UNIT.read_text().splitlines()]
    environment = dict(value.replace("%S", "/var/lib").split("=", 1) for key, value in lines if key == "Environment")
    [appended] = re.findall(r"(?s)raftkv\.env <<END &&\n(.*?)END", page)
    hosts = {f"N{each}": f"n{each}.example.net" for each in (1, 2, 3)}
    own = UNIT_SETTINGS.read_text()
    own += Template(appended).substitute(hosts, NAME=f"n{number}", ADDRESS=f"n{number}.example.net")
    if number > len(hosts):
        [join] = re.findall(r"`(RAFTKV_JOIN=.+?)`", page)
        own = re.sub("RAFTKV_INITIAL_CLUSTER=.*", Template(join).substitute(hosts), own)
    if first_start:
        last_file = [value for key, value in lines if key == "EnvironmentFile"][-1]
        own += re.findall(f"echo (\\S+) > {last_file.removeprefix('-')}", page)[0]
    environment.update(line.split("=", 1) for line in own.splitlines() if line and not line.startswith("#"))
    [command] = [value for key, value in lines if key == "ExecStart"]
    return Start(tuple(shlex.split(command)), environment)


def _from_readme(pattern: str) -> str:
    """Return the group of `pattern` in the README, where the pattern must match exactly once."""
    [found] = re.findall(pattern, README.read_text())
    return str(found)


def _expand(text: str, environment: Mapping[str, str]) -> str:
    """Replace $(NAME) as Kubernetes does: an unknown name stays, and $$ is a plain $."""
    return re.sub(r"\$(\$|\((\w+)\))", lambda found: environment.get(found[2], found[0]) if found[2] else "$", text)
