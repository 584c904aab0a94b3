#!/bin/bash
# Sourced by observe.sh and inside.sh: the three kinds of probe, and the commands that both use.
# A probe runs in the background, so `wait` ends a group of them. It prints one line for judge.rs.
# ROWS has the first cells of those rows of the manual's table that apply to this placement, each between two `|`.
# PATIENCE is the number of seconds for which a probe waits for the right answer.

# probe KIND ROW SITUATION ANSWER CMD…: repeats CMD until it prints ANSWER, and reports the last output.
probe() {
  local seen end=$((SECONDS + ${PATIENCE:-120}))
  until
    seen=$("${@:5}" 2>/dev/null </dev/null) || true
    seen=${seen//[$'\n\t']/ }
    [[ $seen == "$4" ]] || ((SECONDS >= end))
  do sleep 0.5; done
  printf '%s\t%s\t%s\t%s\t%s\n' "$1" "$2" "$3" "$4" "$seen"
}

# same SITUATION ANSWER CMD…: the answer is the same in every placement.
same() { probe same '' "$@" & }

# differs ROW SITUATION DOCKER OTHER CMD…: the answer is OTHER where the row applies, and otherwise DOCKER.
differs() {
  local answer=$3
  [[ $ROWS != *"|$1|"* ]] || answer=$4
  probe differs "$1" "$2" "$answer" "${@:5}" &
}

# workaround ROW SITUATION ANSWER CMD…: with the row's workaround, the answer is the same in every placement.
workaround() { probe workaround "$@" & }

# get URL [OPTION…]: the page, or `closed`.
get() { curl -fsg --noproxy '*' --connect-timeout 2 -m 20 "$@" || echo closed; }

# works CMD…: `yes` or `no`.
works() { if "$@" >/dev/null; then echo yes; else echo no; fi; }

# distinct ROUNDS CMD…: the number of different first lines that CMD prints, or `closed` if it ever prints that.
distinct() {
  local round lines
  lines=$(for ((round = 0; round < $1; round++)); do "${@:2}" | head -n 1; done | sort -u)
  if [[ $lines == *closed* ]]; then echo closed; else wc -l <<<"$lines"; fi
}

# echoed HOST PORT BYTES: the size of the answer to a UDP datagram.
echoed() { echoed_again "$3" 3<>"/dev/udp/$1/$2"; }

# echoed_again BYTES: the same on the socket that is open as descriptor 3.
echoed_again() {
  dd if=/dev/zero bs="$1" count=1 >&3
  timeout 2 dd bs=65000 count=1 <&3 | wc -c
}
