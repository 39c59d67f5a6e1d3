"""The API of python-etcd3 0.12 on top of the SDK: `from raftkv.integrations import etcd3`.

The submodules have the same names as in python-etcd3, because programs import from them. See docs/build/etcd3.md.
"""

import sys

from raftkv.integrations.etcd3 import etcdrpc, events, exceptions, leases, locks, members, transactions, utils, watch
from raftkv.integrations.etcd3._alias import Package as _Package
from raftkv.integrations.etcd3._alias import install_as_etcd3
from raftkv.integrations.etcd3.client import Etcd3Client, client
from raftkv.integrations.etcd3.exceptions import Etcd3Exception
from raftkv.integrations.etcd3.leases import Lease
from raftkv.integrations.etcd3.locks import Lock
from raftkv.integrations.etcd3.members import Member
from raftkv.integrations.etcd3.transactions import Transactions

__all__ = [
    "Etcd3Client",
    "Etcd3Exception",
    "Lease",
    "Lock",
    "Member",
    "Transactions",
    "client",
    "etcdrpc",
    "events",
    "exceptions",
    "install_as_etcd3",
    "leases",
    "locks",
    "members",
    "transactions",
    "utils",
    "watch",
]
# This is the version of python-etcd3 whose API the adapter implements. Some libraries check it.
__version__ = "0.12.0"

sys.modules[__name__].__class__ = _Package
