"""The options of the services give each instance its own port and GPUs, or one clear line."""

import socket
from argparse import Namespace

import pytest

from resilient.errors import ConfigError
from resilient_run.ext.services import specs


def read(*service: str, **options):
    values = {"service_port": [], "service_gpus": [], "service_probe": [], "nproc_per_node": 2}
    found = specs.read(Namespace(service=service, **values | options), lambda: 8)
    for spec in found:
        if spec.reservation:
            spec.reservation.close()
    return found


def test_the_instances_get_the_gpus_after_those_of_the_ranks(monkeypatch):
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "7,6,5,4,3,2,1,0")
    commands = "gen=sh 'a b' {port}", "judge=sh {port}", "gen=sh --port={port}"
    first, judge, second = read(*commands, service_gpus=["gen=3"], service_probe=["judge=tcp"])
    assert (first.gpus, judge.gpus, second.gpus) == ("5,4,3", "", "2,1,0")
    assert first.command == ("sh", "a b", str(first.port)) and second.number == 1
    assert len({first.port, judge.port, second.port}) == 3
    assert (first.probe, judge.probe) == ("/health", "")


def test_all_nodes_find_listed_addresses_in_the_same_order():
    found = read("gen=http://b:1/, https://a", "gen=http://b:1")
    assert [(spec.address, spec.port) for spec in found] == [("http://b:1", 1), ("https://a", 443)]


@pytest.mark.parametrize(
    "text",
    [
        "gen=http://a:1, http://b:2\r",
        "gen=http://a:1,http://b:2,",
        "gen=http://a:1\nhttp://b:2",
        "gen=http://a:1 http://b:2",
        "gen=HTTP://a:1,Http://b:2",
        "gen = a:1,b:2",
    ],
)
def test_addresses_are_read_as_people_type_them(text):
    assert [spec.address for spec in read(text)] == ["http://a:1", "http://b:2"]


def test_a_command_may_be_in_the_home_directory(monkeypatch):
    monkeypatch.setenv("HOME", "/bin")
    assert read("gen=~/sh {port}")[0].command[0] == "/bin/sh"


@pytest.mark.parametrize(
    ("services", "options", "line"),
    [
        (["vllm serve"], {}, "must be NAME=COMMAND"),
        (["gen=no-such-engine {port}"], {}, "no command 'no-such-engine'"),
        (["gen=sh '{port}"], {}, "no closing quotation"),
        (["gen=sh"], {}, "write {port} where"),
        (["gen=sh {port}", "gen=http://a"], {}, "commands or addresses"),
        (["gen=http://a:1,b"], {}, "http://HOST:PORT"),
        (["gen=a:1 --flag"], {}, "http://HOST:PORT"),
        (["gen=grpc://a:1"], {}, "http://HOST:PORT"),
        (["gen=sh {port}"] * 2, {"service_gpus": ["gen=4"]}, "services 8, but this node has 8"),
        (["gen=sh {port}"], {"service_gpus": ["gen=1,1"]}, "give one number"),
        (["gen=http://a"], {"service_gpus": ["gen=1"]}, "needs --service gen=COMMAND"),
        (["gen=sh"], {"service_port": ["gen=99999"]}, "99999 is not free"),
        (["gen=http://a"], {"service_probe": ["gen=health"]}, "give tcp"),
    ],
)
def test_a_mistake_gets_one_line(services, options, line):
    with pytest.raises(ConfigError) as error:
        read(*services, **options)
    assert line in str(error.value)


def test_a_port_of_another_server_is_refused():
    with socket.create_server(("127.0.0.1", 0)) as other, pytest.raises(ConfigError, match="free"):
        read("gen=sh", service_port=[f"gen={other.getsockname()[1]}"])
