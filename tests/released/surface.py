"""Prints what programs and scripts may rely on in whichever raftkv is on the path, as far as griffe cannot see it.

`offers` has one sentence for each fact that later versions must keep. `demands` has, for each command, what it cannot
be called without; later versions must not add to that.
"""

from __future__ import annotations

import ast
import enum
import json
import pkgutil
import re
import tomllib
from collections.abc import Iterator
from importlib import import_module
from importlib.metadata import EntryPoint
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType
from typing import Any

import click
from google.protobuf.descriptor_pb2 import DescriptorProto, FieldDescriptorProto, FileDescriptorProto

import raftkv
from raftkv import _pb
from raftkv.cli import cli
from raftkv.testing import plugin

MODULES = (
    "raftkv",
    "raftkv.recipes",
    "raftkv.recipes.blocking",
    "raftkv.local",
    "raftkv.testing",
    "raftkv.testing.checkers",
)
# Its name is compared here, and its members by griffe. test_stored_data.py imports it where PyTorch is installed.
NEEDS_TORCH = "raftkv.integrations.torch.Store"
# The modules that the etcd3 adapter exports have no `__all__` in 0.4.0. These two names are not python-etcd3's.
INTERNAL = ("raftkv.integrations.etcd3.exceptions.translated", "raftkv.integrations.etcd3.watch.WatchCalls")
VARIABLE = re.compile(r"(?:RAFTKV|ETCDCTL|ETCD)_[A-Z_]*[A-Z]")


def adapters() -> list[str]:
    if (package := find_spec("raftkv.integrations")) is None:
        return []
    found = pkgutil.iter_modules(package.submodule_search_locations, "raftkv.integrations.")
    return [each.name for each in found if "._" not in each.name]


def defined_in(module: ModuleType) -> list[str]:
    own = [name for name, value in vars(module).items() if getattr(value, "__module__", "") == module.__name__]
    return [name for name in own if not name.startswith("_")]


def public_values() -> Iterator[tuple[str, Any]]:
    for module in [import_module(name) for name in (*MODULES, *adapters()) if find_spec(name)]:
        # `raftkv.recipes.blocking` has no `__all__` in 0.1.0.
        for name in getattr(module, "__all__", None) or defined_in(module):
            path = f"{module.__name__}.{name}"
            value = None if path == NEEDS_TORCH else getattr(module, name)
            if not isinstance(value, ModuleType):
                yield path, value
                continue
            for inner in {*getattr(value, "__all__", ()), *defined_in(value)}:
                if f"{path}.{inner}" not in INTERNAL:
                    yield f"{path}.{inner}", getattr(value, inner)


def exports() -> Iterator[str]:
    """Really import each name: most are exported by `__getattr__`, and griffe sees only what type checkers do."""
    values = dict(public_values())
    classes = {name: value for name, value in values.items() if isinstance(value, type)}
    yield from (f"{name} can be imported" for name in values)
    for name, value in classes.items():
        for base in value.__mro__[1:]:
            if base.__module__ == "builtins" or base in classes.values():
                yield f"{name} is a {base.__name__}"
        if issubclass(value, enum.Enum):
            yield from (f"{name}.{member.name} is {member.value!r}" for member in value)
    yield from (f"pytest has the fixture {name}" for name in vars(plugin) if name.startswith("raftkv_"))


def entry_points() -> Iterator[str]:
    """Load each of them. They come from pyproject.toml, because the installed metadata are always today's."""
    project = tomllib.loads((Path(raftkv.__file__).parents[1] / "pyproject.toml").read_text())["project"]
    values = dict(public_values())
    for group, targets in {"console_scripts": project["scripts"], **project["entry-points"]}.items():
        for name, target in targets.items():
            loaded = EntryPoint(name, target, group).load()
            yield f"{group} has the entry point {name}"
            yield from (f"{name} in {group} is {path}" for path, value in values.items() if value is loaded)


def commands(command: click.Command = cli, path: str = "raftkv") -> Iterator[tuple[str, click.Command]]:
    yield path, command
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in [*command.list_commands(context), *getattr(command, "aliases", ())]:
            child = command.get_command(context, name)
            assert child is not None, f"{path} {name} is listed, but does not exist"
            yield from commands(child, f"{path} {name}")


def parameters(path: str, command: click.Command) -> Iterator[tuple[list[str], click.Parameter]]:
    """Yield each parameter with its spellings. An argument has only a position; its name may change."""
    arguments = [each for each in command.params if isinstance(each, click.Argument)]
    for each in command.params:
        words = [f"argument {arguments.index(each) + 1}"] if each in arguments else [*each.opts, *each.secondary_opts]
        yield [f"{path} {word}" for word in words], each


def command_line() -> Iterator[str]:
    for path, command in commands():
        yield f"{path} is a command"
        for names, parameter in parameters(path, command):
            variables = [parameter.envvar] if isinstance(parameter.envvar, str) else [*(parameter.envvar or ())]
            for name in names:
                yield f"{name} takes {'no' if getattr(parameter, 'is_flag', False) else 'a'} value"
                yield from (f"{name} accepts {choice}" for choice in getattr(parameter.type, "choices", ()))
                yield from (f"{name} is read from ${variable}" for variable in variables)
                if parameter.multiple or parameter.nargs == -1:
                    yield f"{name} can be repeated"
            # Some options read their variables themselves, and name them only in their help.
            named = VARIABLE.findall(getattr(parameter, "help", None) or "")
            yield from (f"${variable} is used" for variable in [*variables, *named])


def demands() -> dict[str, list[str]]:
    return {
        path: [max(names, key=len) for names, parameter in parameters(path, command) if parameter.required]
        for path, command in commands()
    }


def other_variables() -> Iterator[str]:
    """Those that the code reads without click, or sets for a child process."""
    for path in Path(raftkv.__file__).parent.rglob("*.py"):
        if VARIABLE.search(source := path.read_text(encoding="utf-8")):
            strings = (node.value for node in ast.walk(ast.parse(source)) if isinstance(node, ast.Constant))
            yield from (f"${text} is used" for text in strings if isinstance(text, str) and VARIABLE.fullmatch(text))


def protocol() -> Iterator[str]:
    """The messages of clients, and also those that nodes send to each other and store."""
    for module in pkgutil.iter_modules(_pb.__path__, "raftkv._pb."):
        if module.name.endswith("_pb2"):
            file = FileDescriptorProto.FromString(import_module(module.name).DESCRIPTOR.serialized_pb)
            yield from _types(file.package, file.message_type, file.enum_type)
            for service in file.service:
                for call in service.method:
                    request = "stream " * call.client_streaming + call.input_type
                    response = "stream " * call.server_streaming + call.output_type
                    yield f"rpc {file.package}.{service.name}.{call.name}({request}) returns ({response})"


def _types(scope: str, messages: Any, enums: Any) -> Iterator[str]:
    for each in enums:
        yield from (f"enum {scope}.{each.name} has {value.name} = {value.number}" for value in each.value)
    message: DescriptorProto
    for message in messages:
        name = f"{scope}.{message.name}"
        yield f"message {name}"
        for field in message.field:
            label, kind = FieldDescriptorProto.Label.Name(field.label), FieldDescriptorProto.Type.Name(field.type)
            yield f"message {name} has {label} {field.type_name or kind} {field.name} = {field.number}"
        yield from _types(name, message.nested_type, message.enum_type)


if __name__ == "__main__":
    offers = {*exports(), *entry_points(), *command_line(), *other_variables(), *protocol()}
    print(json.dumps({"offers": sorted(offers), "demands": demands()}))
