"""The Raft algorithm without I/O. Its inputs are messages, ticks and proposals. Its output is a `Ready`, which lists
what the caller must persist, send and apply.

This package uses no clocks, threads or sockets, and depends only on the standard library. It reads the log through
`types.LogReader`, and never writes to a disk. Start reading at `core.Raft`. `docs/internals/raft.md` explains where
raftkv differs from the Raft dissertation (cited as "Ongaro").
"""
