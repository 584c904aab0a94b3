"""tests/plan.toml: the size that each test belongs to, and the room that it takes."""

import tomllib
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Self

# Those of Debian 13 and 12. A test's repeat under one of them has the name VERSION::TEST.
OLDER_KERNELS = ("6.12", "6.1")


@dataclass(frozen=True, eq=False)
class Kind:
    """Tests that load the machine in the same way."""

    tests: tuple[str, ...]
    slots: int = 2
    at_once: int = 1000
    minutes: float = 10


@dataclass(frozen=True)
class Plan:
    sizes: dict[str, str]  # by the start of a test's name
    kinds: dict[str, Kind]  # likewise, in the order in which tests start
    seeded: tuple[str, ...]
    costly_in_guests: tuple[str, ...]
    unignored: tuple[str, ...]

    @classmethod
    def parse(cls, text: str) -> Self:
        table = tomllib.loads(text)
        sizes = {start: size for size, starts in table["size"].items() for start in starts}
        kinds = [Kind(**kind | {"tests": tuple(kind["tests"])}) for kind in table["kind"].values()]
        by_start = {start: kind for kind in kinds for start in kind.tests}
        lists = (tuple(table[key]) for key in ("seeded", "costly_in_guests", "unignored"))
        return cls(sizes, by_start, *lists)

    def size(self, name: str) -> str:
        return self.sizes[closest(self.sizes, name)]

    def names_repeat(self, name: str) -> bool:
        return closest(self.sizes, name) != ""

    def kind(self, name: str) -> Kind:
        return self.kinds[closest(self.kinds, name)]

    def position(self, name: str) -> int:
        return list(self.kinds).index(closest(self.kinds, name))

    def is_seeded(self, name: str) -> bool:
        return name.startswith(self.seeded)

    def unused(self, names: list[str]) -> list[str]:
        """The entries that name no test, such as one that was renamed and would change its size."""
        starts = {*self.sizes, *self.kinds, *self.seeded, *self.costly_in_guests, *self.unignored}
        return sorted(it for it in starts if not any(name.startswith(it) for name in names))


def closest(starts: Iterable[str], name: str) -> str:
    return max((start for start in starts if name.startswith(start)), key=len)
