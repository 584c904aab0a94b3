"""Each feature beside its peer, or beside itself at a tenth of the size. See scripts/bench."""

import functools
import os
import shutil
import sys
from collections.abc import Callable
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
sys.path.insert(2, f"{sys.path[0]}/../fabric")
sys.path.insert(3, f"{sys.path[0]}/../scale")
import engines
import links
from report import Result, arguments, asked, write_results
from run import sh
from shapes import list_shapes
from sizes import of_fabric, of_shape
from timing import FAR_PREFIX

# It gets the program, an empty directory, and the number of rounds.
Group = Callable[[str, Path, int], list[Result]]


def main() -> None:
    args = arguments(
        "compose", "containers", "etcd", "hosts", "peers", "services", "tunnels", "vlans"
    )
    groups: dict[str, Group] = {
        "auto": links.lan,
        "DHCP": links.dhcp,
        "deletions": links.deletions,
        "CNI": links.cni,
    }
    for shape in list_shapes(args):
        groups[shape.name] = functools.partial(of_shape, shape, args.etcd)
    groups |= {
        "fabric": functools.partial(of_fabric, int(args.hosts)),
        "Docker": functools.partial(engines.docker, args.compose),
        "Podman": functools.partial(engines.podman, args.compose),
        "hooks": functools.partial(engines.hooks, int(args.services), args.compose),
    }

    sh(f"""ip link set lo up; ip address add {FAR_PREFIX}.1/24 dev lo
        sysctl -qw net.ipv4.ip_forward=1""")
    # After a failure, it has the agents' logs.
    directory = Path(args.dir, "features")
    os.environ["PATH"] = f"{directory}/bin:{os.environ['PATH']}"
    results = []
    for name, group in groups.items():
        if asked(name, args.only):
            shutil.rmtree(directory, ignore_errors=True)
            (directory / "bin").mkdir(parents=True)
            (directory / "bin/netpipe").symlink_to(args.bin)
            results += group(args.bin, directory, args.rounds)
            sh("ip -all netns del")
    shutil.rmtree(directory, ignore_errors=True)
    write_results(results, args.out)


if __name__ == "__main__":
    main()
