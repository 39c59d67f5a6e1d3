"""Libraries that import python-etcd3, on that library or on the adapter. Prints what they have seen, as JSON.

python with_etcd3_libraries.py original|adapter HOST:PORT
"""

import json
import queue
import sys

if sys.argv[1] == "adapter":
    from raftkv.integrations.etcd3 import install_as_etcd3

    install_as_etcd3()

from apscheduler.jobstores.base import ConflictingIdError, JobLookupError
from apscheduler.jobstores.etcd import EtcdJobStore
from apscheduler.schedulers.background import BackgroundScheduler
from tooz import coordination

HOST, PORT = sys.argv[2].split(":")
runs = queue.Queue()


def refusal(call, *kinds):
    try:
        call()
    except kinds as error:
        return type(error).__name__
    return None


def job(word):
    runs.put(word)


def with_apscheduler():
    store = EtcdJobStore(host=HOST, port=int(PORT))
    scheduler = BackgroundScheduler(jobstores={"default": store}, timezone="UTC")
    scheduler.start()
    yield type(store.client).__module__
    scheduler.add_job(job, "interval", hours=1, args=["later"], id="hourly")
    yield refusal(lambda: scheduler.add_job(job, args=["twice"], id="hourly"), ConflictingIdError)
    yield refusal(lambda: scheduler.remove_job("none"), JobLookupError)
    scheduler.modify_job("hourly", args=["changed"])
    yield [each.args for each in scheduler.get_jobs()]
    scheduler.add_job(job, args=["now"], misfire_grace_time=None)
    yield runs.get(timeout=60)
    scheduler.remove_job("hourly")
    yield scheduler.get_job("hourly")
    scheduler.shutdown()


def with_tooz():
    one, two = (coordination.get_coordinator(f"etcd3://{HOST}:{PORT}", name) for name in (b"one", b"two"))
    one.start()
    two.start()
    yield type(one.client).__module__
    mine, other = one.get_lock(b"job"), two.get_lock(b"job")
    yield [mine.acquire(), other.acquire(False), other.acquire(0.1), mine.heartbeat(), mine.release(), other.acquire()]
    one.create_group(b"group").get()
    yield refusal(two.create_group(b"group").get, coordination.ToozError)
    one.join_group(b"group", "fast").get()
    two.join_group(b"group").get()
    yield two.get_member_capabilities(b"group", b"one").get()
    yield sorted(member.decode() for member in one.get_members(b"group").get())
    two.stop()
    yield sorted(member.decode() for member in one.get_members(b"group").get())
    one.stop()


print(json.dumps({"apscheduler": list(with_apscheduler()), "tooz": list(with_tooz())}))
