"""A program can annotate whatever the blocking recipes take and return with names that their package exports."""

import inspect
import re
import sys

import raftkv
from raftkv.recipes import blocking


def annotations_of(exported):
    """Yield each annotation of the public interface, with the module in which it is written."""
    owners = [kind for kind in getattr(exported, "__mro__", ()) if kind.__module__.startswith("raftkv.")]
    functions = [exported]
    for owner in owners:
        for name, annotation in inspect.get_annotations(owner).items():
            if not name.startswith("_"):
                yield str(annotation), sys.modules[owner.__module__]
        # The constructors of these are not for users: a recipe returns them.
        special = ("__call__", "__enter__", "__aenter__", "__iter__", "__aiter__")
        special += () if owner.__name__.startswith("Blocking") or owner.__name__ in HANDLES else ("__init__",)
        members = [member for name, member in vars(owner).items() if not name.startswith("_") or name in special]
        functions += [getattr(member, "fget", None) or getattr(member, "__func__", member) for member in members]
    for function in filter(inspect.isfunction, functions):
        for annotation in inspect.get_annotations(function).values():
            yield str(annotation), sys.modules.get(inspect.unwrap(function).__module__)


HANDLES = ("Attempt", "StepAttempt", "Registration")


def classes_in(annotation):
    if inspect.isclass(annotation) and annotation.__module__.startswith("raftkv.recipes"):
        yield annotation
    for argument in getattr(annotation, "__args__", ()):  # of an alias
        yield from classes_in(argument)


def test_every_class_in_a_signature_is_exported():
    package = blocking
    exported = [getattr(module, name) for module in (package, raftkv) for name in module.__all__]
    needed = {
        (kind, each.__name__)
        for each in (getattr(package, name) for name in package.__all__)
        for text, module in annotations_of(each)
        for path in re.findall(r"[A-Za-z_][\w.]*", text)
        for kind in classes_in(resolve(path, module))
    }
    assert (package.LogEvent, "EventLog") in needed
    assert (
        sorted(f"{kind.__module__}.{kind.__name__}, for {user}" for kind, user in needed if kind not in exported) == []
    )


def resolve(path, scope):
    for name in path.split("."):
        scope = getattr(scope, name, None)
    return scope
