"""The error with which a node's storage tells the readers of its state about damage."""


class Unreadable(Exception):
    """A part of the state cannot be read. The store has already reported that to its node, which seeks a repair.

    A reader gives up, and never goes on past the damage. The node stops only if it cannot apply a command.
    """
