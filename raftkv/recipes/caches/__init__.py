"""In-process caches that a watch on the cluster keeps up to date."""
