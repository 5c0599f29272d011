"""A server that stands for an inference engine. Like a real one, it starts with other weights.

Its answers depend on each bit of its weights. It imports no torch, and so starts at once.

Usage: engine.py PORT [FILE]. The file gets a line for each answer.
"""

import hashlib
import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from urllib.request import urlopen

COMMAND = f"{sys.executable} -S {Path(__file__).resolve()} {{port}}"


def digest_of(tensors: dict[str, bytes]) -> str:
    return hashlib.sha256(repr(sorted(tensors.items())).encode()).hexdigest()


def answer_of(digest: str, prompt: int) -> list[int]:
    return list(hashlib.sha256(f"{digest} {prompt}".encode()).digest()[:4])


def read_tensors(directory: Path) -> dict[str, bytes]:
    """Return the bytes of each tensor in the safetensors files of a directory."""
    tensors = {}
    for path in directory.glob("*.safetensors"):
        data = path.read_bytes()
        start = 8 + int.from_bytes(data[:8], "little")
        for name, entry in json.loads(data[8:start]).items():
            if name != "__metadata__":
                first, end = entry["data_offsets"]
                tensors[name] = data[start + first : start + end]
    return tensors


# ---------------------------------------------------------------- the client


def ask(address: str, what: str, **values: object):
    with urlopen(f"{address}/{what}", json.dumps(values).encode()) as answer:
        return json.load(answer)


def load(address: str, version) -> None:
    ask(address, "load", directory=str(version.path), name=version.name)


def loaded(address: str) -> str | None:
    return ask(address, "version")


def generate(address: str, prompts: list[int], gate: str = "") -> list[list[int]]:
    """Make the request again while it fails, as the clients of real engines do."""
    while True:
        try:
            return ask(address, "generate", prompts=prompts, gate=gate)
        except OSError:
            time.sleep(0.05)


# ---------------------------------------------------------------- the server


class Handler(BaseHTTPRequestHandler):
    name, digest = None, "the first weights"

    def do_GET(self) -> None:
        self.reply(os.environ.get("CUDA_VISIBLE_DEVICES"))

    def do_POST(self) -> None:
        values = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
        self.reply(getattr(self, self.path[1:])(**values))

    def load(self, directory: str, name: str) -> None:
        Handler.name, Handler.digest = None, "a part of a version"
        Handler.name, Handler.digest = name, digest_of(read_tensors(Path(directory)))

    def version(self) -> str | None:
        return Handler.name

    def environment(self) -> dict[str, str]:
        return dict(os.environ)

    def generate(self, prompts: list[int], gate: str) -> list[list[int]]:
        if gate:  # the test keeps this request in progress
            Path(f"{gate}.{os.getpid()}").touch()
            while not os.path.exists(gate):
                time.sleep(0.01)
        for path in sys.argv[2:]:
            with open(path, "a") as file:
                file.write(f"{Handler.name} {prompts}\n")
        return [answer_of(Handler.digest, prompt) for prompt in prompts]

    def reply(self, value: object) -> None:
        self.send_response(200)
        self.end_headers()
        self.wfile.write(json.dumps(value).encode())

    def log_message(self, *_: object) -> None:
        pass


if __name__ == "__main__":
    ThreadingHTTPServer.request_queue_size = 1024
    ThreadingHTTPServer(("127.0.0.1", int(sys.argv[1])), Handler).serve_forever()
