"""Small modules that are shared by several packages, including the SDK and the server. None of them is public."""
