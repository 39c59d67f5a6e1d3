"""The way back in after root's password is lost, with the commands of docs/operate/auth.md, on two real nodes."""

import re
import shlex
import subprocess

import pytest

import raftkv
from tests.support import ROOT
from tests.support.commands import run_raftkv
from tests.support.nodes import Nodes
from tests.support.waiting import until

# The mark `system` is there because the first command needs openssl.
pytestmark = [pytest.mark.integration, pytest.mark.system]


def test_one_restarted_node_sets_a_new_password_for_the_cluster(tmp_path, monkeypatch):
    """The page's three commands create a certificate for root, restart n1 to trust it, and set the password with it.

    The new password works on n2, and on n1 after it has returned to its usual settings.
    """
    page = (ROOT / "docs" / "operate" / "auth.md").read_text()
    section = page.partition("## If root's password is lost")[2].partition("\n## ")[0]
    create, restart, set_password = re.findall(r"\$ (.*)", section)
    monkeypatch.chdir(tmp_path)
    with Nodes(tmp_path, 2) as nodes:
        for name in nodes.names:
            nodes.start(name)
        with raftkv.Client(nodes.endpoints, timeout=60) as client:
            client.put("kept", "value")
            client.auth.add_user("root", "forgotten")
            client.auth.grant_role("root", "root")
            client.auth.enable()

        subprocess.run(shlex.split(create), check=True, capture_output=True)
        nodes.stop("n1")
        # The page starts the node with the file n1.toml. The test takes only the flags after that.
        nodes.start("n1", *restart.partition("n1.toml")[2].split())
        until(lambda: nodes.log("n1").count("node_started") == 2)
        command = set_password.replace("127.0.0.1:2379", nodes.client["n1"]).split()[1:]
        until(lambda: run_raftkv(*command, "--interactive=false", input="new\n").returncode == 0)

        with raftkv.Client(nodes.client["n2"], user="root", password="new", timeout=60) as root:
            assert root.get("kept").value == b"value"
        nodes.stop("n1")
        nodes.start("n1")
        with raftkv.Client(nodes.client["n1"], user="root", password="new", timeout=60) as root:
            root.put("kept", "changed")
