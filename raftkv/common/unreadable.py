"""The exception that a node's storage raises when it finds damage while reading the state machine's data."""


class Unreadable(Exception):
    """A part of the state machine's data cannot be read, because it is damaged.

    The storage has already reported the damage to its node, which tries to get the data repaired. Code that catches
    this exception must abandon its read, and never skip the damaged part. The node stops only if it cannot apply a
    command.
    """
