"""Buffers the changes of a batch, writes them to the database atomically, and removes compacted data."""
