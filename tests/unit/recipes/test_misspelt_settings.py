"""A misspelt field makes the value of a `LiveSettings` invalid, and other unknown fields do not.

`make()` returns a new client of one real node, which starts empty and runs in virtual time.
"""

from collections import deque
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import Annotated, Any, Literal, NamedTuple

import msgspec
import pydantic
import pytest
from typing_extensions import TypedDict

from raftkv.recipes import LiveSettings
from raftkv.recipes.support.spelling import is_misspelling


@dataclass
class Limits:
    transfer_max: int = 1000


async def test_a_misspelt_change_keeps_the_previous_limit(virtual, make, caplog):
    client = make()
    await client.put_json("s", {"transfer_max": 50})
    settings = LiveSettings(client, "s", Limits)
    await settings.get()

    written = await client.put_json("s", {"transfer_mx": "secret"})
    await settings.wait_for_revision(written.revision)

    assert await settings.get() == Limits(50)
    assert f"revision {written.revision}: 'transfer_mx' looks like a misspelling of 'transfer_max'" in caplog.text
    assert [record.levelname for record in caplog.records if "transfer_mx" in record.getMessage()] == ["ERROR"]
    assert "secret" not in caplog.text

    await settings.wait_for_revision((await client.put_json("s", {"transfer_max": 20})).revision)
    assert await settings.get() == Limits(20)
    assert settings.error is None


async def test_a_misspelt_value_at_the_start_raises_unless_there_is_a_fallback_or_no_check(virtual, make):
    client = make()
    await client.put_json("s", {"transfer_mx": 20})

    with pytest.raises(ValueError, match="'transfer_mx' looks like a misspelling of 'transfer_max'; correct the name"):
        await LiveSettings(client, "s", Limits).get()
    assert await LiveSettings(client, "s", Limits, fallback=Limits(1)).get() == Limits(1)
    assert await LiveSettings(client, "s", Limits, check_spelling=False).get() == Limits(1000)


@pytest.mark.parametrize(
    ("written", "declared"),
    [
        *[(name, "transfer_max") for name in ("Transfer_Max", "transferMax", "transfer-max", "transfermax")],
        *[(name, "transfer_max") for name in ("transfer_mx", "transfer_maxx", "transfer_nax", "transfer_mxa")],
        *[(name, "transfer_max") for name in ("ransfer_max", "transferMx", "transfer_m4x", "transfer_max ")],
        *[(name, "timeout_ms") for name in ("timeot_ms", "timeout_mss", "timeout_sm", "timeout_mz", "timeoutMS")],
        ("timeouts", "timeout_s"),
        ("timeout_sec", "timeout_secs"),
        ("max_byte", "max_bytes"),
        ("user_di", "user_id"),
        ("teir1_limit", "tier1_limit"),
        ("limits", "limit"),
        ("rte", "rate"),
        ("TTL", "ttl"),
    ],
)
def test_another_case_or_separator_or_one_mistyped_letter_is_a_misspelling(written, declared):
    assert is_misspelling(written, declared)


@pytest.mark.parametrize(
    "names",
    [
        *("timeout_s timeout_ms", "timeout_ms timeout_us", "timeout_m timeout_ms", "ttl_h ttl_d", "timeout timeout_s"),
        *("timeoutS timeoutMs", "wait_sec wait_msec", "wait_secs wait_msecs", "timeout_ms_max timeout_s_max"),
        *("size_mb size_kb", "size_mb size_mib", "size_gib size_mib", "sizeMiB sizeGiB", "SIZE_MB SIZE_GB"),
        *("max_bytes max_kbytes", "rate_mbps rate_kbps", "limit_rps limit_rpm", "limit_rpm limit_tpm"),
        *("tier1_limit tier2_limit", "p95_ms p99_ms", "limit limit2", "shard_1 shard_10", "port_12 port_21"),
        *("transfer_min transfer_max", "min_size max_size", "minimum maximum"),
        *("x y", "id ip", "rps qps", "db dbs"),
        *("offset_x offset_y", "plan_a plan_b", "greeting_en greeting_es", "price_us price_uk", "rx_limit tx_limit"),
        *("max_cpus max_gpus", "http_port https_port", "retries retry_delay"),
    ],
)
def test_the_name_of_another_setting_is_no_misspelling(names):
    first, second = names.split()

    assert not is_misspelling(first, second)
    assert not is_misspelling(second, first)


class Typed(TypedDict, total=False):
    transfer_max: int


class Pair(NamedTuple):
    name: str
    limits: Limits


class Camel(msgspec.Struct, rename="camel", tag=True):
    transfer_max: int = 1000


class Row(msgspec.Struct, array_like=True, tag=True):
    limits: Limits


class Other(msgspec.Struct, tag=True):
    pass


class Model(pydantic.BaseModel):
    transfer_max: int = 1000


@pydantic.dataclasses.dataclass
class Validated:
    transfer_max: int = 1000


class Open(Model, extra="allow"):
    pass


class Aliased(pydantic.BaseModel):
    rate: int = pydantic.Field(1, validation_alias="perSecond")
    size: int = pydantic.Field(
        1, validation_alias=pydantic.AliasChoices("length", pydantic.AliasPath("sizes", "upper"))
    )


class ByName(Aliased, populate_by_name=True):
    pass


class Lowered(Model):
    """Accepts its field in any case, and under an old name."""

    @pydantic.model_validator(mode="before")
    @classmethod
    def _rename(cls, stored):
        return {name.lower().replace("transfers", "transfer"): value for name, value in stored.items()}


class Card(Model):
    kind: Literal["card"]


class Cash(pydantic.BaseModel):
    kind: Literal["cash"]


class Tree(pydantic.BaseModel):
    children: tuple[Tree, ...] = ()
    named: dict[str, Limits | None] = {}
    either: Model | int = 0
    tagged: Annotated[Card | Cash, pydantic.Field(discriminator="kind")] | None = None
    untagged: Card | Cash | None = None
    couple: tuple[int, Typed] | None = None
    pair: Pair | None = None
    sequence: Sequence[Model] = ()
    queue: deque[Model] = deque()


@dataclass
class Outer:
    limits: Limits = field(default_factory=Limits)
    models: list[Model] = field(default_factory=list)
    anything: dict[str, Any] = field(default_factory=dict)


TYPO = {"transfer_mx": 5}


@pytest.mark.parametrize(
    ("kind", "value", "path"),
    [
        *[(kind, TYPO, "transfer_mx") for kind in (Typed, Model, Validated, Open, Lowered, pydantic.RootModel[Model])],
        (Outer, {"limit": {}}, "limit"),
        (Outer, {"limits": TYPO}, "limits.transfer_mx"),
        (Outer, {"models": [{}, TYPO]}, "models.1.transfer_mx"),
        (dict[int, Limits | None], {"1": TYPO}, "1.transfer_mx"),
        (tuple[int, Limits], [1, TYPO], "1.transfer_mx"),
        (Pair, ["a", TYPO], "1.transfer_mx"),
        (Row, ["Row", TYPO], "1.transfer_mx"),
        (Camel, {"transfer_max": 5}, "transfer_max"),
        (Camel | Other, {"type": "Camel", "transferMx": 5}, "transferMx"),
        (Aliased, {"persecond": 5}, "persecond"),
        (Aliased, {"rate": 5}, "rate"),
        (Aliased, {"lenght": 5}, "lenght"),
        (Aliased, {"sizes": {"uper": 5}}, "sizes.uper"),
        (ByName, {"Rate": 5}, "Rate"),
        (Tree, {"children": [{"named": {"a": TYPO}}]}, "children.0.named.a.transfer_mx"),
        (Tree, {"either": TYPO}, "either.transfer_mx"),
        (Tree, {"tagged": {"kind": "card", **TYPO}}, "tagged.transfer_mx"),
        (Tree, {"untagged": {"kind": "card", **TYPO}}, "untagged.transfer_mx"),
        (Tree, {"couple": [1, TYPO]}, "couple.1.transfer_mx"),
        (Tree, {"pair": ["a", TYPO]}, "pair.1.transfer_mx"),
        (Tree, {"sequence": [TYPO]}, "sequence.0.transfer_mx"),
        (Tree, {"queue": [TYPO]}, "queue.0.transfer_mx"),
    ],
)
async def test_a_misspelt_field_is_found_in_every_kind_of_type(virtual, make, kind, value, path):
    client = make()
    await client.put_json("s", value)

    with pytest.raises(ValueError, match=f"'{path}' looks like a misspelling"):
        await LiveSettings(client, "s", kind).get()


@pytest.mark.parametrize(
    ("kind", "value"),
    [
        (Limits, {"transfer_min": 5, "colour": "red"}),
        # The field that the unknown one resembles is not missing.
        (Limits, {"transfer_max": 5, "transfer_tax": 1}),
        (ByName, {"rate": 5, "persecond": 1}),
        (Aliased, {"sizes": {"upper": 5}, "lengths": 1}),
        # The keys of a dict are no fields.
        (Outer, {"anything": {"limit": 5}}),
        # The type's own validator reads these fields.
        (Lowered, {"TRANSFER_MAX": 5}),
        (Lowered, {"TRANSFER_MAX": 1000}),
        (Lowered, {"transfers_max": 5}),
        # Only an alternative that the value does not select has a similar field.
        (Camel | Other, {"type": "Other", **TYPO}),
        (Tree, {"tagged": {"kind": "cash", **TYPO}, "untagged": {"kind": "cash", **TYPO}}),
    ],
)
async def test_other_unknown_fields_are_allowed_and_not_logged(virtual, make, caplog, kind, value):
    client = make()
    await client.put_json("s", value)
    settings = LiveSettings(client, "s", kind)

    await settings.get()

    assert settings.error is None
    assert "raftkv settings" not in caplog.text
