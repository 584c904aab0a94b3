"""Machines of scripts/boot, with Docker. The namespace of this program is their router."""

import contextlib
import os
import subprocess
from collections.abc import Iterator

from hosts import until
from run import sh


class Machine:
    """Number N is at 198.18.N.10."""

    def __init__(self, name: str, number: int, programs: list[str]) -> None:
        self.inside = ["scripts/boot", "exec", name, "sh", "-ec"]
        sh(f"""scripts/boot start {name} {" ".join(programs)}
            scripts/boot lan {name} \
              ip link add uplink master lan up type veth peer m{number} netns {os.getpid()}
            ip address add 198.18.{number}.1/24 dev m{number}; ip link set m{number} up""")
        self.pid = int(sh(f"scripts/boot pid {name}"))
        self.run(f"""ip address replace 198.18.{number}.10/24 dev eth0; ip link set eth0 up
            ip route replace default via 198.18.{number}.1; images docker""")

    def run(self, script: str) -> str:
        return until([*self.inside, script]).strip()


@contextlib.contextmanager
def machine(number: int, programs: list[str]) -> Iterator[Machine]:
    """It is removed even if this program is killed."""
    name = f"bench-{os.getpid()}-{number}"
    guard = ["scripts/boot", "guard", name]
    with subprocess.Popen(guard, stdin=subprocess.PIPE, start_new_session=True):
        yield Machine(name, number, programs)
