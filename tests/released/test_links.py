"""The links that a release's alert rules and messages print still lead to a section of today's manual."""

import ast
import re
import subprocess

import pytest

from tests.support import ROOT
from tests.support.pages import anchors
from tests.support.released import RELEASED, VERSIONS

LINK = re.compile(r"docs/operate/[\w-]+\.md(?:#[\w-]+)?")
# Earlier releases had no links in their alert rules, and no command `doctor`.
WITH_RUNBOOKS = RELEASED[RELEASED.index("0.4.0") :]


def git(*words):
    return subprocess.run(["git", *words], cwd=ROOT, capture_output=True, text=True, check=True).stdout


def strings_in_code(source):
    """Return the string literals of a module, without its docstrings."""
    nodes = list(ast.walk(ast.parse(source)))
    docstrings = {node.value for node in nodes if isinstance(node, ast.Expr)}
    return [str(node.value) for node in nodes if isinstance(node, ast.Constant) and node not in docstrings]


@pytest.mark.slow
@pytest.mark.parametrize("version", WITH_RUNBOOKS)
def test_released_links_lead_to_a_section_of_the_manual(version):
    commit = VERSIONS[version]["commit"]
    texts = [git("show", f"{commit}:cluster/observe/alerts.yml")]
    for module in git("grep", "-l", "docs/operate/", commit, "--", "raftkv/*.py").splitlines():
        texts += strings_in_code(git("show", module))
    links = set(LINK.findall("\n".join(texts)))

    assert {"docs/operate/troubleshooting.md#no-leader", "docs/operate/doctor.md#findings"} <= links
    for link in links:
        page, _, anchor = link.partition("#")
        assert anchor in {"", *anchors(ROOT / page)}, link
