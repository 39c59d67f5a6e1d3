"""Parameters of a test that runs on etcd and on raftkv."""

import pytest

# On etcd, such a test shows that we expect the right thing. That seldom changes, so the gate does not wait for it.
KINDS = (pytest.param("etcd", marks=[pytest.mark.system, pytest.mark.full]), "raftkv")
