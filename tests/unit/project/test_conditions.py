"""The table of conditions agrees with the node's code, the alert rules and the manual.

A *condition* is a problem that a node can report. `CONDITIONS` has a row for each, which `BY_ALARM` finds by an alarm's
name, and `BY_REASON` by the text with which a node refuses to serve. `ALERTS` has the shipped Prometheus rules by name,
and `ALERT_OF` names the alert that stands for each condition.
"""

from __future__ import annotations

import re

import yaml

from raftkv._pb.maintenance_pb2 import AlarmType
from raftkv.common.conditions import BY_ALARM, BY_REASON, CONDITIONS
from raftkv.replica.admission import standing
from tests.support import ROOT
from tests.support.alerts import ALERT_OF, ALERTS, RULES_FILE

SERVER = ROOT / "raftkv" / "server"


def test_every_alarm_has_a_row() -> None:
    assert set(BY_ALARM) == set(AlarmType.keys()) - {"NONE"}


def test_every_reason_not_to_serve_has_a_row() -> None:
    """The reasons that the source of the health checks and of the members' standings has are exactly the table's."""
    source = "".join(path.read_text() for path in [*(SERVER / "health").glob("*.py"), SERVER / "runtime" / "health.py"])
    # Find the string constants, and the lines that assign or add a reason.
    lines = re.findall(r"(?m)^(?:[A-Z_]+(?:: Final)? = \".*|.*reasons?(?:\.add\(| = |: frozenset.* = ).*)", source)
    reasons = {text for line in lines for text in re.findall(r'"([^"]*)"', line)}
    reasons |= {each.reason for each in vars(standing).values() if isinstance(each, standing.Standing)}
    assert reasons - {""} == set(BY_REASON)


def test_every_condition_has_an_alert_that_agrees_with_its_row() -> None:
    assert set(ALERT_OF) == set(CONDITIONS)
    for name, row in CONDITIONS.items():
        rule = ALERTS[ALERT_OF[name]]
        wait = rule.get("for", "0s")
        wait_s = int(wait[:-1]) * {"s": 1, "m": 60}[wait[-1]]
        assert rule["labels"]["severity"] == row.severity, name
        assert wait_s == row.alert_delay_s, name
        assert rule["annotations"]["runbook"] == row.manual, name


def test_every_condition_and_alert_is_tried() -> None:
    """Each condition has a test on real nodes, marked with `@tries`.

    Each other alert fires in Prometheus's rule tests.
    """
    marks = re.findall(r"(?m)^@tries\((.*)\)", (ROOT / "tests" / "compat" / "test_alerts.py").read_text())
    assert set(CONDITIONS) == set(re.findall(r"\w+", " ".join(marks)))
    tests = yaml.safe_load(RULES_FILE.with_name("alerts_test.yml").read_text())["tests"]
    fired = {case["alertname"] for test in tests for case in test["alert_rule_test"] if "exp_alerts" in case}
    assert fired | set(ALERT_OF.values()) == set(ALERTS)


def test_every_alert_is_listed_and_links_to_a_section_of_the_manual() -> None:
    listed = re.findall(r"\[`(Raftkv\w+)`\]\((.*?)\)", (ROOT / "docs" / "operate" / "monitoring.md").read_text())
    links = {alert: rule["annotations"]["runbook"] for alert, rule in ALERTS.items()}
    assert {alert: f"docs/operate/{link}" for alert, link in listed} == links
    for link in links.values():
        page, anchor = link.split("#")
        headings = re.findall(r"(?m)^#+ (.*)", (ROOT / page).read_text())
        assert anchor in [heading.lower().replace(" ", "-") for heading in headings], link
