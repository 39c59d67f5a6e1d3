"""Small modules that several packages share, the SDK and the nodes among them. None is public."""
