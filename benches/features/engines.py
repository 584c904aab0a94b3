"""Docker, Podman and Compose, on a machine of scripts/boot after `netpipe setup`."""

import contextlib
import json
from collections.abc import Iterator
from pathlib import Path

from machines import machine
from report import Result
from timing import TWICE_AS_FAST, Row, Shell, at_once, compare, compare_sizes, complete

NUMBER = 1
LAN = f"198.18.{NUMBER}"
# A start is mostly the engine's own time.
SLOWEST_START = 1 / 0.9  # times that with the engine's own driver


@contextlib.contextmanager
def set_up_machine(program: str, compose: str) -> Iterator[Shell]:
    """It has the tenant's network `shop`."""
    member = str(Path(program).with_name("netpipe-member"))
    with machine(NUMBER, [program, member, compose]) as where:
        where.run("""mkdir -p /usr/local/lib/docker/cli-plugins /usr/local/libexec/netavark
            ln -sf /usr/local/bin/docker-compose /usr/local/lib/docker/cli-plugins
            ln -sf /usr/local/bin/netpipe /usr/local/libexec/netavark
            images podman; netpipe setup; netpipe network add shop""")
        where.run("docker network inspect shop; podman network inspect shop")
        yield Shell(where.inside[:-2], "/root")


def starts(engine: str, name: str, own: str, peer: str) -> list[Row]:
    """One container that ends at once, and ten of them."""
    first, second = (f"{engine} run --rm --network {one} busybox true" for one in (own, peer))
    ten = at_once([first] * 10), at_once([second] * 10)
    return [
        Row(f"{engine} run, {name}", first, second, SLOWEST_START),
        Row(f"ten times {engine} run, {name}", *ten, SLOWEST_START),
    ]


def write_project(shell: Shell, name: str, project: dict[str, object]) -> str:
    """Returns the command of Compose for it."""
    shell.write(f"{name}.yaml", json.dumps({"name": name} | project))
    return f"docker compose -f {name}.yaml"


def docker(compose: str, program: str, _: Path, rounds: int) -> list[Result]:
    own = "docker network create -d netpipe --ipam-driver netpipe"
    with set_up_machine(program, compose) as shell:
        shell.run(f"""docker network create plain; {own} --subnet 10.2.0.0/24 own
            docker network create -d macvlan -o parent=eth0 --subnet 10.3.0.0/24 macvlan
            {own} -o parent=eth0 --subnet {LAN}.0/24 --gateway {LAN}.1 lan
            for network in lan macvlan; do
              docker create --name $network --network $network busybox true
            done""")
        projects = []
        for network in ("lan", "macvlan"):
            project: dict[str, object] = {
                "services": {f"s{nth}": {"image": "busybox"} for nth in range(10)},
                "networks": {"default": {"name": network, "external": True}},
            }
            projects.append(write_project(shell, network, project))

        ups, downs = ([f"{one} {verb}" for one in projects] for verb in ("up -d", "down -t 0"))
        restarts = "docker start -a lan", "docker start -a macvlan"
        rows = [
            *starts("docker", "tenant", "shop", "plain"),
            *starts("docker", "bridge", "own", "plain"),
            *starts("docker", "LAN", "lan", "macvlan"),
            Row("compose up of ten, LAN", ups[0], ups[1], SLOWEST_START),
            Row("compose down of ten, LAN", downs[0], downs[1], SLOWEST_START),
        ]
        sides = "netpipe", "Docker"
        results = compare(rounds, shell, sides, *rows)
        known = Row("docker start, known LAN address", *restarts, SLOWEST_START)
        return results + compare(rounds, shell, sides, known)


def podman(compose: str, program: str, _: Path, rounds: int) -> list[Result]:
    with set_up_machine(program, compose) as shell:
        shell.run("""podman network create plain; podman network create -d netpipe own
            systemctl start podman.socket; netpipe bridge add br0
            podman run -d --name box busybox""")
        netpipe = "netpipe --engine unix:///run/podman/podman.sock"
        connect, disconnect = (
            f"podman network {verb} plain box" for verb in ("connect", "disconnect")
        )
        rows = [
            *starts("podman", "tenant", "shop", "plain"),
            *starts("podman", "bridge", "own", "plain"),
            Row(
                "podman, attach",
                f"{netpipe} attach box br0 10.0.0.5/24 -i net0",
                connect,
                TWICE_AS_FAST,
            ),
            Row("podman, detach", f"{netpipe} detach box net0", disconnect, TWICE_AS_FAST),
        ]
        return compare(rounds, shell, ("netpipe", "Podman"), *rows)


def hooked_project(count: int) -> dict[str, object]:
    names = [f"s{nth}" for nth in range(count)]
    sidecar = {
        "extends": {"file": "/etc/netpipe/compose.yaml", "service": "netpipe"},
        "depends_on": names,
        # Only a release is linked statically.
        "volumes": [f"{path}:{path}:ro" for path in ("/lib", "/lib64", "/usr/lib")],
        "post_start": [{"command": f"netpipe attach {name} net:shop"} for name in names],
    }
    services = {name: {"image": "busybox", "network_mode": "none"} for name in names}
    return {"services": {**services, "netpipe": sidecar}}


def hooks(count: int, compose: str, program: str, _: Path, rounds: int) -> list[Result]:
    """Only one project runs at a time, so the views see either size."""
    sizes = count, max(count // 10, 1)
    with set_up_machine(program, compose) as shell:
        large, small = (write_project(shell, f"p{size}", hooked_project(size)) for size in sizes)

        def of_compose(name: str, words: str) -> Row:
            return Row(f"hooks, {name}", f"{large} {words}", f"{small} {words}")

        def of_netpipe(name: str, script: str) -> Row:
            return Row(f"hooks, {name}", script, script)

        rows = [
            of_compose("up", "up -d"),
            of_compose("unchanged up", "up -d"),
            of_compose("all hooks again", "restart -t 0 netpipe"),
            of_netpipe("status", "netpipe status"),
            of_netpipe("completion of a target", complete("detach ")),
            of_compose("down", "down -t 0"),
        ]
        return compare_sizes(rounds, {str(size): shell for size in sizes}, *rows)
