"""What many Docker containers cost the agent, the DNS server and `status`. See scripts/bench."""

import contextlib
import json
import socket
import statistics
import subprocess
import sys
import time
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../fabric")
from agent import field
from hosts import PATIENCE
from machines import Machine, machine
from report import Figure, Result, arguments, duration, growth_of, write_results
from run import Engine, enter, fail, in_turn, sh

SLOWEST_NAME = 1000  # ms
DEAREST_STATUS = 500  # ms of a processor
LARGEST = 80  # MB
DEAREST_START = 1.3  # times that among a tenth of the containers
REPLICAS = 4
QUIET = 1.5  # seconds: the agent's last work for a start comes a second after it
ANSWER_TIMEOUT = 0.1  # seconds that a lost question adds to a wait
UNITS = {"agent": "netpipe-agent", "DNS server": "netpipe-dns"}
# For the address of the service `s0`, which Docker's own server does not know.
QUESTION = b"np\1\0\0\1\0\0\0\0\0\0\2s0\0\0\1\0\1"
LEFTOVERS = """ip -o link | grep ': npi' || true
    for name in $(ls /run/netns); do ip -n $name -o link | grep -E ': np[0-9a-f]{12}@' || true; done
    netpipe ip list | grep -E 'crowd[0-9]|proxy' || true"""


class Crowd:
    """A fabric's only host, with backends that have lists, and a proxy that discovers them."""

    def __init__(self, where: Machine, count: int) -> None:
        self.where, self.peak = where, 0.0
        where.run("netpipe fabric init --transport vxlan")
        where.run("netpipe network add shop --tenant acme --subnet 10.1.0.0/16")
        where.run("docker network inspect shop")
        where.run("docker run -dit --name proxy --network shop -l netpipe.discovery=true busybox")
        self.engine = Engine(f"/proc/{where.pid}/root/run/docker.sock")
        for nth in range(count):
            self.start(f"crowd{nth}", f"s{nth // REPLICAS}")
        self.pids = self.find_processes()

    def start(self, name: str, service: str) -> None:
        config = {
            "Image": "busybox",
            "Cmd": ["sleep", "1d"],
            "Labels": {"netpipe.in": "80 from proxy", "netpipe.service": service},
            "HostConfig": {"NetworkMode": "shop"},
        }
        self.engine.ask("POST", f"/containers/create?name={name}", json.dumps(config))
        self.engine.ask("POST", f"/containers/{name}/start")

    def find_processes(self) -> list[int]:
        """The agent and the DNS server, by their numbers outside the machine."""
        found = sh(f"pgrep -P {self.where.pid} -f 'netpipe.* (agent|dns-server)'").split()
        if len(found) != len(UNITS):
            fail(f"the agent and the DNS server are the processes {found}")
        return [int(pid) for pid in found]

    def spent(self) -> float:
        """Their processor time in ms, from the clocks of clock_getcpuclockid(3)."""
        return sum(time.clock_gettime(~pid << 3 | 2) for pid in self.pids) * 1000

    def settle(self) -> float:
        """Waits until both are nearly idle, notes their memory, and returns `spent`."""
        before, end = -1000.0, time.monotonic() + PATIENCE
        while (now := self.spent()) - before > 30:
            if time.monotonic() > end:
                fail("the agent does not come to rest")
            before = now
            time.sleep(QUIET)
        peaks = (field(Path(f"/proc/{pid}/status"), "VmHWM") for pid in self.pids)
        self.peak = max(self.peak, sum(peaks) / 1024)
        return now

    def cost_of_start(self, nth: int) -> float:
        """The containers stay, because their removal has work that follows ten seconds later."""
        before = self.spent()
        self.start(f"crowd0-{nth}", f"t{nth // REPLICAS}")
        return self.settle() - before

    def cost_of(self, command: str) -> float:
        """The ms of user and system time in the command's own processes."""
        timed = f"TIMEFORMAT='%U %S' bash -c 'time {command} &>/dev/null' 2>&1"
        return sum(map(float, self.where.run(timed).split())) * 1000

    def status(self, rounds: int) -> Result:
        commands = ["netpipe status", "docker inspect $(docker ps -q)"]
        samples = [[*map(self.cost_of, commands)] for _ in range(rounds)]
        spent = statistics.median(own for own, _ in samples)
        ratio = statistics.median(own / peer for own, peer in samples)
        return [], [
            duration("status, ms of a processor", spent, DEAREST_STATUS),
            Figure("status ÷ Docker's client for `docker inspect` of all", ratio),
        ]

    def wait_for_name(self, pid: str) -> float:
        """The ms until the container with this process has the right answer."""
        netns = f"/proc/{self.where.pid}/root/proc/{pid}/ns/net"
        with open("/proc/thread-self/ns/net") as home, open(netns) as there:
            enter(there.fileno())
            client = socket.socket(type=socket.SOCK_DGRAM)
            enter(home.fileno())
        begin = time.monotonic()
        with client:
            client.settimeout(ANSWER_TIMEOUT)
            while time.monotonic() < begin + PATIENCE:
                with contextlib.suppress(OSError):
                    client.sendto(QUESTION, ("127.0.0.11", 53))
                    if b"\0\4\x0a\1" in client.recv(512):
                        return (time.monotonic() - begin) * 1000
                time.sleep(0.005)
        fail("a container gets no answer")

    def restart(self, name: str) -> Result:
        """The longest wait of one container during the restart, plus that of each after it."""
        clients = self.where.run("docker inspect -f '{{.State.Pid}}' $(docker ps -q)").split()
        longest = 0.0
        with subprocess.Popen([*self.where.inside, f"systemctl restart {UNITS[name]}"]) as command:
            while command.poll() is None:
                longest = max(longest, self.wait_for_name(clients[0]))
                time.sleep(0.01)
        if command.returncode:
            fail(f"the {name} does not restart")
        longest += sum(map(self.wait_for_name, clients))
        self.pids = self.find_processes()
        self.settle()
        row = f"names after a restart of the {name}, ms"
        return [], [duration(row, longest, SLOWEST_NAME, slack=ANSWER_TIMEOUT * 1000)]

    def leftovers(self) -> list[object]:
        records = json.loads(self.where.run("netpipe list --json"))
        problems = json.loads(self.where.run("netpipe agent status --json || true"))["problems"]
        return [*records, *problems, *self.where.run(LEFTOVERS).splitlines()]

    def remove_all(self) -> Result:
        """Counts links, records, addresses and the agent's problems."""
        # One client removes only 50 at a time.
        self.where.run("docker ps -aq | xargs -r -n 50 -P 0 docker rm -f")
        end = time.monotonic() + 60
        while (left := self.leftovers()) and time.monotonic() < end:
            time.sleep(QUIET)
        self.settle()
        figure = Figure("left after removing all at once", len(left), 0, is_invariant=True)
        return [f"left: {one}" for one in left[:10]], [figure]


def main() -> None:
    args = arguments("containers")
    count = int(args.containers)
    programs = [args.bin, str(Path(args.bin).with_name("netpipe-member"))]
    with machine(1, programs) as large, machine(2, programs) as small:
        # So each has its number of containers in the middle round.
        many = Crowd(large, max(1, count - args.rounds // 2))
        few = Crowd(small, max(1, count // 10 - args.rounds // 2))
        many.settle()
        rows = {f"among {count}": many.cost_of_start, f"among {count // 10}": few.cost_of_start}
        samples = in_turn(args.rounds, rows)
        results = [growth_of("a start, ms of a processor", samples, DEAREST_START)]
        results += [many.status(args.rounds), *map(many.restart, UNITS), many.remove_all()]
        results.append(([], [Figure("peak memory of both, MB", many.peak, LARGEST)]))
    write_results(results, args.out)


if __name__ == "__main__":
    main()
