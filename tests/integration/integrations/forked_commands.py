"""Runs `python -m ...` in a child of a fork server, which saves the time for importing `LIBRARIES` at each start."""

import atexit
import os
import runpy
import site
import sys
import threading

LIBRARIES = [
    "apscheduler.schedulers.background",
    "apscheduler.triggers.interval",
    "celery.apps.beat",
    "celery.app.amqp",
    "celery.bin.celery",
    "gunicorn.app.wsgiapp",
    "kombu.transport.redis",
    "raftkv.cli.coordination.cron_runner",
    "raftkv.integrations.apscheduler",
    "raftkv.integrations.asgi",
    "raftkv.integrations.celery",
    "starlette.applications",
    "uvicorn.main",
]


def run(words, folder, variables):
    """Run the module and arguments in `words` as a program in `folder`, and append its output to the file `log`."""
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    sys.argv[:] = words
    # `python -m` would also find the application in the working directory.
    site.addsitedir(str(folder))
    try:
        runpy.run_module(words[0], run_name="__main__", alter_sys=True)
    # Finish as an ordinary exit does. multiprocessing would skip the `atexit` functions.
    finally:
        threading._shutdown()
        atexit._run_exitfuncs()
