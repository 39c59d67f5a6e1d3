"""Parameters of a test that runs on etcd and on raftkv."""

import pytest

# On etcd, such a test shows that we expect the right thing. That seldom changes, so the gate does not wait for it.
_FULL = [pytest.mark.system, pytest.mark.full]
ETCD_3_5 = pytest.param("etcd-3.5", marks=_FULL)
KINDS = (pytest.param("etcd", marks=_FULL), "raftkv")
ALL_KINDS = (*KINDS, ETCD_3_5)
ETCD_USER = pytest.param("etcd-3.5-user", marks=_FULL)
"""etcd 3.5 with authentication on, and a user who is not root; see `etcd_user`."""
RECIPE_KINDS = (*KINDS, ETCD_USER)
ETCDS = (pytest.param("etcd", marks=pytest.mark.system), ETCD_3_5)
"""For a test that needs an etcd. "etcd" is the one on PATH, 3.4, and the gate has no other."""
