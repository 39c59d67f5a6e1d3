"""Runs and stops the user's command for `raftkv lock`, `raftkv cron` and `raftkv watch`. `child` is the entry point."""
