"""etcd's clients and tools on raftkv. This is a package, so that its cluster stops when its tests are over."""
