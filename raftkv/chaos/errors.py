"""The exception for a chaos run that cannot start or continue."""


class ChaosError(Exception):
    """A run could not finish checking the cluster. The message is a single line for the user.

    Guarantee violations appear in the run's result instead.
    """
