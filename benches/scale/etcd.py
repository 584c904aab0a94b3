"""A real etcd, and a relay before it that counts what its clients read."""

import base64
import contextlib
import http.client
import json
import socket
import subprocess
import threading
import time
from collections.abc import Callable, Mapping
from typing import Any

from run import fail

PORT = 12379
AT_ONCE = 128  # operations of a transaction: the default of --max-txn-ops


def encoded(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


class Etcd:
    """It runs within a `with`. Clients that use `url` are counted, its own methods are not."""

    def __init__(
        self, program: str, directory: str, host: str = "127.0.0.1", port: int = PORT
    ) -> None:
        self.address = host, port
        self.direct_url = url = f"http://{host}:{port}"
        options = ["--listen-client-urls", url, "--advertise-client-urls", url]
        options += ["--listen-peer-urls", f"http://127.0.0.1:{port + 1}"]
        options += ["--data-dir", directory, "--log-level", "fatal", "--unsafe-no-fsync"]
        self.process = subprocess.Popen([program, *options])
        self.listener = socket.create_server(("127.0.0.1", 0))
        self.url = f"http://127.0.0.1:{self.listener.getsockname()[1]}"
        self.sent, self.lock = 0, threading.Lock()
        threading.Thread(target=self.relay, daemon=True).start()

    def __enter__(self) -> "Etcd":
        for _ in range(600):
            with contextlib.suppress(ConnectionError):
                self.ask("range", {"key": encoded("any")})
                return self
            time.sleep(0.05)
        self.process.kill()
        fail("etcd does not respond")

    def __exit__(self, *_: object) -> None:
        self.process.kill()
        self.process.wait()

    def ask(self, method: str, request: object) -> dict[str, Any]:
        with contextlib.closing(http.client.HTTPConnection(*self.address)) as connection:
            connection.request("POST", f"/v3/kv/{method}", json.dumps(request))
            answer = connection.getresponse()
            if answer.status != 200:
                raise ConnectionError(answer.read())
            return dict(json.load(answer))

    def count_requests(self) -> int:
        """The calls that it has received so far, by either URL."""
        with contextlib.closing(http.client.HTTPConnection(*self.address)) as connection:
            connection.request("GET", "/metrics")
            lines = connection.getresponse().read().decode().splitlines()
        calls = (line for line in lines if line.startswith("grpc_server_started_total"))
        return sum(int(float(line.split()[-1])) for line in calls)

    def get(self, key: str) -> str:
        pair = self.ask("range", {"key": encoded(key)})["kvs"][0]
        return base64.b64decode(pair["value"]).decode()

    def put(self, pairs: Mapping[str, str]) -> None:
        puts = [{"request_put": {"key": encoded(k), "value": encoded(v)}} for k, v in pairs.items()]
        for first in range(0, len(puts), AT_ONCE):
            self.ask("txn", {"success": puts[first : first + AT_ONCE]})

    def read_by(self, work: Callable[[], object]) -> int:
        """The bytes that etcd sends to its clients while some work is done."""
        before = self.sent
        work()
        return self.sent - before

    def calm_down(self) -> None:
        """Waits until clients read no more in half a second than the renewal of a lease takes."""
        end = time.monotonic() + 300
        while self.read_by(lambda: time.sleep(0.5)) > 200:
            if time.monotonic() > end:
                fail("netpipe reads from the store all the time")

    def relay(self) -> None:
        while True:
            client, _ = self.listener.accept()
            try:
                server = socket.create_connection(self.address)
            except ConnectionRefusedError:
                client.close()  # a client has outlived etcd
                continue
            for ends in ((client, server, False), (server, client, True)):
                threading.Thread(target=self.carry, args=ends, daemon=True).start()

    def carry(self, source: socket.socket, sink: socket.socket, counts: bool) -> None:
        with contextlib.suppress(OSError):
            sink.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
            while data := source.recv(1 << 16):
                with self.lock:
                    self.sent += len(data) if counts else 0
                sink.sendall(data)
            sink.shutdown(socket.SHUT_RDWR)
