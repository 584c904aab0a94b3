"""What is measured: one class a tool. `go` gives the milliseconds of one round by row
name, and leaves the bridge with the ports it had."""

import json
import os
import shutil
import subprocess
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Protocol

from run import PAUSE, Engine, new_netns, settle, timed

BRIDGE, MANY = "br0", "brmany"
Spent = dict[str, float]


class Bench:
    """What all rows share."""

    def __init__(self, directory: str) -> None:
        url = os.environ["NETPIPE_TEST_ENGINE"]
        self.engine, self.socket = Engine(url), url.removeprefix("unix://")
        self.directory, self.floor = directory, f"{directory}/floor"
        self.env = {
            "PATH": os.environ["PATH"],
            "HOME": directory,
            "NETPIPE_ENGINE": url,
            "NETPIPE_STATE_DIR": f"{directory}/state",
            "DOCKER_HOST": url,
            "LC_ALL": "C",
        }
        self.pids: dict[str, int] = {}

    def container(self, name: str) -> None:
        """Starts a container without links of the engine's."""
        config = {"Image": "local/busybox", "HostConfig": {"NetworkMode": "none"}}
        self.engine.ask("POST", f"/containers/create?name={name}", json.dumps(config))
        self.engine.ask("POST", f"/containers/{name}/start")
        told = json.loads(self.engine.ask("GET", f"/containers/{name}/json"))
        self.pids[name] = told["State"]["Pid"]

    def run(self, *argv: object) -> float:
        """Runs and times a command."""
        return timed([str(arg) for arg in argv], self.env, log=f"{self.directory}/log")

    def told(self, *argv: object) -> float:
        """The milliseconds that a command tells, in microseconds, of what it did."""
        self.run(*argv)
        return float(Path(f"{self.directory}/log").read_text()) / 1000


class Tool(Protocol):
    """Something that is measured."""

    def go(self, i: int, /) -> Spent: ...


class Floor:
    """benches/floor.c: raw system calls."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        bench.container("floor")

    def go(self, i: int) -> Spent:
        b = self.bench
        ip = f"10.1.{i // 250}.{1 + i % 250}/16"
        spent = {
            "floor nop": b.run(b.floor, "nop"),
            "floor attach": b.run(b.floor, "attach", b.socket, "floor", BRIDGE, "fl0", "eth1", ip),
            "floor detach": b.run(b.floor, "detach", "fl0"),
        }
        # One by a process that has just started, as an attach makes one: a disk that was
        # kept busy answers three times as fast.
        time.sleep(PAUSE)
        spent["fdatasync"] = b.told(b.floor, "fdatasync", f"{b.directory}/record", 1)
        return spent


class Netpipe:
    """netpipe, registration and announcement included. A build with a label has a store and a
    bridge of its own, for it may not know the records of the others."""

    def __init__(self, bench: Bench, program: str, label: str = "") -> None:
        self.bench, self.program, self.label = bench, program, label
        self.name = f"web{len(bench.pids)}"
        self.bridge = f"br-{self.name}" if label else BRIDGE
        self.state = f"{bench.directory}/state" + (f"-{self.name}" if label else "")
        shutil.rmtree(self.state, ignore_errors=True)
        if label:
            subprocess.run(["ip", "link", "add", self.bridge, "up", "type", "bridge"], check=True)
        bench.container(self.name)

    def run(self, *argv: str) -> float:
        env = self.bench.env | {"NETPIPE_STATE_DIR": self.state}
        return timed([self.program, *argv], env, log=f"{self.bench.directory}/log")

    def add_resident(self) -> None:
        """One attachment that stays: the bridge has its firewall rule, as on a host in use."""
        self.bench.container(f"resident-{self.name}")
        self.run("attach", f"resident-{self.name}", self.bridge, "10.1.255.1/16")

    def go(self, i: int) -> Spent:
        run, name, label = self.run, self.name, self.label
        ip = f"10.1.{4 + i // 250}.{1 + i % 250}/16"
        return {
            f"netpipe --version{label}": run("--version"),
            f"netpipe attach{label}": run("attach", name, self.bridge, ip, "-i", "eth1"),
            f"netpipe detach{label}": run("detach", name, "eth1"),
        }


class InTurn:
    """Tools that are compared closely: each comes first equally often."""

    def __init__(self, tools: Sequence[Tool]) -> None:
        self.tools = tools

    def go(self, i: int) -> Spent:
        spent: Spent = {}
        for nth in range(len(self.tools)):
            time.sleep(PAUSE if nth else 0)
            spent |= self.tools[(i + nth) % len(self.tools)].go(i)
        return spent


class Cni:
    """The CNI bridge plugin with host-local, on a fresh namespace: with no option, or with
    those of the example in its manual."""

    PLUGINS = "/usr/lib/cni"
    EXAMPLE = {"isDefaultGateway": True, "forceAddress": False, "ipMasq": True, "hairpinMode": True}

    def __init__(
        self, bench: Bench, label: str = "", options: dict[str, bool] | None = None
    ) -> None:
        self.bench, self.label = bench, label
        name = "example" if options else "bench"
        self.config = f"{bench.directory}/cni-{name}.json"
        ipam = {
            "type": "host-local",
            "subnet": "10.6.0.0/16" if options else "10.2.0.0/16",
            "dataDir": f"{bench.directory}/cni",
        }
        config = {
            "cniVersion": "1.0.0",
            "name": name,
            "type": "bridge",
            "bridge": BRIDGE,
            "ipam": ipam,
        } | (options or {})
        Path(self.config).write_text(json.dumps(config))

    def go(self, i: int) -> Spent:
        b = self.bench
        netns = new_netns()
        env = b.env | {
            "CNI_CONTAINERID": f"bench{i}",
            "CNI_IFNAME": "eth1",
            "CNI_PATH": self.PLUGINS,
            "CNI_NETNS": f"/proc/{os.getpid()}/fd/{netns}",
        }
        spent = {}
        for command in ("ADD", "DEL"):
            spent[f"CNI bridge {command}{self.label}"] = timed(
                [f"{self.PLUGINS}/bridge"],
                env | {"CNI_COMMAND": command},
                stdin=self.config,
                log=f"{b.directory}/log",
            )
        os.close(netns)
        return spent


class Docker:
    """The engine's own connect, over its raw API on a connection that is open."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        network = {"Name": "bench", "IPAM": {"Config": [{"Subnet": "10.3.0.0/16"}]}}
        bench.engine.ask("POST", "/networks/create", json.dumps(network))
        # With a network of the engine's: `none` excludes others.
        config = {"Image": "local/busybox"}
        bench.engine.ask("POST", "/containers/create?name=plain", json.dumps(config))
        bench.engine.ask("POST", "/containers/plain/start")

    def go(self, _: int) -> Spent:
        engine, body = self.bench.engine, json.dumps({"Container": "plain", "Force": True})
        begin = time.monotonic_ns()
        engine.ask("POST", "/networks/bench/connect", body)
        connected = time.monotonic_ns()
        engine.ask("POST", "/networks/bench/disconnect", body)
        return {
            "docker connect (API)": (connected - begin) / 1e6,
            "docker disconnect (API)": (time.monotonic_ns() - connected) / 1e6,
        }


class Iproute:
    """iproute2 by hand: no registration, no announcement, the namespace known."""

    def __init__(self, bench: Bench) -> None:
        self.bench = bench
        bench.container("byhand")
        self.netns = f"nb{bench.pids['byhand']}"
        os.symlink(f"/proc/{bench.pids['byhand']}/ns/net", f"/run/netns/{self.netns}")

    def go(self, i: int) -> Spent:
        b, ns = self.bench, self.netns
        ip = f"10.4.{i // 250}.{1 + i % 250}/16"
        make = f"link add ip0 type veth peer name eth1 netns {ns}"
        plug = f"link set ip0 master {BRIDGE} up"
        addr, up = f"addr add {ip} dev eth1", "link set eth1 up"
        enter = f"nsenter --net=/run/netns/{ns} ip"
        batch, inner = f"{b.directory}/batch", f"{b.directory}/inner"
        Path(batch).write_text(f"{make}\n{plug}\n")
        Path(inner).write_text(f"{addr}\n{up}\n")
        spent = {}
        for row, script in (
            ("ip, four commands", f"ip {make}; ip {plug}; {enter} {addr}; {enter} {up}"),
            ("ip -batch, one a namespace", f"ip -batch {batch}; {enter} -batch {inner}"),
        ):
            spent[row] = b.run("/bin/sh", "-ec", script)
            b.run(b.floor, "detach", "ip0")
        return spent


class Pipework:
    """pipework, if it is there."""

    def __init__(self, bench: Bench, program: str) -> None:
        self.bench, self.program = bench, program
        bench.container("piped")

    def go(self, i: int) -> Spent:
        b = self.bench
        ip = f"10.5.{i // 250}.{1 + i % 250}/16"
        before = set(os.listdir(f"/sys/class/net/{BRIDGE}/brif"))
        spent = {"pipework": b.run(self.program, BRIDGE, "-i", "eth1", "piped", ip)}
        for port in set(os.listdir(f"/sys/class/net/{BRIDGE}/brif")) - before:
            b.run(b.floor, "detach", port)
        return spent


class Many:
    """Attaches by one process; now and then, for each takes seconds."""

    def __init__(self, bench: Bench, program: str, count: int = 1000) -> None:
        self.bench, self.program, self.count = bench, program, count

    def go(self, _: int) -> Spent:
        b, n, spent = self.bench, self.count, {}
        for who, argv in (("floor", [b.floor, "many"]), ("netpipe", [self.program])):
            spent[f"{who}, {n} by one process"] = b.told(*argv, n, MANY)
            settle(MANY)
        return spent


class Apply:
    """One file with `count` attachments, ten a namespace: made, made again (nothing to do), and
    taken down. The floor is that of `floor many`, whose namespaces it mirrors."""

    EACH = 10

    def __init__(self, bench: Bench, program: str, count: int = 1000) -> None:
        self.bench, self.program, self.count = bench, program, count

    def write(self, path: str, namespaces: list[int]) -> None:
        """The topology file."""
        lines = ["version: 1", "name: bench", "attachments:"]
        for n, netns in enumerate(namespaces):
            lines.append(f"  /proc/{os.getpid()}/fd/{netns}:")
            for k in range(min(self.EACH, self.count - n * self.EACH)):
                ip = f"10.{200 + k}.{n // 250}.{1 + n % 250}/16"
                lines.append(
                    f"    - {{link: {MANY}, ifname: eth{1 + k}, address: {ip}, no-announce: true}}"
                )
        Path(path).write_text("\n".join(lines) + "\n")

    def go(self, _: int) -> Spent:
        b, n, program = self.bench, self.count, self.program
        spent = {f"floor, {n} for apply, each": b.told(b.floor, "many", n, MANY)}
        settle(MANY)
        namespaces = [new_netns(ipv6=False) for _ in range(-(-n // self.EACH))]
        file, empty = f"{b.directory}/topology.yaml", f"{b.directory}/empty.yaml"
        self.write(file, namespaces)
        Path(empty).write_text("version: 1\nname: bench\n")
        spent |= {
            f"netpipe apply of {n}, each": b.run(program, "apply", "-f", file) / n,
            f"netpipe apply of {n}, unchanged": b.run(program, "apply", "-f", file),
            f"netpipe apply --prune of {n}, each": b.run(program, "apply", "-f", empty, "--prune")
            / n,
        }
        for netns in namespaces:
            os.close(netns)
        settle(MANY)
        return spent


class Detach:
    """64 attachments taken down by one command; ms for each."""

    def __init__(self, bench: Bench, program: str, count: int = 64) -> None:
        self.bench, self.program, self.count = bench, program, count
        bench.container("wide")

    def go(self, _: int) -> Spent:
        b, n = self.bench, self.count
        for i in range(n):
            b.run(self.program, "attach", "wide", BRIDGE, f"10.{64 + i}.0.1/16", "-i", f"w{i}")
        spent = {f"netpipe detach of {n}, each": b.run(self.program, "detach", "wide", "--all") / n}
        for i in range(n):
            ip = f"10.{64 + i}.0.2/16"
            b.run(b.floor, "attach", b.socket, "wide", BRIDGE, f"fw{i}", f"w{i}", ip)
        whole = sum(b.run(b.floor, "detach", f"fw{i}") for i in range(n))
        spent[f"floor detach ×{n}, each"] = whole / n
        return spent
