"""The Prometheus alert rules that raftkv ships.

`ALERTS` has them by name, and `ALERT_OF` names the alert for each condition that a node can report.
"""

from __future__ import annotations

import re

import yaml

from tests.support import ROOT

RULES_FILE = ROOT / "cluster" / "observe" / "alerts.yml"
ALERTS = {
    rule["alert"]: rule for rule in yaml.safe_load(RULES_FILE.read_text())["groups"][0]["rules"] if "alert" in rule
}
ALERT_OF = {
    # These rules use metrics that older nodes have too.
    "no_leader": "RaftkvNoLeader",
    "database_full": "RaftkvDatabaseFull",
    "lost_writes": "RaftkvLostWrites",
    **dict.fromkeys(("starting", "stopping", "restoring", "no_state_yet"), "RaftkvNotReady"),
    **{name: alert for alert, rule in ALERTS.items() for name in re.findall(r'condition="(\w+)"', rule["expr"])},
}
