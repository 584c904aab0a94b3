"""Many hosts, and what a container's start on one of them costs another."""

import ipaddress
import itertools
import json
import statistics
import subprocess
import time
from pathlib import Path

from agent import read_memory
from hosts import Host, fabric, until
from report import Figure, Result
from run import sh

MOST_BYTES = 4000  # from the store for a start on another host
MOST_MEMORY = 50  # MB of the agent
CONTAINERS = 10_000
AT_ONCE = 40  # containers in a transaction, which takes 128 keys
STARTS = 9
AFTER = 1  # seconds in which a start's work on another host is counted
NUMBERS = itertools.count(1)


def all_reach_all(hosts: list[Host]) -> None:
    """Each has a container. All namespaces share one ARP table, so each empties its part."""
    for host in hosts:
        host.attach(f"c{host.number}", f"10.1.0.{host.number}")
    for host in hosts:
        others = " ".join(f"10.1.0.{one.number}" for one in hosts if one is not host)
        pings = f"for to in {others}; do ping -q -c 1 -w 60 $to; done; ip neigh flush all"
        sh(f"ip netns exec c{host.number} sh -ec '{pings}'")


def start_costs(starter: Host, other: Host, trace: Path) -> tuple[float, float]:
    """All bytes that another host receives, headers included, and the netlink messages that its
    agent sends and receives. Medians, for it also renews its lease now and then."""

    def counts() -> tuple[int, int]:
        link = json.loads(sh(f"ip -j -s link show to{other.number}"))[0]
        return link["stats64"]["tx"]["bytes"], trace.read_text().count("<NETLINK")

    calls = ["-f", "-z", "-yy", "-e", "trace=sendto,sendmsg,recvfrom,recvmsg", "-e", "verbose=none"]
    command = ["strace", *calls, "-o", str(trace), "-p", str(other.agent.pid)]
    samples = []
    with subprocess.Popen(command, stderr=subprocess.PIPE) as strace:
        next(iter(strace.stderr or ()))
        for number in itertools.islice(NUMBERS, STARTS):
            before = counts()
            starter.attach(f"new{number}", f"10.1.1.{number}")
            time.sleep(AFTER)
            samples.append([now - then for now, then in zip(counts(), before, strict=True)])
        strace.terminate()
    size, messages = (statistics.median(column) for column in zip(*samples, strict=True))
    return size, messages


def fill(manager: Host, owners: list[Host]) -> str:
    """Writes the records of containers that do not exist, after the model of a real one. Their
    hosts' agents have ended, or they would find that out. Returns the last address."""
    own = f"h{manager.number}/netns:c{manager.number}/eth1"
    model = json.loads(manager.netpipe(f"kv get --print-value-only /netpipe/v1/attachments/{own}"))
    first = ipaddress.IPv4Address("10.1.64.1")
    for begin in range(0, CONTAINERS, AT_ONCE):
        pairs = {}
        for nth in range(begin, begin + AT_ONCE):
            host, target = f"h{owners[nth % len(owners)].number}", f"netns:far{nth}"
            owner = {"host": host, "target": target, "ifname": "eth1"}
            record = model | owner | {"addresses": [f"{first + nth}/16"]}
            pairs[f"attachments/{host}/{target}/eth1"] = json.dumps(record)
            pairs[f"addresses/shop/{first + nth}"] = json.dumps({"version": 1, "owner": owner})
            pairs[f"users/{host}/{model['link']}/{target}/eth1"] = ""
        puts = (f"put /netpipe/v1/{key} {json.dumps(value)}\n" for key, value in pairs.items())
        manager.netpipe("kv txn", f"\n{''.join(puts)}\n\n")
    return str(first + CONTAINERS - 1)


def many(program: str, directory: Path, count: int) -> Result:
    with fabric(program, directory, count) as hosts:
        all_reach_all(hosts)
        status = json.loads(hosts[0].netpipe("fabric status --json"))
        roles = {one["name"]: one["role"] for one in status["hosts"]}
        manager = next(host for host in hosts if roles[f"h{host.number}"] == "voter")
        *owners, starter, other = (host for host in hosts if roles[f"h{host.number}"] == "host")
        trace = directory / "trace"
        few = start_costs(starter, other, trace)
        for host in owners:
            host.agent.terminate()
            host.agent.wait()
        last = fill(manager, owners)
        router = "$(cd /run/netns; echo netpipe-acme-*)"
        inside = ["nsenter", "-t", str(other.keeper.pid), "-m", "sh", "-c"]
        until([*inside, f"ip -n {router} route show {last} | grep -q via"])
        # The agent has compared everything with the kernel once.
        other.netpipe("check")
        full = start_costs(starter, other, trace)
        memory = read_memory(other.agent.pid)
    size, messages = "a start costs another host, bytes", "the same, netlink messages"
    return [f"{count} hosts: all reach all"], [
        Figure(size, few[0], MOST_BYTES),
        Figure(messages, few[1]),
        Figure(f"with {CONTAINERS} containers: {size}", full[0], MOST_BYTES),
        Figure(f"with {CONTAINERS} containers: {messages}", full[1], few[1]),
        Figure(f"with {CONTAINERS} containers: the agent, MB", memory, MOST_MEMORY),
    ]
