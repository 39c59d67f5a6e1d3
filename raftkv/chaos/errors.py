"""The exception that aborts a chaos run, which is a test of a cluster under injected faults."""


class ChaosError(Exception):
    """A run could not start, or could not finish checking the cluster. The message is a single line for the user.

    If the cluster violates a guarantee, this exception is not raised. The violation appears in the run's result.
    """
