"""The `doctor` command. `doctor_survey` queries the nodes, `doctor_findings` diagnoses, and this module prints."""

from __future__ import annotations

import dataclasses
import re
import shutil
import sys
import textwrap
from collections.abc import Iterator, Sequence
from typing import TYPE_CHECKING

import click

from raftkv.cli.common.hints import with_connection
from raftkv.cli.common.options import ClientCommand, Settings, client_command
from raftkv.cli.printing import output
from raftkv.cli.printing.answers import print_answer

if TYPE_CHECKING:
    from raftkv.cli.admin.doctor_records import Finding, Survey

_COLOURS = {"critical": "red", "warning": "yellow", "note": "cyan"}
_ABOUT_SILENT_NODES = (
    "quorum_lost",
    "no_leader",
    "no_quorum",
    "member_unreachable",
    "endpoint_unreachable",
    "read_failed",
)
_MEMBER_COLUMNS = ("name", "endpoint", "role", "version")


@click.command(cls=ClientCommand)
@client_command
def doctor(settings: Settings) -> int:
    """Check every member for problems and risks, and say how to fix them.

        raftkv doctor --endpoints 10.0.0.1:2379

    This example finds all members through one node, and prints each finding with its severity (critical, warning or
    note) and a fix. The exit code is 1 if there is a critical finding or a warning.

    The command changes nothing, and works even if the cluster has no leader. If authentication is enabled, run it as
    the user root.

    The suggested commands repeat your --endpoints, TLS and --user flags, without the password, so that you can paste
    them. For the local cluster in $RAFTKV_CLUSTER_DIR or the default directory, doctor suggests `raftkv cluster start`,
    `resume` or `heal`.

    With `-o json`, the output is one object with the following fields.

    `healthy` is true if the exit code is 0. `members` lists the `name`, `endpoint`, `role` and `version` of each
    member.

    `findings` lists the `name`, `severity`, `summary`, `remedy`, `members`, `details` and `manual` of each finding.

    `last_backup` has the fields `member` and `age_seconds`, or is null. Each entry of `running_backups` has `member`,
    `age_seconds`, `idle_seconds` (the time since the backup's client last read data), `sent_bytes` and `total_bytes`.

    `last_scrub` describes each member's latest scrub, which is a background check of its stored data. Each entry has
    `member`, `age_seconds`, `index`, `is_running` and `result`. The result is `agrees`, `differs`, `damaged`, `sound`
    (intact, but not compared with another member) or `none`.
    """
    from raftkv.cli.admin.doctor_backups import backup_line, last_backup, running_backups, running_lines
    from raftkv.cli.admin.doctor_findings import diagnose
    from raftkv.cli.admin.doctor_scrub import scrub_line, scrubs
    from raftkv.cli.admin.doctor_survey import survey_cluster

    survey = survey_cluster(settings)
    members = _member_rows(survey)
    findings = list(_for_this_terminal(diagnose(survey), survey))
    problem_count = sum(finding.severity != "note" for finding in findings)
    rows = (
        [
            _printable(cell)
            for cell in (
                each.severity,
                each.name,
                ", ".join(each.members),
                " ".join((each.summary, *each.details)),
                each.remedy,
            )
        ]
        for each in findings
    )
    print_answer(
        settings.output,
        simple=_lines(
            members, (backup_line(survey), *running_lines(survey), scrub_line(survey)), findings, problem_count
        ),
        json={
            "healthy": not problem_count,
            "members": [dict(zip(_MEMBER_COLUMNS, row, strict=True)) for row in members],
            "last_backup": dataclasses.asdict(backup) if (backup := last_backup(survey)) else None,
            "running_backups": [dataclasses.asdict(each) for each in running_backups(survey)],
            "last_scrub": [dataclasses.asdict(scrub) for scrub in scrubs(survey)],
            "findings": [dataclasses.asdict(finding) for finding in findings],
        },
        table=(("SEVERITY", "FINDING", "MEMBERS", "SUMMARY", "REMEDY"), rows),
    )
    return 1 if problem_count else 0


def _for_this_terminal(findings: Sequence[Finding], survey: Survey) -> Iterator[Finding]:
    """Yield the findings with remedies that the user can paste into this terminal.

    Each suggested command gets the connection flags of this command line. If a local cluster has stopped nodes or
    injected faults, the findings about unreachable nodes say how to undo that.
    """
    from raftkv.cli.printing.down_nodes import explain_trouble

    silent = {answer.address for answer in survey.answers if answer.status is None}
    lines, stopped = explain_trouble((answer.address for answer in survey.answers), silent)
    for finding in findings:
        remedies = [with_connection(finding.remedy)]
        if lines and finding.name in _ABOUT_SILENT_NODES:
            remedies = [*(f"{line}." for line in lines), *([] if silent <= stopped else remedies)]
        details = tuple(map(with_connection, finding.details))
        yield dataclasses.replace(finding, remedy=" ".join(remedies), details=details)


def _member_rows(survey: Survey) -> list[list[str]]:
    from raftkv.cli.admin.doctor_records import name_of
    from raftkv.cli.admin.node_tables import client_addresses, role_of, role_without_status
    from raftkv.client.for_cli import version_text

    rows = [[name, answer.address, role_of(status), version_text(status)] for name, status, answer in survey.nodes]
    refused = {answer.address for answer in survey.answers if answer.is_refused}
    for member in survey.members:
        if survey.answer_of(member) is None:
            role = role_without_status(member, refused)
            rows.append([name_of(member), next(iter(client_addresses(member)), ""), role, ""])
    return sorted(rows)


def _lines(
    members: list[list[str]], upkeep: Sequence[str], findings: Sequence[Finding], problem_count: int
) -> Iterator[str]:
    from raftkv.cli.admin.node_tables import role_table

    if members:
        titles = [column.upper() for column in _MEMBER_COLUMNS]
        # The JSON output keeps etcd's word for a member without a client address, although its node may be running.
        shown = [
            [name, endpoint, role.replace("unstarted", "unknown"), version] for name, endpoint, role, version in members
        ]
        yield from role_table(titles, [[cell or "-" for cell in row] for row in shown])
        yield ""
    if any(upkeep):
        yield from (*map(_printable, filter(None, upkeep)), "")
    for finding in findings:
        severity = output.style(finding.severity.upper().ljust(8), fg=_COLOURS[finding.severity], bold=True)
        where = _printable(f" on {', '.join(finding.members)}") if finding.members else ""
        yield f"{severity}  {output.style(_printable(finding.name), bold=True)}{where}"
        yield from _paragraph("", finding.summary)
        for detail in finding.details:
            yield from _paragraph("- ", detail)
        yield from _paragraph("Fix: ", finding.remedy)
        yield from (output.style(line, dim=True) for line in _paragraph("See: ", finding.manual))
        yield ""
    if problem_count:
        yield output.style(f"{problem_count} problem{'s' * (problem_count > 1)} found.", fg="red", bold=True)
    else:
        yield output.style("No problems found.", fg="green", bold=True)


def _paragraph(label: str, text: str) -> Iterator[str]:
    """Yield `text` as indented lines, which are wrapped if stdout is a terminal.

    A command in backticks stays on one line, so that it can be copied.
    """
    indent = " " * 10
    lines = textwrap.wrap(
        re.sub("`[^`]+`", lambda command: command[0].replace(" ", "\0"), _printable(text)),
        min(shutil.get_terminal_size().columns, 110) if sys.stdout.isatty() else sys.maxsize,
        initial_indent=indent + label,
        subsequent_indent=indent + " " * len(label),
        break_long_words=False,
        break_on_hyphens=False,
    )
    for line in lines:
        yield re.sub("`[^`]+`", lambda command: output.style(command[0], bold=True), line.replace("\0", " "))


def _printable(text: str) -> str:
    return output.escaped(text.encode())
