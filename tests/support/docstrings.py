"""The public classes, and the examples in their docstrings."""

import importlib
import inspect
import re

from raftkv.client import auth, cluster, maintenance, quotas

# `raftkv.integrations.torch` is missing, because PyTorch has its own environment. test_torchrun.py runs its example.
PACKAGES = (
    "raftkv",
    "raftkv.recipes",
    "raftkv.recipes.blocking",
    "raftkv.local",
    "raftkv.testing.checkers",
    "raftkv.integrations.apscheduler",
    "raftkv.integrations.asgi",
    "raftkv.integrations.celery",
    "raftkv.integrations.etcd3",
)
# Users reach these classes as attributes of a client, and no package exports them.
PARTS_OF_A_CLIENT = (auth.Auth, cluster.Cluster, maintenance.Maintenance, quotas.Quotas)


def exports(package):
    module = importlib.import_module(package)
    return {name: getattr(module, name) for name in module.__all__}


def public_classes():
    """Return the package of each public class. For a class that several packages export, it is the first one."""
    exported = {each: name for name in PACKAGES[::-1] for each in exports(name).values() if inspect.isclass(each)}
    return exported | dict.fromkeys(PARTS_OF_A_CLIENT, "raftkv")


def example_in(docstring):
    """Return the code of a docstring's example, or "" if it has none."""
    return "".join(re.findall(r"(?ms)^```python\n(.*?)^```$", inspect.cleandoc(docstring or "")))
