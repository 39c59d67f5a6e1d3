"""Requests of the gateway: what is understood, and how the rest is refused."""

import json
import random

import pytest

from raftkv._pb.kv_pb2 import PutRequest, TxnRequest
from raftkv.server.http.json_codec import InvalidJson, parse, text_of
from raftkv.server.http.routes import ROUTES


@pytest.mark.parametrize("encoding", ["utf-8", "utf-8-sig", "utf-16"])
@pytest.mark.parametrize("key", ["+/8=", "-_8", "+/\r\n8=\n"])
def test_files_and_base64_as_people_have_them(encoding, key):
    """Windows encodings, URL-safe, unpadded or wrapped base64, and an integer written as a float are understood."""
    body = json.dumps({"key": key, "lease": 1e3}, indent=1).replace("\n", "\r\n").encode(encoding)
    assert PutRequest.FromString(parse(text_of(body), PutRequest)[0]) == PutRequest(key=b"\xfb\xff", lease=1000)


@pytest.mark.parametrize(
    ("text", "error"),
    [
        ('{"success":[{"request_put":{"value":"secret!"}}]}', "byte 6 of success[0].request_put.value"),
        ('{"compare":[{"key":"AAAAA"}]}', "illegal base64"),
        ('{"compare":[{"result":"secret"}]}', "compare[0].result must be one of EQUAL, GREATER"),
        ('{"compare":[{"version":true}]}', "must be a whole number from -9223372036854775808 to"),
        ('{"compare":[{"version":9.007199254740993e15}]}', "must be a whole number"),
        ('{"compare":[{"version":1,"lease":1}]}', "oneof"),
        ('{"compare":"secret"}', "compare must be a JSON array"),
        ('{"compare":["secret"]}', "compare[0] must be a JSON object"),
        pytest.param('{"success":[{"request_txn":' * 50 + "{}" + "}]}" * 50, "more than 90 levels deep", id="deep"),
        pytest.param('{"a":' + "1" * 5000 + "}", "too long", id="long"),
    ],
)
def test_an_error_names_the_field_and_not_its_content(text, error):
    with pytest.raises(InvalidJson) as refused:
        parse(text, TxnRequest)
    assert error in str(refused.value)
    assert "secret" not in str(refused.value)


def test_any_value_in_any_field_is_taken_or_refused():
    """Odd values in random fields of each request type give a valid message or `InvalidJson`, never another error."""
    chance = random.Random(1)
    outcomes = set()
    values = [None, True, -1, 1 << 70, 0.5, float("nan"), float("inf"), "", "7", "AAAA", "\ud800", [], [None], {}, [{}]]

    def filled(message):
        fields = chance.sample(list(message.fields), min(len(message.fields), chance.randrange(3)))
        return {
            each.name: filled(each.message_type)
            if each.message_type and chance.random() < 0.5
            else chance.choice(values)
            for each in fields
        }

    for route in list(ROUTES.values()) * 60:
        try:
            route.request.FromString(parse(json.dumps(filled(route.request.DESCRIPTOR)), route.request)[0])
            outcomes.add("taken")
        except InvalidJson:
            outcomes.add("refused")
    assert outcomes == {"taken", "refused"}
