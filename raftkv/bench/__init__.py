"""The load generator behind `raftkv bench`. It needs only the SDK, and works with raftkv and etcd."""
