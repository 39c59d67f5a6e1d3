"""What a node records about itself: statistics for its metrics, recent consensus events, and traces of requests."""
