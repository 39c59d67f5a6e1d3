"""pyproject.toml declares what the package imports, each with a lower bound."""

import re
import sys
import tomllib
from importlib.metadata import packages_distributions

from tests.support import ROOT

PROJECT = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
REQUIREMENTS = [
    *PROJECT["dependencies"],
    *(line for name in ("server", "otel") for line in PROJECT["optional-dependencies"][name]),
]
# The distribution for each module name that several distributions can provide.
SHARED_NAMES = {
    "google": "protobuf",
    "opentelemetry": "opentelemetry-api",
    "plyvel_next": "plyvel-next",
}
# docs/operate/monitoring.md uses the first, and zoneinfo imports the second.
NOT_IMPORTED = {"opentelemetry-sdk", "tzdata"}
# Only adapters may import these packages, and they need not be installed.
HOSTS = {"apscheduler", "celery", "kombu", "torch"}


def imported_modules():
    for path in (ROOT / "raftkv").rglob("*.py"):
        # An example in a docstring may import libraries that raftkv does not need.
        code = re.sub(rb"(?s)```python\n.*?```", b"", path.read_bytes())
        for match in re.finditer(
            rb"(?m)^ *(?:from (\w[\w.]*) import [\w(*]|import ([\w.]+)(?: as \w+)?(?:  #.*)?$)", code
        ):
            module = (match[1] or match[2]).decode()
            if not (path.is_relative_to(ROOT / "raftkv/integrations") and module.partition(".")[0] in HOSTS):
                yield module


def test_exactly_what_is_imported_is_declared():
    names = {module.partition(".")[0] for module in imported_modules()} - {"raftkv", "pytest", *sys.stdlib_module_names}
    distributions = packages_distributions()
    imported = {(SHARED_NAMES.get(name) or distributions[name][0]).lower().replace("_", "-") for name in names}
    assert imported | NOT_IMPORTED == {re.match(r"([\w-]+)>=", line)[1] for line in REQUIREMENTS}
