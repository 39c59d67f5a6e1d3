"""Samples one page of keys, locks or leases for the dashboard. `proto/raftkv/v1/samples.proto` defines the API."""
