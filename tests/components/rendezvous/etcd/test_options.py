"""Options for etcd: what is wrong is said in one line, before anything connects."""

import sys

import pytest

from resilient.errors import ConfigError
from resilient_run.core.rendezvous.etcd.connection import connect
from resilient_run.core.rendezvous.etcd.options import EtcdOptions, TlsFiles, etcd_options
from tests.support import commands


@pytest.mark.parametrize(
    ("text", "endpoints"),
    [
        ("a", ("a:2379",)),
        ("a,b:2380, c_1.d-e:1", ("a:2379", "b:2380", "c_1.d-e:1")),
        ("[::1],[fe80::2]:12", ("[::1]:2379", "[fe80::2]:12")),
        ("10.0.0.1:65535", ("10.0.0.1:65535",)),
        ("http://a:1/,HTTP://b", ("a:1", "b:2379")),
        ("a,a:2379,b", ("a:2379", "b:2379")),
        ("a:1\r\nb:2\n", ("a:1", "b:2")),
        ("a b,", ("a:2379", "b:2379")),
    ],
)
def test_endpoints(text, endpoints):
    assert etcd_options(text, {})[0].endpoints == endpoints


@pytest.mark.parametrize(
    ("text", "what"),
    [
        ("", "--rdzv-endpoint is missing"),
        (" ", "--rdzv-endpoint is missing"),
        (",", "--rdzv-endpoint is missing"),
        ("a:b", "the port must be 1 to 65535"),
        ("a:", "the port must be 1 to 65535"),
        ("a:0", "the port must be 1 to 65535"),
        ("a:65536", "the port must be 1 to 65535"),
        ("a:²", "the port must be 1 to 65535"),
        ("::1", r"brackets, \[::1\]"),
        ("[::g]:1", r"'\[::g\]' is neither"),
        ("[10.0.0.1]:1", "is neither"),
        ("-a", "is neither"),
        ("a[1]", r"'a\[1\]' is not HOST"),
        ("ftp://a", "http:// or https:// instead of ftp://"),
    ],
)
def test_what_is_no_endpoint_is_named(text, what):
    with pytest.raises(ConfigError, match=what) as caught:
        etcd_options(text, {})
    assert "\n" not in str(caught.value)


def test_options_are_taken_out_of_the_configuration(tmp_path):
    secret = tmp_path / "secret"
    secret.write_text("pass word \r\nmore\n", encoding="utf-8-sig")
    options, rest = etcd_options(
        "a,b",
        {
            "cacert": "/ca.pem",
            "cert": "/c.pem",
            "key": "/k.pem",
            "user": "trainer",
            "password_file": str(secret),
            "prefix": "/team/a/",
            "lease": "7",
            "join_timeout": "3",
            "typo": "1",
        },
    )
    assert options == EtcdOptions(
        endpoints=("a:2379", "b:2379"),
        tls=TlsFiles("/ca.pem", "/c.pem", "/k.pem"),
        user="trainer",
        password="pass word ",
        prefix="/team/a",
        ttl_s=7,
    )
    assert rest == {"join_timeout": "3", "typo": "1"}
    assert "pass word" not in repr(options)


def test_what_is_not_given():
    assert etcd_options("a", {}) == (EtcdOptions(("a:2379",)), {})
    assert etcd_options("https://a", {})[0].tls == TlsFiles()
    assert etcd_options("https://a", {"cacert": "x"})[0].tls == TlsFiles(ca="x")


@pytest.mark.parametrize(
    ("endpoint", "conf", "what"),
    [
        ("a", {"user": "u"}, "needs a password"),
        ("a", {"password": "p"}, "needs a user"),
        ("a", {"user": "u", "password": "p", "password_file": "f"}, "not both"),
        ("a", {"user": "u", "password_file": "/nowhere"}, "/nowhere: cannot be read: No such"),
        ("a", {"user": "u", "password_file": "/dev/null"}, "first line is empty"),
        ("a", {"cert": "c"}, "cert and key belong together"),
        ("a", {"key": "c"}, "cert and key belong together"),
        ("https://a,b", {}, "https:// for each endpoint"),
        ("http://a", {"cacert": "c"}, "begins with http://"),
        ("a", {"prefix": "team"}, "must be like /resilient"),
        ("a", {"prefix": "/"}, "must be like /resilient"),
        ("a", {"prefix": "/a//b"}, "must be like /resilient"),
        ("a", {"lease": "1"}, "2 to 3600"),
        ("a", {"lease": "3601"}, "2 to 3600"),
        ("a", {"lease": "2.5"}, "2 to 3600"),
    ],
)
def test_what_is_wrong_is_said_in_one_line(endpoint, conf, what):
    with pytest.raises(ConfigError, match=what) as caught:
        etcd_options(endpoint, conf)
    assert "\n" not in str(caught.value)


def test_certificates_are_read_when_connecting():
    options, _ = etcd_options("a", {"cacert": "/nowhere.pem"})
    with pytest.raises(ConfigError, match=r"/nowhere\.pem"):
        connect(options)


def test_without_grpc_there_is_a_hint_and_options_can_be_read():
    program = """if True:
        import sys
        sys.modules["grpc"] = None
        from resilient.errors import ConfigError
        from resilient_run.core.rendezvous.etcd.options import etcd_options
        from resilient_run.core.rendezvous.etcd.connection import connect
        options, _ = etcd_options("a", {})
        try:
            connect(options)
        except ConfigError as error:
            print(error)
    """
    done = commands.run([sys.executable, "-c", program], capture_output=True, text=True)
    assert "pip install grpcio protobuf" in done.stdout, done
