"""The cost of services: a change of backends. See scripts/bench."""

import contextlib
import errno
import functools
import json
import socket
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from dataclasses import dataclass
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../fabric")
from hosts import PATIENCE, Host, fabric
from report import Result, arguments, duration, growth_of, write_results
from run import fail, in_turn, sh, within

SLOWEST_CHANGE = 100  # ms
SLOWEST_WITH_MANY = 1.1  # times that with few services: the rest is noise
FEW = 10
PAUSE = 0.001  # between two attempts to connect
BACKEND, CLIENT = "10.1.0.2", "10.1.0.4"


def service_address(host: Host) -> str:
    address: str = json.loads(host.netpipe("service show api --json"))["address"]
    return address


@dataclass
class Service:
    """A service with one backend, and a client on another host."""

    host: Host
    backend: str
    server: socket.socket
    client: str
    address: str

    def answers(self) -> bool:
        with within(self.client), socket.socket() as client:
            client.settimeout(PATIENCE)
            try:
                client.connect((self.address, 80))
            except OSError as error:
                # A packet that meets the last backend's removal between two lookups finds no route.
                if error.errno not in (errno.ECONNREFUSED, errno.EHOSTUNREACH):
                    raise
                return False
        self.server.accept()[0].close()
        return True

    def await_state(self, is_served: bool) -> None:
        end = time.monotonic() + PATIENCE
        while self.answers() != is_served:
            if time.monotonic() > end:
                fail(f"the change of {self.backend} is not in force")
            time.sleep(PAUSE)

    def change(self, joins: bool, _: int) -> float:
        """The milliseconds from the start of the command until the client meets its effect."""
        options = ["--service", "api"] if joins else ["--no-service"]
        argv = [*self.host.command, "attach", f"netns:{self.backend}", "net:shop", *options]
        begin = time.perf_counter()
        with subprocess.Popen(argv, stdout=subprocess.DEVNULL) as command:
            self.await_state(joins)
            spent = (time.perf_counter() - begin) * 1000
        if command.returncode:
            fail(f"{' '.join(argv)}: status {command.returncode}")
        return spent


@contextlib.contextmanager
def among(count: int, program: str, directory: Path, first: int) -> Iterator[Service]:
    """Three hosts with so many services, each with its own backend."""
    with fabric(program, Path(f"{directory}-{first}"), 3, first) as hosts:
        backend, client = f"backend{first}", f"client{first}"
        hosts[1].attach(backend, BACKEND, "--service api")
        hosts[2].attach(client, CLIENT)
        for nth in range(count - 1):
            address = f"10.1.{1 + nth // 250}.{1 + nth % 250}"
            hosts[nth % 3].attach(f"other{first}-{nth}", address, f"--service s{nth}")
        # This takes about as long as the agents' own work, which would disturb the first changes.
        for host in hosts:
            host.netpipe("check")
        with within(backend):
            server = socket.create_server(("", 80))
        with server:
            service = Service(hosts[1], backend, server, client, service_address(hosts[1]))
            service.await_state(True)
            yield service


def changes(program: str, directory: Path, rounds: int, count: int) -> list[Result]:
    sizes, kinds = (str(count), str(FEW)), {"leaves": False, "joins": True}
    with among(count, program, directory, 111) as many, among(FEW, program, directory, 121) as few:
        rows = {
            f"{kind} {size}": functools.partial(service.change, joins)
            for kind, joins in kinds.items()
            for size, service in zip(sizes, (many, few), strict=True)
        }
        samples = in_turn(rounds, rows)
    results = [
        growth_of(
            f"a backend {kind}, ms",
            {f"of {size}": samples[f"{kind} {size}"] for size in sizes},
            SLOWEST_WITH_MANY,
        )
        for kind in kinds
    ]
    slowest = max(statistics.median(row) for row in samples.values())
    return [*results, ([], [duration("the slowest of these changes, ms", slowest, SLOWEST_CHANGE)])]


def main() -> None:
    args = arguments("services")
    sh("ip link set lo up; sysctl -qw net.ipv4.ip_forward=1")
    results = changes(args.bin, Path(args.dir, "service"), args.rounds, int(args.services))
    write_results(results, args.out)


if __name__ == "__main__":
    main()
