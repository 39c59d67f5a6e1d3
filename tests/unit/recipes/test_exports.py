"""A program can annotate whatever the blocking recipes take and return with names that their package exports."""

import inspect
import re
import sys

import raftkv
from raftkv.recipes import blocking

# A recipe returns these objects, as it does those whose names begin with "Blocking". Users never construct them.
HANDLES = ("Attempt", "StepAttempt", "Registration")


def annotations_of(exported):
    """Yield each annotation of the public interface, with the module in which it is written."""
    owners = [kind for kind in getattr(exported, "__mro__", ()) if kind.__module__.startswith("raftkv.")]
    functions = [exported]
    for owner in owners:
        for name, annotation in inspect.get_annotations(owner).items():
            if not name.startswith("_"):
                yield str(annotation), sys.modules[owner.__module__]
        # A constructor is part of the interface only if users call it.
        special = ("__call__", "__enter__", "__aenter__", "__iter__", "__aiter__")
        special += () if owner.__name__.startswith("Blocking") or owner.__name__ in HANDLES else ("__init__",)
        members = [member for name, member in vars(owner).items() if not name.startswith("_") or name in special]
        functions += [getattr(member, "fget", None) or getattr(member, "__func__", member) for member in members]
    for function in filter(inspect.isfunction, functions):
        for annotation in inspect.get_annotations(function).values():
            yield str(annotation), sys.modules.get(inspect.unwrap(function).__module__)


def classes_in(annotation):
    """Yield the recipes' classes that an annotation names, directly or as the arguments of a type alias."""
    if inspect.isclass(annotation) and annotation.__module__.startswith("raftkv.recipes"):
        yield annotation
    for argument in getattr(annotation, "__args__", ()):  # of an alias
        yield from classes_in(argument)


def resolve(dotted_name, scope):
    """Return the object that a dotted name stands for in a module, or None."""
    for name in dotted_name.split("."):
        scope = getattr(scope, name, None)
    return scope


def test_every_class_in_a_signature_is_exported():
    package = blocking
    exported = [getattr(module, name) for module in (package, raftkv) for name in module.__all__]
    # Each pair is a class that occurs in an annotation, and the name of the recipe that has this annotation.
    needed = {
        (kind, each.__name__)
        for each in (getattr(package, name) for name in package.__all__)
        for text, module in annotations_of(each)
        for path in re.findall(r"[A-Za-z_][\w.]*", text)
        for kind in classes_in(resolve(path, module))
    }
    # One known pair shows that the search works.
    assert (package.LogEvent, "EventLog") in needed
    missing = [f"{kind.__module__}.{kind.__name__}, for {user}" for kind, user in needed if kind not in exported]
    assert sorted(missing) == []
