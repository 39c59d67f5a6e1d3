"""A helper for the tests that run APScheduler in their own process."""


def shut_down(scheduler):
    """Shut a scheduler down after it has finished submitting the jobs that are due.

    A one-off job can end before the scheduler has removed it. With any job store, a `shutdown` at that moment makes
    APScheduler's own thread raise `JobLookupError`.
    """
    # This call waits for the lock that the scheduler holds while it submits jobs, and it reads no job store.
    scheduler.get_jobs(jobstore="none")
    scheduler.shutdown()
