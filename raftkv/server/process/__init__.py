"""The process-level parts of a node: resource limits, listening sockets, TLS certificates, signals and systemd."""
