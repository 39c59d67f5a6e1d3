"""Sagas: `steps` is what the user defines, `state` is what is stored, `execution` moves one saga on, `backlog` finds
sagas without a worker, and `saga` has the class that users call."""
