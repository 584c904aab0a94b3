"""netpipe and etcd in turn, round by round, under the same loads. See scripts/bench."""

import argparse
import json
import re
import statistics
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from report import TIME_NOISE, Figure, Sign, arguments, asked, duration, write_results
from run import fail
from servers import Cluster

Measured = dict[str, dict[str, dict[str, float]]]  # row, server, what of it
ROWS = [  # name, load, clients, at three members too
    ("put, 1 client", "put", 1, True),
    ("put, 64 clients", "put", 64, True),
    ("put, 256 clients", "put", 256, True),
    ("serializable get, 1 client", "get-stale", 1, False),
    ("serializable get, 64 clients", "get-stale", 64, False),
    ("linearizable get, 1 client", "get", 1, False),
    ("linearizable get, 64 clients", "get", 64, True),
]
GOALS = {  # of netpipe ÷ etcd, by row and what of it: at least for a rate, otherwise at most
    ("put, 1 client", "p50"): 0.65,
    ("put, 64 clients", "rate"): 1.5,
    ("put, 64 clients", "p99"): 1,
    ("put, 64 clients", "cpu"): 0.6,
    ("put, 256 clients", "rate"): 1.3,
    ("put, 256 clients", "p99"): 1,
    ("serializable get, 1 client", "p50"): 0.7,
    ("serializable get, 64 clients", "rate"): 1.7,
    ("linearizable get, 1 client", "p50"): 0.7,
    ("linearizable get, 64 clients", "rate"): 1.7,
    ("1000 watchers", "p99"): 1,
    ("100,000 keys", "rss"): 0.5,
    ("cold start to first put", "ms"): 1,
    ("three members to first put", "ms"): 1,
    ("killed leader to next put", "ms"): 1,
    ("defragmentation of 100 MB", "ms"): 1,
    ("defragmentation of 100 MB", "size"): 1.1,
    ("put, 1 client: time that a proxy adds", "p50"): 0.5,
    ("get, 1 client: time that a proxy adds", "p50"): 0.5,
    ("get, 64 clients: time that a proxy adds", "p50"): 0.5,
    ("put, 64 clients, three members", "rate"): 1.5,
    ("put, 64 clients, three members", "p99"): 1,
    ("put, 256 clients, three members", "rate"): 1.5,
    ("put, 256 clients, three members", "p99"): 1,
}
SLOWEST_RESTART = 5000  # ms


class Bench:
    """What is measured, as {row: {server: {what: [a value a round]}}}."""

    def __init__(self, args: argparse.Namespace) -> None:
        self.args = args
        self.rows: dict[str, dict[str, dict[str, list[float]]]] = {}
        self.seconds, self.revisions = float(args.seconds), int(args.revisions)
        self.servers = {
            "etcd": [args.etcd, "--log-level", "error"],
            "netpipe": [args.bin, "kv", "serve"],
        }

    def wanted(self, row: str) -> bool:
        """Whether the row was asked for."""
        return asked(row, self.args.only)

    def load(self, *words: object) -> dict[str, float]:
        """Runs the client program."""
        argv = [self.args.load, *map(str, words)]
        done = subprocess.run(argv, capture_output=True, text=True)
        if done.returncode:
            fail(f"{' '.join(argv[1:])}: {done.stderr}")
        told: dict[str, float] = json.loads(done.stdout)
        return told

    def note(self, row: str, server: str, **values: float) -> None:
        """Keeps what one round gave."""
        for what, value in values.items():
            self.rows.setdefault(row, {}).setdefault(server, {}).setdefault(what, []).append(value)
        if sys.stderr.isatty():
            print(f"\r\033[K{row}, {server}", end="", file=sys.stderr, flush=True)

    def requests(self, server: str, words: list[str], members: int) -> None:
        """One round of all loads on one server."""
        suffix = "" if members == 1 else ", three members"
        rows = [row for row in ROWS if (members == 1 or row[3]) and self.wanted(row[0] + suffix)]
        watch = f"1000 watchers{suffix}"
        if not rows and not self.wanted(watch):
            return
        with Cluster(server, words, self.args.dir, members) as cluster:
            cluster.since_start(self.args.load)
            self.load("fill", cluster.urls, 10_000, 10_000)  # what is got has to be there
            for name, load, clients, _ in rows:
                before = cluster.cpu()
                told = self.load(load, cluster.urls, clients, self.seconds)
                # The load counts nine tenths of its time.
                cpu = (cluster.cpu() - before) * 0.9 / told["count"] * 1e6
                timing = {what: told[what] for what in ("rate", "p50", "p99")}
                self.note(name + suffix, server, **timing, cpu=cpu)
            if self.wanted(watch):
                told = self.load("watch", cluster.urls, 1000, self.seconds)
                self.note(watch, server, rate=told["rate"], p50=told["p50"], p99=told["p99"])
            cluster.alive()

    def starts(self, server: str, words: list[str]) -> None:
        """Starts with nothing, and with what was there; what many keys take."""
        if not self.wanted("cold start to first put") and not self.wanted("100,000 keys"):
            return
        with Cluster(server, words, self.args.dir) as cluster:
            self.note("cold start to first put", server, ms=cluster.since_start(self.args.load))
            if self.wanted("100,000 keys"):
                self.load("fill", cluster.urls, 100_000, 100_000)
                self.note("100,000 keys", server, rss=cluster.rss() / 1e6)
                cluster.stop()
                spent = cluster.since_start(self.args.load)
                self.note("start with 100,000 keys to first put", server, ms=spent)

    def elections(self, server: str, words: list[str]) -> None:
        """Three members with nothing, and their leader killed."""
        begins, goes_on = "three members to first put", "killed leader to next put"
        if not self.wanted(begins) and not self.wanted(goes_on):
            return
        with Cluster(server, words, self.args.dir, 3) as cluster:
            self.note(begins, server, ms=cluster.since_start(self.args.load))
            time.sleep(1)  # all have joined
            self.note(goes_on, server, ms=cluster.since_leader_died(self.args.load))

    def defragmentation(self, server: str, words: list[str]) -> None:
        """Many old revisions are compacted, and their room is given back."""
        row = "defragmentation of 100 MB"
        if not self.wanted(row):
            return
        with Cluster(server, words, self.args.dir) as cluster:
            cluster.since_start(self.args.load)
            self.load("fill", cluster.urls, 400_000, 300_000)
            revision = cluster.ask("kv/range", {"key": "YQ=="})["header"]["revision"]
            cluster.ask("kv/compaction", {"revision": revision, "physical": True})
            begin = time.monotonic()
            cluster.ask("maintenance/defragment", {})
            spent = (time.monotonic() - begin) * 1000
            size = int(cluster.ask("maintenance/status", {})["dbSize"]) / 1e6
            self.note(row, server, ms=spent, size=size)

    def proxies(self) -> None:
        """The proxies of both before the same three members of etcd."""
        added = "time that a proxy adds"
        rows = {
            ("put", 1): f"put, 1 client: {added}",
            ("get", 1): f"get, 1 client: {added}",
            ("get", 64): f"get, 64 clients: {added}",
        }
        rows = {load: row for load, row in rows.items() if self.wanted(row)}
        if not rows:
            return
        with Cluster("etcd", self.servers["etcd"], self.args.dir, 3) as cluster:
            cluster.since_start(self.args.load)
            self.load("fill", cluster.urls, 10_000, 10_000)  # what is got has to be there
            members = cluster.urls.replace("http://", "")
            # A lone client asks the first one: beside a follower, a proxy would seem to add less.
            direct = ",".join(sorted(cluster.urls.split(","), key=cluster.leads, reverse=True))
            ways = {
                "etcd": [self.args.etcd, "grpc-proxy", "start"],
                "netpipe": [self.args.bin, "kv", "proxy"],
            }
            for server, words in ways.items():
                with cluster.proxy([*words, "--endpoints", members]) as url:
                    for (load, clients), row in rows.items():
                        # In turn, for the disk is not always as fast.
                        spent = []
                        for _ in range(3):
                            times = [
                                self.load(load, way, clients, self.seconds / 2)["p50"]
                                for way in (direct, url)
                            ]
                            spent.append(times[1] - times[0])
                        self.note(row, server, p50=statistics.median(spent))

    def restart(self, server: str, words: list[str]) -> None:
        """A start with many revisions behind it."""
        row = f"restart with {self.revisions:,} revisions"
        if not self.wanted(row):
            return
        with Cluster(server, words, self.args.dir) as cluster:
            cluster.since_start(self.args.load)
            self.load("fill", cluster.urls, self.revisions, 1000)
            cluster.stop()
            self.note(row, server, ms=cluster.since_start(self.args.load))

    def local(self) -> None:
        """Reservations without a server: their time beside the disk's, and their fsyncs."""
        row = "local reservation"
        if not self.wanted(row):
            return
        disk = [self.args.floor, "fdatasync", f"{self.args.dir}/record", "50"]
        sync = subprocess.run(disk, stdout=subprocess.PIPE, check=True, text=True)
        self.note(row, "disk", p50=float(sync.stdout))
        data = Cluster("local", [], self.args.dir)
        reserve = ["reserve", f"{data.directory}/store"]
        told = self.load(*reserve, 200)
        log, calls = f"{self.args.dir}/strace", "fsync,fdatasync,msync,sync_file_range"
        counts = []
        for count in (1, 101):
            data.forget()
            argv = ["strace", "-f", "-o", log, "-e", f"trace={calls}", self.args.load, *reserve]
            subprocess.run([*argv, str(count)], stdout=subprocess.DEVNULL, check=True)
            made = re.findall(rf"(?m)^\d+ +(?:{calls.replace(',', '|')})\(", Path(log).read_text())
            counts.append(len(made))
        data.forget()
        fsyncs = (counts[1] - counts[0]) / 100
        self.note(row, "netpipe", p50=told["p50"], p99=told["p99"], fsyncs=fsyncs)

    def run(self) -> Measured:
        """All rounds. Each server comes first in every other one."""
        for i in range(self.args.rounds):
            order = list(self.servers.items())[:: 1 if i % 2 else -1]
            for members in (1, 3):
                for server, words in order:
                    self.requests(server, words, members)
            for server, words in order:
                self.starts(server, words)
                self.elections(server, words)
                self.defragmentation(server, words)
            self.proxies()
            self.local()
        for server, words in self.servers.items():
            self.restart(server, words)
        return {
            row: {
                server: {what: statistics.median(values) for what, values in said.items()}
                for server, said in servers.items()
            }
            for row, servers in self.rows.items()
        }


def figures(measured: Measured) -> Iterator[Figure]:
    for row, servers in measured.items():
        if "etcd" not in servers:
            # The library in the client program makes these, so their time is not that of `--bin`.
            yield Figure(f"{row}: fsyncs", servers["netpipe"]["fsyncs"], 1, is_invariant=True)
            continue
        for what, own in servers["netpipe"].items():
            name, peer = f"{row}: {UNITS[what]}", servers["etcd"][what]
            share = GOALS.get((row, what))
            goal = share and share * peer
            if what == "ms":
                # etcd's starts and elections take a random time, and so would a ratio to them.
                yield duration(name, own, SLOWEST_RESTART if row.startswith("restart") else goal)
            elif what in ("rss", "size"):
                yield Figure(name, own, goal)
            elif "proxy" in row:
                # A difference of two times may be near zero, or below it.
                yield duration(name, own, goal, slack=abs(peer) * TIME_NOISE)
            else:
                sign: Sign = "≥" if what == "rate" else "≤"
                yield Figure(f"{name} ÷ etcd's", own / peer, share, sign, TIME_NOISE)


UNITS = {
    "rate": "/s",
    "p50": "p50 µs",
    "p99": "p99 µs",
    "cpu": "CPU µs",
    "ms": "ms",
    "rss": "RSS MB",
    "size": "file MB",
    "fsyncs": "fsyncs",
}


def table(measured: Measured) -> list[str]:
    """The results for people."""
    lines = [f"{'medians of the rounds':44} {'':8} {'netpipe':>10} {'etcd':>10} {'ratio':>6}"]
    for row, servers in measured.items():
        other = "disk" if "disk" in servers else "etcd"
        whats = dict.fromkeys(what for said in servers.values() for what in said)
        for what in whats:
            own, beside = (servers.get(server, {}).get(what) for server in ("netpipe", other))
            shown = ["-" if value is None else f"{value:,.1f}" for value in (own, beside)]
            ratio = f"{own / beside:6.2f}" if own is not None and beside else ""
            name = f"{row} (beside fdatasync)" if other == "disk" else row
            lines.append(
                f"{name:44} {UNITS[what]:8} {shown[0]:>10} {shown[1]:>10} {ratio}".rstrip()
            )
    return lines


def main() -> None:
    args = arguments("load", "etcd", "floor", "seconds", "revisions")
    measured = Bench(args).run()
    write_results([(table(measured), list(figures(measured)))], args.out)


if __name__ == "__main__":
    main()
