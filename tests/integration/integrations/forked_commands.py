"""Runs `python -m ...` in a child of a fork server that has imported the libraries. Imports take most of a start."""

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
    os.chdir(folder)
    os.environ.clear()
    os.environ.update(variables)
    log = os.open("log", os.O_WRONLY | os.O_CREAT | os.O_APPEND)
    os.dup2(log, 1)
    os.dup2(log, 2)
    sys.argv[:] = words
    site.addsitedir(str(folder))  # `python -m` finds the application there too
    try:
        runpy.run_module(words[0], run_name="__main__", alter_sys=True)
    finally:  # as at an ordinary exit; multiprocessing would skip the second step
        threading._shutdown()
        atexit._run_exitfuncs()
