"""raftkv is not on PyPI, so all advice on installing it names a checkout, a wheel or a URL, and never only its name."""

import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support import ROOT

COMMAND = (
    r"\b(?:(?:pip3?|pipx|uv tool) (?:install|run)|pipx inject \S+|(?:uv|poetry) add|uvx(?! --from))"
    r"(?: +-[\w-]+)* +|\buvx? [^\n`]*--(?:from|with) +"
)
# In `raftkv[server] @ URL`, the URL says where the package comes from.
NAME = r"""['"]?raftkv(?![\w./-]*[\w/-])(?!(?:\[[\w,]+\])? ?@)"""
BY_NAME = re.compile(rf"(?:{COMMAND}){NAME}|[Ii]nstall raftkv with the (?:extra|\S+ extra)")
NODE = ["node", "--name=n1", "--data-dir=data", "--listen-client=127.0.0.1:1", "--listen-peer=127.0.0.1:2"]
TLS_CLUSTER = ["cluster", "up", "-n", "1", "--tls", "--dir=cluster", "--base-port=0"]


@pytest.mark.parametrize(
    ("text", "is_by_name"),
    [
        ("pip install raftkv.", True),
        ("pip install -U raftkv", True),
        ("pip install 'raftkv[server]'", True),
        ('uv add "raftkv[server]>=0.9"', True),
        ("uv tool install raftkv", True),
        ("uvx raftkv demo", True),
        ("uvx --from 'raftkv[server]' raftkv demo", True),
        ("pipx install --force raftkv", True),
        ("install raftkv with the extra `celery`", True),
        ("install raftkv with the [otel] extra", True),
        ("pip install '.[server]'", False),
        ("pip install raftkv-0.9.0-py3-none-any.whl", False),
        ("pip install 'raftkv[server] @ git+file://localhost/src'", False),
        ("uvx --from '.[server]' raftkv demo", False),
    ],
)
def test_install_by_name_is_told_from_install_by_path(text: str, is_by_name: bool) -> None:
    assert bool(BY_NAME.search(text)) == is_by_name


def test_install_by_name_is_recommended_nowhere() -> None:
    paths = list(ROOT.glob("*.md"))
    for folder in ("raftkv", "docs", "scripts", "examples", "bench", "cluster"):
        paths += [path for path in (ROOT / folder).rglob("*") if path.is_file() and path.suffix != ".pyc"]
    # The lines are joined, because a command in running text may be wrapped.
    texts = {path.relative_to(ROOT): re.sub(r"\s+", " ", path.read_text(errors="ignore")) for path in paths}
    assert not [f"{path}: {found[0]}" for path, text in texts.items() for found in BY_NAME.finditer(text)]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("missing", "code", "problem", "extra"),
    [
        ("structlog", f"main({NODE})", "running a node needs the package structlog", "server"),
        ("cryptography", f"main({TLS_CLUSTER})", "this cluster needs the package cryptography", "server"),
        ("starlette", "main(['demo', 'orders'])", "this demo needs the package starlette", "server"),
        ("opentelemetry", "raftkv.Client('127.0.0.1:1', trace_ratio=1)", "needs OpenTelemetry", "otel"),
        ("celery", "import raftkv.integrations.celery", "celery needs Celery", "celery"),
        ("apscheduler", "import raftkv.integrations.apscheduler", "apscheduler needs APScheduler 3", "apscheduler"),
    ],
    ids=["node", "cluster-with-tls", "demo", "otel", "celery", "apscheduler"],
)
def test_missing_extra_is_named_with_a_command_for_the_checkout(
    missing: str, code: str, problem: str, extra: str, tmp_path: Path
) -> None:
    """`code` runs in a process in which the package `missing` cannot be imported.

    The error names the `extra` to install.
    """
    program = f"import sys; sys.modules[{missing!r}] = None\nimport raftkv\nfrom raftkv.cli import main\n{code}"
    done = subprocess.run([sys.executable, "-c", program], cwd=tmp_path, capture_output=True, text=True, timeout=60)
    message = done.stderr.splitlines()[-1]
    assert done.returncode == 1
    assert problem in message
    assert f"the extra `{extra}`" in message
    assert message.endswith(f"`pip install '.[{extra}]'` in the checkout.")
