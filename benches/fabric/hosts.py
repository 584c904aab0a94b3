"""Hosts that are namespaces. The namespace of this program is the router between them."""

import contextlib
import os
import shutil
import subprocess
import time
from collections.abc import Iterator, Sequence
from pathlib import Path

from run import fail, named_netns, sh

PATIENCE = 180  # seconds for the store to change its voters, and the like


def address_of(number: int) -> str:
    return f"198.19.{number}.10"


def plug(netns: str, number: int) -> None:
    """Gives a host, which is a name or a process, a subnet of its own behind the router."""
    enter = f"nsenter -t {netns} -n" if netns.isdigit() else f"ip netns exec {netns}"
    sh(f"""ip link add to{number} up type veth peer name eth0 netns {netns}
        ip address add 198.19.{number}.1/24 dev to{number}
        {enter} sh -ec 'ip link set lo up; ip link set eth0 up
          ip address add {address_of(number)}/24 dev eth0
          ip route add default via 198.19.{number}.1'""")


def until(argv: list[str], stdin: str = "") -> str:
    """The output of a command that is repeated until it succeeds."""
    end = time.monotonic() + PATIENCE
    while (done := subprocess.run(argv, input=stdin, capture_output=True, text=True)).returncode:
        if time.monotonic() > end:
            fail(f"{' '.join(argv)}: {done.stdout}{done.stderr}")
        time.sleep(0.05)
    return done.stdout


class Host:
    """It has its own network and /run."""

    def __init__(
        self, program: str, directory: Path, number: int, variables: Sequence[str] = ()
    ) -> None:
        self.number, self.log = number, directory / f"h{number}.log"
        own = "mount -t tmpfs run /run; mkdir /run/netns; echo; exec cat"
        pipe = subprocess.PIPE
        self.keeper = subprocess.Popen(
            ["unshare", "--net", "--mount", "sh", "-ec", own], stdin=pipe, stdout=pipe
        )
        next(iter(self.keeper.stdout or ()))
        plug(str(self.keeper.pid), number)
        self.command = ["nsenter", "-t", str(self.keeper.pid), "-n", "-m", "env"]
        self.command += [f"NETPIPE_STATE_DIR={directory}/h{number}", f"NETPIPE_HOST=h{number}"]
        self.command += [*variables, program]
        with self.log.open("w") as log:
            self.agent = subprocess.Popen([*self.command, "agent"], stdout=log, stderr=log)

    def netpipe(self, line: str, stdin: str = "") -> str:
        return until([*self.command, *line.split()], stdin)

    def add_netns(self, name: str) -> None:
        """This program knows it by that name too."""
        named_netns(name)
        link = Path(f"/proc/{self.keeper.pid}/root/run/netns/{name}")
        link.symlink_to(f"/proc/{os.getpid()}/root/run/netns/{name}")

    def attach(self, name: str, address: str, options: str = "", network: str = "shop") -> None:
        """A new container in the tenant's network."""
        self.add_netns(name)
        self.netpipe(f"attach netns:{name} net:{network} {address}/16 {options}")

    def end(self) -> None:
        self.agent.terminate()
        self.agent.wait()
        sh(f"ip link del to{self.number}")
        self.keeper.communicate()


@contextlib.contextmanager
def fabric(
    program: str,
    directory: Path,
    count: int,
    first: int = 101,
    transport: str = "vxlan",
    options: str = "",
) -> Iterator[list[Host]]:
    """So many hosts in a fabric with the network `shop`, which has these `options`. After a failure
    their logs stay."""
    shutil.rmtree(directory, ignore_errors=True)
    directory.mkdir()
    hosts: list[Host] = []
    with contextlib.ExitStack() as stack:
        for number in range(first, first + count):
            hosts.append(Host(program, directory, number))
            stack.callback(hosts[-1].end)
        hosts[0].netpipe(f"fabric init --transport {transport}")
        token = hosts[0].netpipe(f"fabric token --uses {len(hosts)}").strip()
        for host in hosts[1:]:
            host.netpipe(f"fabric join {token}")
        hosts[0].netpipe(f"network add shop --tenant acme --subnet 10.1.0.0/16 {options}")
        yield hosts
    shutil.rmtree(directory)
