"""The cost of discovery: a change, a long list, and a start without an asker. See scripts/bench."""

import contextlib
import functools
import http.client
import json
import statistics
import sys
import time
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from urllib.parse import quote

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../fabric")
from hosts import PATIENCE
from machines import Machine, machine
from report import Result, arguments, asked, duration, ratio_of, write_results
from run import Engine, enter, fail, in_turn, sh

SLOWEST_CHANGE = 200  # ms
SLOWEST_LIST = 1.0  # times Docker's own
NETWORK = "netpipe network add shop --tenant acme --subnet 10.1.0.0/16"
# About as many as Compose and a route of Traefik give a container.
LABELS = {f"com.example.label-{nth}": "x" * 40 for nth in range(12)}


def host(stack: contextlib.ExitStack, number: int, program: str) -> Machine:
    programs = [program, str(Path(program).with_name("netpipe-member"))]
    return stack.enter_context(machine(number, programs))


def engine_of(where: Machine) -> Engine:
    where.run("docker network inspect shop")
    return Engine(f"/proc/{where.pid}/root/run/docker.sock")


def create(engine: Engine, name: str) -> None:
    own = {"NetworkMode": "shop"}
    config = {"Image": "busybox", "Cmd": ["sleep", "1d"], "Labels": LABELS, "HostConfig": own}
    engine.ask("POST", f"/containers/create?name={name}", json.dumps(config))


class Asker:
    """A container with the label, in whose network namespace this program connects."""

    def __init__(self, where: Machine) -> None:
        where.run("docker run -dit --name asker --network shop -l netpipe.discovery=true busybox")
        pid = where.run("docker inspect -f '{{.State.Pid}}' asker")
        self.netns = f"/proc/{where.pid}/root/proc/{pid}/ns/net"

    def get(self, path: str) -> http.client.HTTPResponse:
        connection = http.client.HTTPConnection("127.0.0.11", 2375, timeout=PATIENCE)
        with open("/proc/thread-self/ns/net") as home, open(self.netns) as there:
            enter(there.fileno())
            connection.connect()
            enter(home.fileno())
        connection.request("GET", path)
        return connection.getresponse()


def changes(engine: Engine, asker: Asker, rounds: int) -> Result:
    """From Docker's own event until the asker on another host has its event."""
    create(engine, "web")
    filters = quote('{"container":["web"],"event":["start","die"]}')
    events = asker.get(f"/events?filters={filters}")
    reader = ThreadPoolExecutor(1)

    def change(call: str, action: str, _: int) -> float:
        since = time.time()
        arrival = reader.submit(lambda: (events.readline(), time.time_ns())[1])
        engine.ask("POST", f"/containers/web/{call}")
        heard = arrival.result()
        query = f'since={since:.6f}&until={time.time():.6f}&filters={{"event":["{action}"]}}'
        told = json.loads(engine.ask("GET", f"/events?{query}").splitlines()[0])["timeNano"]
        if heard < told:
            fail(f"the asker has an event too many before `{call}`")
        return float(heard - told) / 1e6

    rows = {
        "a start": functools.partial(change, "start", "start"),
        "a stop": functools.partial(change, "stop?t=0", "kill"),
    }
    lines, figures = [], []
    for what, samples in in_turn(rounds, rows).items():
        row = f"{what} reaches an asker on another host"
        lines.append(f"{row} after at most {max(samples):.1f} ms")
        figures.append(duration(f"{row}, ms", statistics.median(samples), SLOWEST_CHANGE))
    return lines, figures


def long_list(engine: Engine, asker: Asker, rounds: int, count: int) -> Result:
    for nth in range(count):
        create(engine, f"c{nth}")
        engine.ask("POST", f"/containers/c{nth}/start")
    end = time.monotonic() + PATIENCE
    while len(json.load(asker.get("/containers/json"))) <= count:
        if time.monotonic() > end:
            fail("the asker does not get all containers")
        time.sleep(1)

    def timed(get: Callable[[], bytes], _: int) -> float:
        begin = time.perf_counter()
        get()
        return (time.perf_counter() - begin) * 1000

    rows = {
        "netpipe": functools.partial(timed, lambda: asker.get("/containers/json").read()),
        "Docker": functools.partial(timed, lambda: engine.ask("GET", "/containers/json")),
    }
    return ratio_of(f"a list of {count}, ms", in_turn(rounds, rows), SLOWEST_LIST)


def starts(program: str, rounds: int) -> Result:
    """The peer is Docker's bridge on the same machine."""

    def start(engine: Engine, network: str, _: int) -> float:
        return engine.timed_start(network, LABELS)

    with contextlib.ExitStack() as stack:
        own = host(stack, 3, program)
        own.run(
            f"netpipe fabric init --transport vxlan; {NETWORK}; docker tag busybox local/busybox"
        )
        engine, rows = engine_of(own), {}
        for name, network in (("netpipe", "shop"), ("Docker", "bridge")):
            own.run(f"docker run -dit --network {network} busybox")
            rows[name] = functools.partial(start, engine, network)
        return ratio_of("a start without an asker, ms", in_turn(rounds, rows), None)


def main() -> None:
    args, results = arguments("containers"), []
    sh("ip link set lo up; sysctl -qw net.ipv4.ip_forward=1")
    if asked("start", args.only):
        results.append(starts(args.bin, args.rounds))
    with contextlib.ExitStack() as stack:
        first, second = (host(stack, number, args.bin) for number in (1, 2))
        second.run(first.run("netpipe fabric init --transport vxlan").splitlines()[-1])
        first.run(NETWORK)
        engine, _ = engine_of(first), engine_of(second)
        asker = Asker(second)
        if asked("change", args.only):
            results.append(changes(engine, asker, args.rounds))
        if asked("list", args.only):
            results.append(long_list(engine, asker, args.rounds, int(args.containers)))
    write_results(results, args.out)


if __name__ == "__main__":
    main()
