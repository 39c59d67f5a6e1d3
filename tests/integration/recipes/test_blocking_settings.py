"""The blocking `LiveSettings` refuses a misspelt field, and reports the deletion of its key."""

from dataclasses import dataclass

import pytest

from raftkv.recipes.blocking import LiveSettings

pytestmark = pytest.mark.integration


@dataclass
class Limits:
    transfer_max: int = 1000


def test_no_mistake_resets_a_limit_in_silence(blocking_client, caplog):
    blocking_client.put_json("limits", {"transfer_max": 50})
    settings = LiveSettings(blocking_client, "limits", Limits)
    assert settings.get() == Limits(50)

    settings.wait_for_revision(blocking_client.put_json("limits", {"transfer_mx": 20}).revision)
    assert settings.get() == Limits(50)
    assert "'transfer_mx' looks like a misspelling of 'transfer_max'" in str(settings.error)

    # A process that starts now has no previous value.
    with pytest.raises(ValueError, match="transfer_mx"):
        LiveSettings(blocking_client, "limits", Limits).get()
    assert LiveSettings(blocking_client, "limits", Limits, check_spelling=False).get() == Limits(1000)

    settings.wait_for_revision(blocking_client.delete("limits").revision)
    assert settings.get() == Limits(1000)
    assert "'limits' was deleted" in caplog.text
