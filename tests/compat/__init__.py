"""etcd's clients and tools on raftkv and on etcd. The clients, the tools and the servers are real programs.

This is a package, so that its cluster stops when its tests are over.
"""
