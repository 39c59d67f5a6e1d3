"""The error of a run that cannot begin or go on. A violation is no error, but a part of the verdict."""


class ChaosError(Exception):
    """The text is one line for the user."""
