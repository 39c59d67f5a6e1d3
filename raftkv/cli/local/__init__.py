"""The commands that run clusters and demos on this machine."""
