"""An S3 server on the loopback interface: moto, behind a filter that causes faults.

Each list has pages of three names, so that a client which reads only the first one fails. The key
"expired" is refused.
"""

import json
import os
import re
import secrets
import subprocess
import sys
import threading
from contextlib import closing
from http.client import HTTPConnection

_CONTROL = "/_test/"
_CODES = {403: "AccessDenied", 500: "InternalError", 503: "SlowDown"}


class S3Server:
    def __init__(self) -> None:
        self._process = subprocess.Popen(
            [sys.executable, __file__],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            env={**os.environ, "MOTO_S3_DEFAULT_MAX_KEYS": "3", "S3_UPLOAD_PART_MIN_SIZE": "1000"},
        )
        self.address = f"127.0.0.1:{int(self._process.stdout.readline())}"

    def ask(self, method: str, path: str, body: object = None) -> bytes:
        with closing(HTTPConnection(self.address)) as connection:
            connection.request(method, path, None if body is None else json.dumps(body))
            return connection.getresponse().read()

    def close(self) -> None:
        self._process.communicate()


class S3Bucket:
    """A bucket of one test."""

    def __init__(self, server: S3Server) -> None:
        self._server, self.name = server, f"bucket-{secrets.token_hex(6)}"
        self.url = f"s3://{self.name}/runs/a"
        self.environment = {
            "AWS_ENDPOINT_URL": f"http://{server.address}",
            "AWS_ACCESS_KEY_ID": "dummy",
            "AWS_SECRET_ACCESS_KEY": "dummy",
            "AWS_EC2_METADATA_DISABLED": "true",
            "AWS_CONFIG_FILE": os.devnull,
            "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        }
        server.ask("PUT", f"/{self.name}")

    def spoil(self, pattern: str = "", how: int | str = 403, *, skip=0, times=-1) -> None:
        """Spoil the requests whose "METHOD /key?query" has this pattern. "": none any more.

        Args:
            how: the status of the answer. "hold": the request waits until the next call. "late":
                the server carries it out, and answers with 403.
            skip, times: the number of such requests that pass first, and of those that are spoiled.
        """
        rule = {"pattern": pattern, "how": how, "skip": skip, "times": times}
        self._server.ask("PUT", _CONTROL + self.name, rule)

    def requests(self) -> list[str]:
        """Return all requests so far. The spoiled ones begin with "!"."""
        return json.loads(self._server.ask("GET", _CONTROL + self.name))

    def num_spoiled(self) -> int:
        return sum(line.startswith("!") for line in self.requests())

    def close(self) -> None:
        self.spoil()


class _Filter:
    def __init__(self, application) -> None:
        self._application, self._rules, self._lines = application, {}, {}
        self._changed = threading.Condition()

    def __call__(self, environ, respond):
        path, method = environ["PATH_INFO"], environ["REQUEST_METHOD"]
        if path.startswith(_CONTROL):
            return self._control(path.removeprefix(_CONTROL), method, environ, respond)
        bucket, _, key = path[1:].partition("/")
        line = f"{method} /{key}?{environ['QUERY_STRING']}"
        with self._changed:
            rule, how = self._rules.get(bucket), None
            if rule and rule["pattern"] and rule["times"] and re.search(rule["pattern"], line):
                rule["skip"] -= 1
                if rule["skip"] < 0:
                    rule["times"], how = rule["times"] - 1, rule["how"]
            if "Credential=expired/" in environ.get("HTTP_AUTHORIZATION", ""):
                how = 403
            self._lines.setdefault(bucket, []).append("!" * bool(how) + line)
            if how == "hold":
                self._changed.wait_for(lambda: self._rules[bucket] is not rule)
            if how in (None, "hold"):
                return list(self._application(environ, respond))  # moto is not thread-safe
            if how == "late":
                list(self._application(environ, lambda *_: None))
                how = 403
            else:
                environ["wsgi.input"].read(int(environ.get("CONTENT_LENGTH") or 0))
        body = f"<Error><Code>{_CODES[how]}</Code><Message>{_CODES[how]}</Message></Error>".encode()
        respond(f"{how} Spoiled", [("Content-Length", str(len(body)))])
        return [body]

    def _control(self, bucket, method, environ, respond):
        with self._changed:
            if method == "PUT":
                data = environ["wsgi.input"].read(int(environ["CONTENT_LENGTH"]))
                self._rules[bucket] = json.loads(data)
                self._changed.notify_all()
            respond("200 OK", [])
            return [json.dumps(self._lines.get(bucket, [])).encode()]


def _serve() -> None:
    import logging

    from moto.moto_server.werkzeug_app import create_backend_app
    from werkzeug.serving import make_server

    logging.disable(logging.ERROR)
    server = make_server("127.0.0.1", 0, _Filter(create_backend_app("s3")), threaded=True)
    print(server.server_port, flush=True)
    threading.Thread(target=server.serve_forever, daemon=True).start()
    sys.stdin.read()  # it ends with the test process
    os._exit(0)


if __name__ == "__main__":
    _serve()
