"""The same commands on a host, and on one with ten times as much."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path

from etcd import Etcd
from hosts import fabric
from report import Figure, Result
from run import sh
from shapes import Shape, Topology
from timing import (
    FAR_PREFIX,
    TOP,
    Row,
    Shell,
    compare,
    compare_sizes,
    complete,
    on_both,
    shell_on,
    single_host,
)

SLOWEST_PRUNE = 2  # times `ip -batch`
SPARE_REQUESTS = 5  # the agent's own may fall into a command's time
GROUP = 7

APPLY, PRUNE = "netpipe apply -f all.json", "netpipe apply --prune -f none.json"
READS = {
    "plan": "netpipe plan -f all.json",
    "unchanged apply": APPLY,
    "check": "netpipe check",
    "status": "netpipe status",
    "export": "netpipe export",
    "list": "netpipe list",
    "doctor": "netpipe doctor",
    "trace": 'netpipe trace "netns:${PREFIX}0" "netns:${PREFIX}1"',
    "top": TOP,
    "completion of a target": complete("detach "),
    "completion of a network": complete("attach web net:"),
}
ONE_MORE = {
    "attach": 'netpipe attach "netns:${PREFIX}x" net:n0',
    "detach": 'netpipe detach "netns:${PREFIX}x"',
}


@contextlib.contextmanager
def host_of_size(
    program: str, directory: Path, number: int, shape: Shape, size: int, store: Etcd | None
) -> Iterator[Shell]:
    """It has the namespaces and the files, but nothing is applied yet."""
    topology = Topology(number)
    shape.fill(topology, size)
    variables = [f"PREFIX={topology.prefix}"]
    if store:
        variables.append(f"NETPIPE_KV={store.direct_url}")

    with single_host(program, directory, number, variables) as host:
        for name in [*topology.attachments, f"{topology.prefix}x"]:
            host.add_netns(name)
        shell = shell_on(host)
        shell.write("all.json", json.dumps(topology.as_file()))
        shell.write("none.json", json.dumps(Topology(number).as_file()))
        if shape.name == "objects":
            shell.write("all.ip", topology.as_ip_batch(GROUP))
        if topology.tunnels:
            sh(f"ip -batch - <<END\n{topology.far_ends(number)}\nEND")
        yield shell
        if topology.tunnels:
            sh(f"ip link del group {number}")


def kernel_has(link_type: str) -> bool:
    probe = f"ip link add probe0 type {link_type} && ip link del probe0"
    return subprocess.run(probe, shell=True, capture_output=True).returncode == 0


def count_requests(shell: Shell, store: Etcd, script: str) -> int:
    """The least of three, for the agent asks too."""
    counts = []
    for _ in range(3):
        before = store.count_requests()
        shell.run(script)
        counts.append(store.count_requests() - before)
    return min(counts)


def of_shape(shape: Shape, etcd: str, program: str, directory: Path, rounds: int) -> list[Result]:
    if not kernel_has(shape.link_type):
        return [([f"{shape.name}: the kernel has none; pass --vm"], [])]

    with contextlib.ExitStack() as stack:
        sides, stores = {}, []
        for number, size in enumerate((shape.size, shape.size // 10), start=21):
            store = None
            if shape.in_etcd:
                where = f"{FAR_PREFIX}.1", 12000 + 2 * number
                store = stack.enter_context(Etcd(etcd, f"{directory}/etcd{number}", *where))
                stores.append(store)
            host = host_of_size(program, directory, number, shape, size, store)
            sides[str(size)] = stack.enter_context(host)

        results = []
        if shape.name == "objects":
            apply = Row("objects, first apply", APPLY, "ip -batch all.ip")
            prune = Row("objects, prune", PRUNE, f"ip link del group {GROUP}", SLOWEST_PRUNE)
            results += compare(rounds, sides[str(shape.size)], ("netpipe", "ip"), apply, prune)
        whole = {"first plan": READS["plan"], "first apply": APPLY, "prune": PRUNE}
        results += compare_sizes(rounds, sides, *on_both(shape.name, whole))

        for shell in sides.values():
            shell.run(APPLY)
        for scripts in (READS, ONE_MORE | shape.changes):
            results += compare_sizes(rounds, sides, *on_both(shape.name, scripts))

        for name, script in READS.items() if stores else ():
            hosts = zip(sides.values(), stores, strict=True)
            many, few = (count_requests(shell, store, script) for shell, store in hosts)
            row = f"{shape.name}, {name}: requests"
            results.append(([], [Figure(row, many, few + SPARE_REQUESTS, slack=SPARE_REQUESTS)]))
    return results


def of_fabric(count: int, program: str, directory: Path, rounds: int) -> list[Result]:
    """Each host has a container. The commands run on the one that has joined last."""
    scripts = {
        "status": "netpipe status",
        "fabric status": "netpipe fabric status",
        "list": "netpipe list --all-hosts",
        "check": "netpipe check",
        "top": TOP,
        "completion of a host": complete("host del "),
        "network add": "netpipe network add extra --tenant emca --subnet 10.2.0.0/24",
        "network del": "netpipe network del extra",
        "attach": "netpipe attach netns:extra net:shop",
        "detach": "netpipe detach netns:extra",
    }
    with contextlib.ExitStack() as stack:
        sides = {}
        for first, size in ((101, count), (31, max(count // 10, 1))):
            hosts = stack.enter_context(fabric(program, directory / str(size), size, first))
            for host in hosts:
                host.attach(f"c{host.number}", f"10.1.0.{host.number}")
            shell = sides[str(size)] = shell_on(hosts[-1])
            shell.run("netpipe netns add extra")
            hosts[-1].netpipe("status")
        return compare_sizes(rounds, sides, *on_both("fabric", scripts))
