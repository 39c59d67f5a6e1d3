"""Decides what `doctor` reports about a survey of the cluster. This module does no I/O.

Each node detects its own problems, or *conditions* (`raftkv.common.conditions`). The checks here are those that need
the view from outside, or a comparison of the members.

etcd reports no conditions, so for etcd the checks use the errors in each member's status and the URLs that the member
advertises. A node that refuses to show its status gets only the finding `needs_root`. That happens to anonymous callers
with --strict-auth, and to all users except root on etcd 3.5.30.
"""

from __future__ import annotations

import dataclasses
import shlex
from collections.abc import Iterable, Iterator

from raftkv._pb.cluster_pb2 import Member
from raftkv.cli.admin.doctor_lineages import ANOTHER_HISTORY, lineage_findings, members_in_conflict
from raftkv.cli.admin.doctor_records import Answer, Finding, Survey, from_table, name_of
from raftkv.cli.admin.doctor_space import ABOUT_THE_QUOTA, largest_lines
from raftkv.client.for_cli import conditions_in, is_loopback, version_text
from raftkv.common.conditions import CONDITIONS, FIRST_START_HINT, NOTES, RECOVER, Condition
from raftkv.common.host_port import split_host_port
from raftkv.common.versions import OLDEST_PEER, is_too_old, refuses_old_peers

SEVERITIES = ("critical", "warning", "note")
# A larger offset between the nodes' clocks is reported. etcd uses the same threshold for its warning.
CLOCK_OFFSET_MAX_S = 1.0
SLOW_SYNC_S = 0.1
# A disk is reported as slow only after this many slow log syncs, because fewer say little about the disk.
SLOW_SYNCS_MIN = 10
_AS_ROOT = "Run `raftkv doctor --user root`, or pass root's certificate with --cert and --key."


def diagnose(survey: Survey) -> list[Finding]:
    """Return the findings, the most severe first. Findings that differ only in members and details are merged."""
    problems = (lineage_findings, _quorum, _silent, _strangers, _conditions)
    risks = (_voters, _exposure, _versions, _settings, _disks, _clocks)
    groups: dict[Finding, list[Finding]] = {}
    for check in (*problems, *risks, _unchecked):
        for finding in check(survey):
            groups.setdefault(dataclasses.replace(finding, members=(), details=()), []).append(finding)
    findings = (
        dataclasses.replace(
            common,
            members=tuple(sorted({name for each in group for name in each.members})),
            details=tuple(sorted({detail for each in group for detail in each.details})),
        )
        for common, group in groups.items()
    )
    return _with_largest(sorted(findings, key=lambda finding: SEVERITIES.index(finding.severity)), survey)


def _with_largest(findings: list[Finding], survey: Survey) -> list[Finding]:
    """Return the findings, with the largest key folders added to the details of the first one about the quota."""
    for _, _, answer in survey.nodes:
        for number, finding in enumerate(findings):
            if answer.largest is not None and finding.name in ABOUT_THE_QUOTA:
                details = (*finding.details, *largest_lines(answer.largest))
                return [*findings[:number], dataclasses.replace(finding, details=details), *findings[number + 1 :]]
    return findings


# ---- what is wrong now ----


def _quorum(survey: Survey) -> Iterator[Finding]:
    # A voter that rejects doctor's credentials counts as running. A voter that doctor cannot reach may still follow a
    # leader, so the quorum is not reported as lost if some node knows a leader and has no error.
    voters = survey.voters
    in_conflict = members_in_conflict(survey)
    running = [
        each
        for each in voters
        if survey.answer_of(each) or each.ID in in_conflict or any(one.is_refused for one in survey.attempts_at(each))
    ]
    needed = len(voters) // 2 + 1
    if voters and len(running) < needed and not any(status.leader and not a.error for _, status, a in survey.nodes):
        yield Finding(
            "quorum_lost",
            "critical",
            f"Only {len(running)} of {len(voters)} voters answered, and a write needs {needed}.",
            f"Start the other nodes. Only if their data is lost for good, stop the rest and run {RECOVER}.",
            manual="docs/operate/recovery.md#recover-from-quorum-loss",
        )


def _silent(survey: Survey) -> Iterator[Finding]:
    for answer in survey.answers:
        if answer.is_refused:
            summary = "The node runs, but doctor needs root's credentials to examine it."
            yield Finding("needs_root", "critical", summary, _AS_ROOT, (answer.address,), details=(answer.error,))
    in_conflict = members_in_conflict(survey)
    explained = {answer.address for answer in survey.answers if answer.is_refused or answer.status}
    for member in survey.members:
        name = name_of(member)
        attempts = survey.attempts_at(member)
        if survey.answer_of(member) or any(answer.is_refused for answer in attempts):
            continue
        explained.update(answer.address for answer in attempts)
        if member.ID in in_conflict:
            # The member's node is running, and `lineage_findings` reports it.
            continue
        if not member.clientURLs:
            summary = "The cluster knows no client address of the member, so doctor cannot tell whether it is running."
            remedy = (
                "Start its node, or read its log if it is running. If it still has its data from before a restore or "
                "recovery, first restore it like the others."
            )
            if survey.has_leader:
                remedy += f" If it is gone for good, run `raftkv member remove {shlex.quote(name)}`."
            yield Finding("member_unstarted", "warning", summary, remedy, (name,))
            continue
        reasons = [
            f"{each.address}: {each.error if each.status is None else 'another node answers'}" for each in attempts
        ]
        row = CONDITIONS["member_unreachable"]._replace(summary="The member does not answer.")
        yield from_table(row, name, "; ".join(reasons) or "it advertises no TCP address")
    has_any_answer = any(each.status or each.was_connected for each in survey.answers)
    for answer in survey.answers:
        if answer.is_login_stuck:
            summary = "The node accepts connections, but the login timed out. etcd needs a quorum for a login."
            remedy = (
                "Start the members that are down, or run `raftkv doctor` with root's --cert and --key. If none is "
                "down, read the nodes' logs."
            )
            yield Finding("login_stuck", "critical", summary, remedy, (answer.address,), details=(answer.error,))
        elif answer.address not in explained:
            summary = f"The endpoint did not report its status ({answer.error})."
            remedy = "Start its node or read its log, or correct --endpoints and the TLS options."
            if not has_any_answer:
                remedy += f" A node that logs waiting_for_cluster has not opened its ports yet. {FIRST_START_HINT}."
            yield Finding(
                "endpoint_unreachable", "warning" if survey.nodes else "critical", summary, remedy, (answer.address,)
            )


def _strangers(survey: Survey) -> Iterator[Finding]:
    for answer in survey.answers:
        if answer.status and (cluster := answer.status.header.cluster_id) != survey.cluster_id:
            yield Finding(
                "other_cluster",
                "critical",
                f"The node belongs to cluster {cluster:x}, not to {survey.cluster_id:x}.",
                "Correct --endpoints, or examine that cluster with `raftkv doctor --endpoints ADDRESS`.",
                (answer.address,),
            )


def _conditions(survey: Survey) -> Iterator[Finding]:
    names = {member.ID: name_of(member) for member in survey.members}
    in_conflict = members_in_conflict(survey)
    silent = {
        member.ID
        for member in survey.members
        if not survey.answer_of(member) and not any(each.is_refused for each in survey.attempts_at(member))
    }
    for name, status, answer in survey.nodes:
        reported = conditions_in(status)
        conditions = [each.condition for each in reported]
        for row, member, detail in reported:
            if row.name == "member_unreachable" and member in silent:
                # `_silent` already reports this unreachable member, with more detail.
                continue
            is_result_of_lineage = row.name in ("no_leader", "member_unreachable") and member in in_conflict
            if row is ANOTHER_HISTORY or is_result_of_lineage:
                # `lineage_findings` reports the cause, with the only remedy that helps.
                continue
            if row.name in ("no_leader", "member_unreachable", "mixed_versions") and _is_split_by_version(survey):
                # `_versions` reports the cause.
                continue
            row = row._replace(remedy=_remedy_in(survey, row, member))
            subject = name if member == status.header.member_id else names.get(member, f"{member:x}")
            if row.name == "mixed_versions":
                # Members of different versions each report the other's version as different, so the finding names no
                # member.
                yield from_table(row, "", detail)
            else:
                yield from_table(row, subject if member else "", "" if row.alarm else detail)
        yield from (from_table(NOTES[each.name], name, each.detail) for each in status.notes if each.name in NOTES)
        if answer.error and not answer.is_refused and not any(each.severity == "critical" for each in conditions):
            yield Finding(
                "read_failed",
                "critical",
                f"A linearizable read failed: {answer.error}.",
                "Repeat it with `raftkv health --cluster`, and look for peer_unreachable in the node's log.",
                (name,),
            )


def _remedy_in(survey: Survey, row: Condition, member: int) -> str:
    """Return the remedy for a member's condition. The usual remedy cannot help in some states of the cluster."""
    if row.name == "learner" and any(member == each.ID for each in _future_voters(survey)):
        return _await_promotion(survey)
    if row.name == "store_not_on_record" and not survey.has_leader:
        registered = ", ".join(name_of(each) for each in survey.voters if each.name and not each.standing)
        return (
            "Start the members that are down, and run `raftkv member replace NAME` once there is a leader. If you have "
            f"restored this node but not {registered or 'the others'}, stop all nodes, and restore every one of them "
            f"before you start any. If half or more have lost their data, stop all nodes and run {RECOVER}."
        )
    return row.remedy


# ---- risks ----


def _voters(survey: Survey) -> Iterator[Finding]:
    count = len(survey.voters)
    add = "`raftkv member add NAME --peer HOST:PORT`"
    if count == 1:
        severity = "note" if _is_local(survey) else "warning"
        remedy = _await_promotion(survey) if _future_voters(survey) else f"Add two members with {add}."
        yield Finding("single_voter", severity, "One voter tolerates no failure.", remedy)
    elif count and count % 2 == 0:
        summary = f"{count} voters tolerate no more failures than {count - 1}."
        remedy = f"Add a member with {add}" + (", or run `raftkv member remove NAME`." if count > 2 else ".")
        yield Finding("even_voters", "warning", summary, remedy)
    peers = ((name_of(each), _address(url)) for each in survey.voters for url in each.peerURLs[:1])
    hosts = ((name, split_host_port(address)[0]) for name, address in peers if not is_loopback(address))
    for host, names in _grouped(hosts).items():
        if len(names) > 1 and count - len(names) <= count // 2:
            summary = f"These voters share the host {host}, and its failure would stop the cluster."
            remedy = f"Add members on other machines with {add}, then run `raftkv member remove NAME`."
            yield Finding("shared_host", "warning", summary, remedy, tuple(names))


def _future_voters(survey: Survey) -> list[Member]:
    """Return the learners that a single voter is waiting for, if there are enough of them to make three voters."""
    joining = [member for member in survey.members if member.joining]
    return joining if len(survey.voters) == 1 and len(joining) >= 2 else []


def _await_promotion(survey: Survey) -> str:
    names = ", ".join(map(name_of, _future_voters(survey)))
    return f"Fix any other finding about {names}. They become voters automatically once two of them have caught up."


def _exposure(survey: Survey) -> Iterator[Finding]:
    members = {member.ID: member for member in survey.members}
    for name, status, answer in survey.nodes:
        text = status.exposure
        if not status.raftkv_version and not text and (member := members.get(status.header.member_id)):
            text = _advertised_exposure(member, answer)
        if text:
            remedies = []
            if "TLS" in text:
                remedies.append("Restart the nodes with --cert-file, --peer-cert-file and their keys and CA.")
            if "authentication" in text:
                remedies.append("Run `raftkv user add root`, `raftkv user grant-role root root`, `raftkv auth enable`.")
            summary = "Other machines can reach an unprotected port."
            page = "docs/operate/security.md"
            yield Finding("exposed", "warning", summary, " ".join(remedies), (name,), page, (f"{name}: {text}",))


def _advertised_exposure(member: Member, answer: Answer) -> str:
    """Describe which of the member's advertised URLs other machines can reach without TLS or authentication.

    This is needed for etcd, whose status has no `exposure` field.
    """
    parts = []
    for who, urls in (("clients", member.clientURLs), ("peers", member.peerURLs)):
        for url in urls:
            missing = ["TLS"] if url.startswith("http://") else []
            if who == "clients" and answer.lacks_authentication and (missing or not answer.has_client_certificate):
                missing.append("authentication")
            if missing and url.startswith("http") and not is_loopback(_address(url)):
                parts.append(f"{who} reach {url.partition('://')[2]} without {' and '.join(missing)}")
    return "; ".join(parts)


def _is_split_by_version(survey: Survey) -> bool:
    """Return whether some nodes run a release that the other nodes refuse as their peer."""
    versions = [status.raftkv_version for _, status, _ in survey.nodes]
    return any(map(is_too_old, versions)) and any(map(refuses_old_peers, versions))


def _versions(survey: Survey) -> Iterator[Finding]:
    versions = _grouped((name, version_text(status)) for name, status, _ in survey.nodes)
    if _is_split_by_version(survey):
        summary = f"The upgraded members refuse those that run a version before {OLDEST_PEER}."
        remedy = (
            "Stop all nodes, and start them with the new version. Alternatively, roll the upgraded nodes back, and "
            f"upgrade every node to {OLDEST_PEER} first. Do not remove or replace a member."
        )
        yield Finding("incompatible_versions", "critical", summary, remedy, details=(_listed(versions),))
    elif len(versions) > 1:
        yield from_table(CONDITIONS["mixed_versions"], "", _listed(versions))


def _settings(survey: Survey) -> Iterator[Finding]:
    values: dict[str, list[tuple[str, str]]] = {}
    for name, status, answer in survey.nodes:
        own = dict(answer.facts.shared_settings) if answer.facts else {}
        if status.dbSizeQuota:
            own["quota_backend_bytes"] = str(status.dbSizeQuota)
        for setting, value in own.items():
            values.setdefault(setting, []).append((name, value or "unset"))
        if answer.facts and answer.facts.may_bootstrap and len(survey.members) > 1 and not _is_local(survey):
            summary = "If it loses its disk together with other initial members, they may bootstrap an empty cluster."
            remedy = "Set --initial-cluster-state existing, and restart the node."
            yield Finding("may_bootstrap", "warning", summary, remedy, (name,))
    for setting, pairs in sorted(values.items()):
        if len(groups := _grouped(pairs)) > 1:
            flag = "--" + setting.replace("_", "-")
            remedy = f"Restart the nodes that differ, one at a time, with the same {flag}."
            yield Finding("settings_differ", "warning", f"{flag} differs: {_listed(groups)}.", remedy)


def _disks(survey: Survey) -> Iterator[Finding]:
    for name, _, answer in survey.nodes:
        buckets = answer.facts.log_syncs if answer.facts else ()
        total = sum(bucket.count for bucket in buckets)
        slow = sum(bucket.count for bucket in buckets if bucket.low >= SLOW_SYNC_S)
        if slow >= SLOW_SYNCS_MIN and slow > total / 100:
            yield Finding(
                "slow_disk",
                "warning",
                f"{slow:,} of {total:,} log syncs since the node started took over {SLOW_SYNC_S * 1000:.0f} ms.",
                "Find competing I/O with `iostat -x 1`, or move --data-dir to a faster disk.",
                (name,),
            )


def _clocks(survey: Survey) -> Iterator[Finding]:
    offsets = [(name, answer.clock_offset_s) for name, _, answer in survey.nodes if answer.clock_offset_s]
    if len(offsets) < 2:
        return
    # The clocks are compared with the median clock. If the number of nodes is even, the reference is whichever of the
    # two middle clocks is closer to this machine's clock.
    ranked = sorted(offsets, key=lambda each: sum(each[1]))
    middle = ranked[(len(ranked) - 1) // 2 : len(ranked) // 2 + 1]
    reference, (reference_least, reference_most) = min(middle, key=lambda each: abs(sum(each[1])))
    for name, (least, most) in offsets:
        # Count only the part of the clock offset that the network delay of the responses cannot explain.
        for offset_s, direction in ((least - reference_most, "ahead of"), (reference_least - most, "behind")):
            if offset_s > CLOCK_OFFSET_MAX_S:
                summary = (
                    f"Its clock is {offset_s:,.1f} s {direction} that of {reference}. Tokens expire by this clock."
                )
                remedy = "Synchronize the machine's clock, for example with `timedatectl set-ntp true`."
                yield Finding("clock_offset", "warning", summary, remedy, (name,))


def _unchecked(survey: Survey) -> Iterator[Finding]:
    if survey.nodes and not survey.members:
        summary = "No endpoint has listed the members, so only the endpoints were checked."
        yield Finding("members_unknown", "warning", summary, "Add a voter to --endpoints.")
    for name, _, answer in survey.nodes:
        if answer.facts is None:
            summary = "Limits, disk latency and clocks were not checked"
            if answer.are_facts_refused:
                yield Finding("not_checked", "note", f"{summary}: that needs root's credentials.", _AS_ROOT, (name,))
            else:
                remedy = "Compare them by hand. etcd never reports them."
                yield Finding("not_checked", "note", f"{summary}: the node did not report them.", remedy, (name,))


def _grouped(pairs: Iterable[tuple[str, str]]) -> dict[str, list[str]]:
    """Group (name, value) pairs by value, and return the list of names for each value."""
    groups: dict[str, list[str]] = {}
    for name, value in pairs:
        groups.setdefault(value, []).append(name)
    return groups


def _listed(groups: dict[str, list[str]]) -> str:
    return "; ".join(f"{value} on {', '.join(names)}" for value, names in groups.items())


def _is_local(survey: Survey) -> bool:
    """Return whether all members use only loopback addresses, as a development cluster does."""
    urls = [url for member in survey.members for url in (*member.peerURLs, *member.clientURLs)]
    return all(is_loopback(_address(url)) for url in urls)


def _address(url: str) -> str:
    return url.rpartition("://")[2]
