"""The advice that error messages give when the packages of an extra, such as `server`, are not installed."""


def install_advice(extra: str) -> str:
    """Return a sentence that says how to add `extra` to this installation of raftkv."""
    # The command names a path, because raftkv is not on PyPI, where its name could lead to a stranger's package. It is
    # only an example, because after an installation with uv or pipx, `pip` belongs to another environment.
    return (
        f"To add the extra `{extra}`, install raftkv again from its checkout or wheel with the same tool as before, "
        f"for example with `pip install '.[{extra}]'` in the checkout."
    )
