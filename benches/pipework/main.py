"""A container gets an interface on a bridge, an address and a gateway, by the script and by
netpipe in its words, in turn. See scripts/bench."""

import shutil
import subprocess
import sys

sys.path.insert(1, f"{sys.path[0]}/../attach")
from report import Figure, arguments, summary, write_results
from rows import BRIDGE, Bench
from run import in_turn

LEAST_SPEED = 100  # times the script's


def quiet(*argv: str) -> None:
    """Runs what is not measured."""
    subprocess.run(argv, check=True, stdout=subprocess.DEVNULL)


class Script:
    """pipework itself, which leaves its interface until the container or we remove it."""

    def __init__(self, bench: Bench, path: str) -> None:
        self.bench, self.path = bench, path
        bench.container("by-script")

    def go(self, words: list[str]) -> float:
        spent = self.bench.run(self.path, BRIDGE, "by-script", *words)
        quiet("ip", "link", "del", f"veth1pl{self.bench.pids['by-script']}")
        return spent


class Netpipe:
    """The same words to netpipe, which registers the address and announces it thrice."""

    def __init__(self, bench: Bench, path: str) -> None:
        self.bench, self.path = bench, path
        bench.container("by-netpipe")

    def go(self, words: list[str]) -> float:
        spent = self.bench.run(self.path, "pipework", BRIDGE, "by-netpipe", *words)
        self.bench.run(self.path, "detach", "by-netpipe")
        return spent


def main() -> None:
    args = arguments("script")
    shutil.rmtree(f"{args.dir}/state", ignore_errors=True)
    quiet("ip", "link", "add", BRIDGE, "type", "bridge")
    quiet("ip", "link", "set", BRIDGE, "up")
    bench = Bench(args.dir)
    tools: dict[str, Script | Netpipe] = {
        "pipework": Script(bench, args.script),
        "netpipe pipework": Netpipe(bench, args.bin),
    }
    # One that stays: the bridge's firewall rule is there, as it is on a host in use.
    bench.container("resident")
    bench.run(args.bin, "attach", "resident", BRIDGE, "10.5.255.1/16")

    def words(nth: int) -> list[str]:
        return [f"10.5.{nth // 250}.{2 + nth % 250}/16@10.5.0.1"]

    rows = {name: lambda nth, tool=tool: tool.go(words(nth)) for name, tool in tools.items()}
    samples = in_turn(args.rounds, rows)
    measured = {name: summary(values) for name, values in samples.items()}
    script, own = (measured[name]["median"] for name in tools)
    arping = "with" if shutil.which("arping") else "without"
    lines = [
        f"{name:18} {row['median']:10.1f} ms (least {row['min']:.1f}, p90 {row['p90']:.1f}, "
        f"{row['n']} rounds)"
        for name, row in measured.items()
    ]
    name = f"the script {arping} arping ÷ netpipe"
    write_results([(lines, [Figure(name, script / own, LEAST_SPEED, "≥")])], args.out)


if __name__ == "__main__":
    main()
