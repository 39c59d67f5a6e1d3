"""Code that several commands share: options, user input, and calls to the cluster."""
