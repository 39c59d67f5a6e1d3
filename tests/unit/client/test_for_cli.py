"""The module through which the command line reaches the SDK gives, at run time, the names that type checkers see."""

import ast
import inspect
from importlib import import_module

import pytest

from raftkv.client import for_cli


def imports_for_type_checkers():
    """Return the source module of each name that `for_cli` imports from the SDK under `if TYPE_CHECKING`."""
    statements = [each for each in ast.walk(ast.parse(inspect.getsource(for_cli))) if isinstance(each, ast.ImportFrom)]
    return {name.name: each.module for each in statements if each.module.startswith("raftkv") for name in each.names}


def test_each_name_is_the_object_that_type_checkers_see():
    for name, module in imports_for_type_checkers().items():
        assert getattr(for_cli, name) is getattr(import_module(module), name), name


def test_no_name_is_hidden_from_type_checkers():
    listed = {name for names in for_cli._NAMES_BY_MODULE.values() for name in names}
    assert listed <= set(imports_for_type_checkers())


def test_any_other_name_cannot_be_imported():
    with pytest.raises(ImportError):
        from raftkv.client.for_cli import Pipeline  # noqa: F401
