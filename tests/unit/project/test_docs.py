"""The pages of docs/ agree with the code and with one another: settings, health reasons, events, paths and links."""

from __future__ import annotations

import configparser
import importlib
import inspect
import re
import runpy
import textwrap
from collections.abc import Iterator
from dataclasses import MISSING, fields
from pathlib import Path

import click
import pytest

import raftkv
from raftkv.cli import cli
from raftkv.cli.common import environment
from raftkv.cli.node import etcd_flags
from raftkv.common.conditions import BY_REASON
from raftkv.server.settings.config import NodeConfig
from tests.support import ROOT
from tests.support.pages import anchors

PAGES = sorted([ROOT / "README.md", *ROOT.glob("docs/**/*.md"), *ROOT.glob("[!.]*/README.md")])
OPERATING = (ROOT / "docs" / "operate" / "configuration.md").read_text()
MONITORING = (ROOT / "docs" / "operate" / "monitoring.md").read_text()
CLI = (ROOT / "docs" / "build" / "cli.md").read_text()
PATH = re.compile(r"`((?:raftkv|tests|bench|docs|examples|cluster|proto|scripts|constraints)/[\w./-]*)`")
MODULE = re.compile(r"`(raftkv(?:\.[a-z_][a-z0-9_]*)+)`")
NO_MODULES = {"raftkv.v1", "raftkv.service", "raftkv.env"}
LINK = re.compile(r"\]\(([^)\s]+)\)")
COMMAND = re.compile(r"(?:^ *\$ |^ {2}|^ {4}|`)raftkv ([a-z][^`#|;&\n]*)", re.MULTILINE)


def settings() -> str:
    """The tables of a node's settings, as docs/operate/configuration.md has to have them."""
    heading_before = {
        "name": "Addresses and membership",
        "cert_file": "TLS",
        "tick_ms": "Timing",
        "max_request_bytes": "Requests and memory",
        "auth_token": "Authentication",
        "apply_lag_max": "Health",
        "snapshot_entries": "Storage",
        "log_level": "Logging",
    }
    lines = []
    for each in fields(NodeConfig):
        rule = each.metadata
        if heading := heading_before.get(each.name):
            lines += ["", f"### {heading}", "", "| Setting | Default | Description |", "|---|---|---|"]
        names = f"`--{each.name.replace('_', '-')}`"
        if "etcd" in rule:
            names += f", `--{rule['etcd']}`"
        default = rule.get("duration", each.default)
        if default is MISSING:
            default = "" if each.default_factory is not MISSING else "required"
        elif isinstance(default, int) and not isinstance(default, bool):
            default = f"{default:,}"
        if "unit" in rule:
            default = f"{default} {rule['unit']}"
        text = re.sub(r"--[a-z-]+", r"`\g<0>`", rule["help"])
        lines.append(f"| {names} | {default if default is not False else 'off'} | {text} |".replace("|  |", "| |"))
    return "\n".join(lines)


def test_every_setting_of_a_node_is_in_the_table() -> None:
    assert settings() in OPERATING, f"the table in docs/operate/configuration.md must be:\n{settings()}"


def etcd_lists() -> str:
    """The lists of etcd's flags, as docs/operate/etcd-flags.md has to have them."""
    blocks = []
    for treatment in etcd_flags.Treatment:
        blocks.append(f"## {treatment.value.capitalize()}")
        for rule in etcd_flags.RULES:
            if rule.treatment is treatment:
                names = ", ".join(f"`{name}`" for name in rule.names.split())
                text = re.sub(r"--[a-z-]+", r"`\g<0>`", rule.text)
                blocks.append(textwrap.fill(f"{names}: {text}.", 120, break_on_hyphens=False))
    return "\n\n".join(blocks)


def test_every_flag_of_etcd_is_listed() -> None:
    page = (ROOT / "docs" / "operate" / "etcd-flags.md").read_text()
    assert etcd_lists() in page, f"the lists in docs/operate/etcd-flags.md must be:\n{etcd_lists()}"


def test_every_reason_not_to_serve_is_explained() -> None:
    assert not [reason for reason in BY_REASON if f"`{reason}`" not in MONITORING]


def test_events_in_the_table_are_in_the_code() -> None:
    table = MONITORING[MONITORING.index("| Event |") :].split("\n\n")[0]
    events = re.findall(r"`([a-z_]+)`", "".join(line.split("|")[1] for line in table.splitlines()))
    code = "".join(path.read_text() for path in (ROOT / "raftkv").rglob("*.py"))
    assert len(events) > 10
    assert not [event for event in events if f'"{event}"' not in code]


def test_every_variable_of_the_commands_is_explained() -> None:
    internal = {"LIFELINE"}
    names = {f"RAFTKV_{name}" for name in environment._NON_NODE_VARIABLES if name not in internal}
    assert not [name for name in sorted(names) if f"`{name}`" not in CLI]


def test_every_option_and_error_of_the_sdk_is_explained() -> None:
    page = (ROOT / "docs" / "build" / "client.md").read_text()
    options = set(inspect.signature(raftkv.AsyncClient).parameters)
    exported = [getattr(raftkv, name) for name in raftkv.__all__]
    errors = {each.__name__ for each in exported if inspect.isclass(each) and issubclass(each, raftkv.RaftkvError)}
    assert not [name for name in sorted(options | errors) if f"`{name}`" not in page]


@pytest.mark.parametrize("name", ["raftkv", "raftkv.recipes", "raftkv.local", "raftkv.testing.checkers"])
def test_the_reference_finds_the_sections_of_docstrings(name: str) -> None:
    """Without a blank line before its heading, the site shows a section as running text."""
    module = importlib.import_module(name)
    shown = [getattr(module, each) for each in module.__all__]
    for kind in list(filter(inspect.isclass, shown)):
        shown += [member for each, member in inspect.getmembers(kind) if not each.startswith("_")]
    heading = re.compile(r"\S\n(Args|Attributes|Returns|Yields|Raises):\n")
    assert not [each for each in shown if heading.search(inspect.getdoc(each) or "")]


def test_the_index_and_the_site_list_every_page() -> None:
    index, site = (ROOT / "docs" / "index.md").read_text(), (ROOT / "mkdocs.yml").read_text()
    pages = [str(path.relative_to(ROOT / "docs")) for path in ROOT.glob("docs/*/*.md")]
    assert not [page for page in pages if f"]({page})" not in index or page not in site]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_what_a_page_names_is_there(page: Path) -> None:
    text = page.read_text()
    lost = [path for path in PATH.findall(text) if not (ROOT / path).exists()]
    lost += [link for link in LINK.findall(text) if not _leads_somewhere(page, link)]
    lost += [name for name in set(MODULE.findall(text)) - NO_MODULES if not _is_importable(name)]
    assert not lost


@pytest.mark.parametrize("name", ["CHANGELOG.md", "CONTRIBUTING.md", "SECURITY.md"])
def test_links_into_the_manual_lead_somewhere(name: str) -> None:
    page = ROOT / name
    assert not [link for link in LINK.findall(page.read_text()) if not _leads_somewhere(page, link)]


@pytest.mark.parametrize("page", PAGES, ids=lambda page: str(page.relative_to(ROOT)))
def test_commands_and_their_options_exist(page: Path) -> None:
    text = page.read_text().replace("\\\n", " ")
    assert not [words for words in COMMAND.findall(text) if not _is_command(words.split(" -- ")[0].split())]


def test_what_the_code_says_of_pages_is_true() -> None:
    files = [ROOT / "pyproject.toml"]
    for folder in ("raftkv", "tests", "bench", "scripts", "proto", "examples", "cluster"):
        files += [path for path in (ROOT / folder).rglob("*") if path.is_file() and path.suffix != ".pyc"]
    assert not list(_lost_pages(files))


def _lost_pages(files: list[Path]) -> Iterator[str]:
    for path in files:
        for name in re.findall(r"\bdocs/[\w/-]+\.md", path.read_text(errors="ignore")):
            if not (ROOT / name).exists():
                yield f"{path.relative_to(ROOT)}: {name}"


def _leads_somewhere(page: Path, link: str) -> bool:
    if "://" in link:
        return True
    name, _, anchor = link.partition("#")
    target = (page.parent / name).resolve() if name else page
    if not target.exists() or not anchor:
        return target.exists()
    return anchor in anchors(target)


def _is_command(words: list[str]) -> bool:
    """Whether `raftkv` takes these words: commands, then options of the last one."""
    command: click.Command = cli
    context = click.Context(cli)
    for word in words:
        if word.startswith("--"):
            known = {name for each in command.get_params(context) for name in (*each.opts, *each.secondary_opts)}
            if word.partition("=")[0] not in known:
                return False
        elif isinstance(command, click.Group) and not word.startswith("-"):
            found = command.get_command(context, word)
            if found is None:
                return command is not cli and command.invoke_without_command
            command = found
    return True


def _is_importable(name: str) -> bool:
    """Whether it is a module, or a name in one."""
    module, _, member = name.rpartition(".")
    try:
        importlib.import_module(name)
    except ImportError:
        return hasattr(importlib.import_module(module), member)
    return True


def test_the_chart_and_the_ratios_agree_with_the_figures() -> None:
    chart = runpy.run_path(str(ROOT / "bench" / "chart.py"))
    assert (ROOT / "docs" / "images" / "performance.svg").read_text() == chart["draw"]() + "\n"
    rows = re.findall(r"\| ([\d,]+) \| ([\d,]+) \| (\d\.\d+) \|", chart["PAGE"].read_text().replace(",", ""))
    assert len(rows) >= 4
    assert not [row for row in rows if round(int(row[0]) / int(row[1]), 2) != float(row[2])]


def test_the_table_of_packages_is_in_the_order_of_the_checked_layers() -> None:
    contracts = configparser.ConfigParser()
    contracts.read_string((ROOT / ".importlinter").read_text())
    names = contracts["importlinter:contract:packages"]["layers"].replace("|", " ").split()
    table = re.findall(
        r"^\| `raftkv/(\w+)/`", (ROOT / "docs" / "internals" / "architecture.md").read_text(), re.MULTILINE
    )
    assert table == [name for name in names if (ROOT / "raftkv" / name).is_dir()]
