"""Code that several commands share: options, user input, calls to the cluster, and running child processes."""
