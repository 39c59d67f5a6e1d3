"""The layout of the state in its database, and the measures of its size."""
