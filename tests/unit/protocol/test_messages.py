"""The fields that extensions add to the structs of the kernel."""

import json

import msgspec
import pytest

from resilient.core.protocol import installed
from resilient.core.protocol.messages import Extra
from resilient.core.protocol.model import Config
from resilient.core.protocol.startup import WorkerSettings
from resilient.ext.machines.messages import MachineConfig
from resilient.ext.nan.messages import NanConfig
from resilient_run.core.journal import flat_json

CONFIG = MachineConfig(5.0).into(NanConfig.update(Config(), max_skips=3))


def test_holders_with_equal_values_are_equal() -> None:
    other_order = NanConfig(max_skips=3).into(MachineConfig(5.0).into(Config()))
    assert other_order == CONFIG and hash(other_order) == hash(CONFIG)
    assert NanConfig().into(MachineConfig().into(CONFIG)) == Config()
    assert NanConfig.of(CONFIG).max_skips == 3 and NanConfig.of(Config()) == NanConfig()


def test_a_decoder_checks_the_fields_of_an_extension() -> None:
    data = msgspec.json.encode(CONFIG)
    assert msgspec.json.decode(data, type=Config) == CONFIG
    with pytest.raises(msgspec.ValidationError):
        msgspec.json.decode(data.replace(b'"max_skips":3', b'"max_skips":"3"'), type=Config)


def test_the_journal_has_the_fields_among_those_of_the_holder() -> None:
    line = flat_json.encode(CONFIG)
    plain = json.loads(line)
    assert (plain["max_skips"], plain["skips_nan"]) == (3, False) and "extras" not in plain
    assert msgspec.json.decode(flat_json.nested(line, Config), type=Config) == CONFIG


def test_no_two_fields_of_a_holder_have_the_same_name() -> None:
    """The journal could not tell them apart. The settings of a worker are never in it."""
    kinds = installed.subclasses(Extra)
    holders = {holder for kind in kinds for holder in kind.holders()} - {WorkerSettings}
    assert Config in holders
    for holder in holders:
        added = [kind for kind in kinds if holder in kind.holders()]
        names = [name for kind in (holder, *added) for name in kind.__struct_fields__]
        assert "extras" in names and len(names) == len(set(names)), holder
