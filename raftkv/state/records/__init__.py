"""The parts of the state beside the keys, such as leases and sessions. Each part has a class that alone changes it."""
