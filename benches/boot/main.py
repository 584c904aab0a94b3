"""The boot and the shutdown of a machine with netpipe, and of one with the same containers
without it, in turn. See scripts/bench."""

import contextlib
import os
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path

sys.path.insert(1, f"{sys.path[0]}/../attach")
from report import arguments, asked, duration, summary, write_results

BOUND = 2  # seconds that netpipe may add
PLAIN = "without netpipe"
# The verbs of tests/boot/scene.sh that prepare each machine.
ROWS = {PLAIN: ["plain"], "with netpipe": ["make"], "with a member": ["make", "member"]}
NETWORK = """
printf '[Match]\\nName=eth0\\n[Network]\\nDHCP=ipv4\\n' >/etc/systemd/network/50-eth0.network
systemctl -q enable --now systemd-networkd systemd-networkd-wait-online
"""


def boot(*words: str) -> float:
    """The seconds that a command of scripts/boot takes."""
    begin = time.monotonic()
    done = subprocess.run(["scripts/boot", *words], capture_output=True, text=True)
    if done.returncode:
        sys.exit(f"bench: scripts/boot {' '.join(words)}:\n{done.stdout}{done.stderr}")
    return time.monotonic() - begin


@contextlib.contextmanager
def machine(name: str, programs: list[str], verbs: list[str]) -> Iterator[str]:
    """A prepared machine that is switched off. It is removed even if this program is killed."""
    guard = ["scripts/boot", "guard", name]
    with subprocess.Popen(guard, stdin=subprocess.PIPE, start_new_session=True):
        boot("start", name, "tests/boot/scene.sh", *programs)
        boot("exec", name, "sh", "-ec", NETWORK)
        for verb in verbs:
            boot("exec", name, "scene.sh", verb)
        boot("stop", name)
        yield name


def main() -> None:
    args = arguments()
    programs = [args.bin, str(Path(args.bin).with_name("netpipe-member"))]
    rows = [row for row in ROWS if row == PLAIN or asked(row, args.only)]
    samples: dict[str, dict[str, list[float]]] = {row: {"boot": [], "shutdown": []} for row in rows}
    with contextlib.ExitStack() as stack:
        names = {
            row: stack.enter_context(machine(f"bench-{os.getpid()}-{nth}", programs, ROWS[row]))
            for nth, row in enumerate(rows)
        }
        for _ in range(args.rounds):
            for row, name in names.items():
                samples[row]["boot"].append(boot("start", name))
                # A boot is quick if its containers do not start.
                running = "test $(docker ps -q | wc -l) = 4 && test $(podman ps -q | wc -l) = 2"
                boot("exec", name, "sh", "-c", running)
                samples[row]["shutdown"].append(boot("stop", name))
    told = {row: {what: summary(one) for what, one in own.items()} for row, own in samples.items()}
    lines = [f"{'median, s':<16} {'boot':>8} {'shutdown':>8}"]
    for row, own in told.items():
        lines.append(f"{row:<16} {own['boot']['median']:8.2f} {own['shutdown']['median']:8.2f}")
    plain = {what: one["median"] for what, one in told[PLAIN].items()}
    # The difference of two long times has their noise.
    figures = [
        duration(f"{what} {row}, s more", one["median"] - plain[what], BOUND, plain[what] / 10)
        for row in rows[1:]
        for what, one in told[row].items()
    ]
    write_results([(lines, figures)], args.out)


if __name__ == "__main__":
    main()
