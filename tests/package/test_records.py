"""A record behaves like the frozen dataclass that it stands for."""

import dataclasses
import pickle

import pytest

from ezthrottle_provider.instrumentation import Abandoned, Hinted, RequestEvent

pytestmark = pytest.mark.unit

HINT = {"at": 1.0, "id": "W001", "text": "it's"}
REQUEST = {"at": 1.0, "customer": "id:acme", "key": "k", "tier": "pro", "route": "/", "pool": "default"}


def test_record_has_the_repr_and_the_hash_of_a_dataclass():
    plain = dataclasses.make_dataclass("Hinted", HINT, frozen=True)(**HINT)
    assert (repr(plain), hash(plain)) == (repr(Hinted(**HINT)), hash(Hinted(**HINT)))


def test_records_are_equal_if_their_classes_and_all_their_fields_are():
    event = Abandoned(**REQUEST, waited_s=2.0)
    assert Abandoned(**REQUEST, waited_s=2.0) == event
    assert dataclasses.replace(event, waited_s=3.0) != event
    assert dataclasses.replace(event, tier="free") != event
    assert RequestEvent(**REQUEST) != event
    assert dataclasses.astuple(event) != event


def test_record_is_frozen_and_survives_a_pickle():
    hint = Hinted(**HINT)
    with pytest.raises(dataclasses.FrozenInstanceError):
        hint.id = "W002"
    assert HINT == dataclasses.asdict(pickle.loads(pickle.dumps(hint)))
