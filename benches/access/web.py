"""nginx and wrk of scripts/apps in named network namespaces, and the comparison of two rows."""

import contextlib
import functools
import os
import re
import statistics
import subprocess
import sys
from collections.abc import Callable, Iterator
from pathlib import Path

from hand import sh
from report import Result, goal
from run import fail, in_turn

CONNECTIONS = {"kept": "", "new": "-H 'Connection: close'"}
NGINX = (
    "daemon off; master_process off; events {} http { access_log off; keepalive_requests 100000000;"
    " server { listen 80 backlog=4096; return 200 hello; } }"
)
# Client and server share one processor, in whose time the kernel forwards their packets too.
PINNED = f"taskset -c {max(os.sched_getaffinity(0))}"


def unpack(image: str, root: str) -> None:
    """The programs run in a copy of the image that ends with this mount namespace."""
    sh(f"mount --mkdir -t tmpfs apps {root}; tar -C {root} -xf {image}")
    sh(f"cp -a /dev/null /dev/urandom {root}/dev")


def inside(root: str, netns: str) -> str:
    return f"nsenter --net=/run/netns/{netns} {PINNED} chroot {root}"


@contextlib.contextmanager
def running(line: str) -> Iterator[None]:
    with subprocess.Popen(line.split()) as server:
        try:
            yield
        finally:
            server.terminate()


def nginx(root: str, netns: str) -> contextlib.AbstractContextManager[None]:
    Path(root, f"{netns}.conf").write_text(f"pid /{netns}.pid; {NGINX}", encoding="utf-8")
    return running(f"{inside(root, netns)} nginx -c /{netns}.conf")


def await_answer(root: str, client: str, address: str) -> None:
    curl = "curl -fsS --noproxy '*' --retry 20 --retry-delay 1 --retry-connrefused"
    sh(f"{inside(root, client)} {curl} {address}")


def rate(root: str, client: str, address: str, header: str) -> float:
    said = sh(f"{inside(root, client)} wrk -t 1 -c 16 -d 1s {header} http://{address}/")
    found = re.search(r"Requests/sec: +([0-9.]+)", said)
    if not found or "Non-2xx" in said or re.search(r"Socket errors: connect [1-9]", said):
        fail(f"wrk in {client}: {said}")
    return float(found[1])


def compare(
    row: str,
    rounds: int,
    measure: Callable[[str, int], float],
    pair: tuple[str, str],
    bound: tuple[str, float],
) -> Result:
    """Measures two candidates in turn."""
    samples = in_turn(rounds, {one: functools.partial(measure, one) for one in pair})
    return ratio_of(row, samples, bound)


def ratio_of(row: str, samples: dict[str, list[float]], bound: tuple[str, float]) -> Result:
    """The ratio is the median of each round's own, because the machine's speed drifts."""
    ratios = sorted(own / peer for own, peer in zip(*samples.values(), strict=True))
    ratio = statistics.median(ratios)
    medians = "  ".join(f"{one:<7} {statistics.median(samples[one]):8.1f}" for one in samples)
    line = (
        f"{row:<28} {medians}  {ratio:.2f} "
        f"({ratios[0]:.2f} to {ratios[-1]:.2f}; goal {bound[0]} {bound[1]:.2f})"
    )
    print(f"measured: {row}", file=sys.stderr)
    return [line], [goal(f"{row}: {' ÷ '.join(samples)}", ratio, *bound)]
