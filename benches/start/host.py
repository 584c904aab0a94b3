"""The engine's host, with one build of netpipe."""

import json
import os
import pathlib
import shutil
import subprocess
import sys
import time

ALONE = ["--network", "none"]
AT_ONCE = 100
SUBNET = "10.50.0.0/16"


class Site:
    """The engine, and netpipe set up for it."""

    def __init__(self, program: str, directory: str) -> None:
        self.program = program
        self.network = "lan"
        self.with_hook = [*ALONE, "--device", f"netpipe/net={self.network}"]
        self.state = f"{directory}/start-state"
        shutil.rmtree(self.state, ignore_errors=True)
        self.engine = os.environ["NETPIPE_TEST_ENGINE"]
        os.environ["NETPIPE_LOG_FORMAT"] = "text"  # of the agent, whose lines are waited for
        self.netpipe("network", "add", self.network, "--bridge", "brbench", "--subnet", SUBNET)
        root = pathlib.Path(self.state, "root")
        self.netpipe("setup", "--root", str(root))
        shutil.copy(root / "etc/cdi/netpipe.json", os.environ["NETPIPE_TEST_CDI"])

    def command(self, *argv: str) -> list[str]:
        options = ["--state-dir", self.state, "--engine", self.engine]
        return [self.program, *argv, *options]

    def netpipe(self, *argv: str) -> str:
        run = subprocess.run(self.command(*argv), check=True, capture_output=True, text=True)
        return run.stdout

    def docker(self, *argv: str) -> str:
        command = ["docker", "-H", self.engine, *argv]
        return subprocess.run(command, check=True, capture_output=True, text=True).stdout

    def start(self, options: list[str]) -> float:
        """Starts a new container; the milliseconds that it took."""
        self.docker("create", "--name", "bench", *options, "local/busybox")
        begin = time.perf_counter()
        self.docker("start", "bench")
        spent = (time.perf_counter() - begin) * 1000
        self.docker("rm", "-f", "bench")
        return spent

    def start_all(self, options: list[str], count: int = AT_ONCE) -> float:
        """Starts many at once, and removes them; the seconds until all have started."""
        names = [f"bench{n}" for n in range(count)]
        for name in names:
            self.docker("create", "--name", name, *options, "local/busybox")
        begin = time.perf_counter()
        started = [
            subprocess.Popen(
                ["docker", "-H", self.engine, "start", name], stdout=subprocess.DEVNULL
            )
            for name in names
        ]
        failed = sum(process.wait() != 0 for process in started)
        spent = time.perf_counter() - begin
        if failed:
            sys.exit(f"{failed} of {count} did not start")
        if "--device" in options:
            self.count_addresses(names)
        self.docker("rm", "-f", *names)
        return spent

    def count_addresses(self, names: list[str]) -> None:
        """All have an address, and none has another's."""
        records = json.loads(self.netpipe("list", "--json"))
        found = [r["addresses"][0] for r in records if r["target"] in names and r["kernel"] == "up"]
        if len(set(found)) != AT_ONCE:
            sys.exit(f"{len(set(found))} addresses for {AT_ONCE} containers")
