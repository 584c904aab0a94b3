//! Invalid rates, sizes, times and percentages of `shape`, and options that contradict each other.

use super::{BadInputCase, assert_all_rejected, assert_each_rejected, bad, new_test_host};
use crate::support::needs;

const RATE: &str = "write 500kbit, 10mbit or 1gbit in bits";
const SIZE: &str = "write bytes, as 1600, or 32kb or 1mb";
const TIME: &str = "write 1.5s, 100ms or 200us";
const PERCENT: &str = "write 1% or 0.1%";

macro_rules! with {
    ([$($option:expr),+], $says:expr, $hint:expr) => {
        bad(&["shape", "netns:blue", "eth1", $($option),+], 2, $says, $hint)
    };
}

const ROWS: &[BadInputCase<'_>] = &[
    with!(["--rate", "10"], "`10` is not a rate", RATE),
    with!(["--rate", ""], "`` is not a rate", RATE),
    with!(["--rate", "fast"], "`fast` is not a rate", RATE),
    with!(["--rate=-1mbit"], "`-1mbit` is not a rate", RATE),
    with!(["--rate", "0mbit"], "`0mbit` is not a rate", RATE),
    with!(["--rate", "10 mbit"], "`10 mbit` is not a rate", RATE),
    with!(["--rate", "1e9bit"], "`1e9bit` is not a rate", RATE),
    with!(["--rate", "10Mbps"], "is ambiguous", "write 10mbit for bits, or 80mbit for bytes"),
    with!(["--rate", "2tbit"], "`2tbit` is not a rate", RATE),
    with!(["--rate", "1..5mbit"], "`1..5mbit` is not a rate", RATE),
    with!(["--rate", "10mbit\u{1b}[31m"], "is not a rate", RATE),
    with!(["--rate", "99999999999999999999999gbit"], "is not a rate", RATE),
    with!(["--rate", "50%"], "`50%` is not a rate", RATE),
    with!(["--rate", "1mbit", "--burst", "0"], "`0` is not a size", SIZE),
    with!(["--rate", "1mbit", "--burst", "4gb"], "`4gb` is not a size", SIZE),
    with!(["--rate", "1mbit", "--burst", "1x"], "`1x` is not a size", SIZE),
    with!(["--rate", "1mbit", "--latency", "50"], "`50` is not a time", TIME),
    with!(["--delay", "100"], "`100` is not a time", TIME),
    with!(["--delay", "1h"], "`1h` is not a time", TIME),
    with!(["--delay", "0ms"], "`0ms` is not a time", TIME),
    with!(["--delay", "3601s"], "`3601s` is not a time", TIME),
    with!(["--delay=-1ms"], "`-1ms` is not a time", TIME),
    with!(["--loss", "1"], "`1` is not a percentage", PERCENT),
    with!(["--loss", "101%"], "`101%` is not a percentage", PERCENT),
    with!(["--loss", "0%"], "`0%` is not a percentage", "leave the option out for 0%"),
    with!(["--duplicate", "%"], "`%` is not a percentage", PERCENT),
    with!(["--corrupt", "1%%"], "`1%%` is not a percentage", PERCENT),
    with!(["--reorder", "NaN%"], "`NaN%` is not a percentage", PERCENT),
    with!(["--rate", "1mbit", "--rate", "2mbit"], "cannot be used multiple times", ""),
    with!(["--rate", "1mbit", "--clear"], "cannot be used with", ""),
    with!(["--burst", "32kb"], "--burst needs --rate", "before the rate applies"),
    with!(["--latency", "50ms"], "--latency needs --rate", "to delay all packets, pass --delay"),
    with!(["--jitter", "10ms"], "--jitter needs --delay", "jitter varies the delay"),
    with!(["--loss", "1%", "--reorder", "25%"], "--reorder needs --delay", "pass --delay as well"),
    with!(
        ["--delay", "3s", "--jitter", "3s"],
        "a jitter of 3s is too long",
        "the kernel accepts up to 2s"
    ),
    with!(["--dry-run"], "--dry-run requires a change to show", "such as --rate 10mbit"),
    bad(&["shape", "--rate", "10mbit"], 2, "no target is specified", "netpipe shape TARGET"),
    bad(&["shape", "netns:blue", "--clear"], 4, "has no attachment", "netpipe list"),
    bad(
        &["shape", "netns:blue", "../eth1", "--rate", "1mbit"],
        2,
        "`../eth1` is not an interface name",
        "",
    ),
    bad(
        &["shape", "netns:blue", "eth7", "--rate", "1mbit"],
        4,
        "`netns:blue` has no netpipe attachment `eth7`",
        "netpipe tc netns:blue qdisc add dev eth7",
    ),
    bad(
        &["shape", "netns:blue", "lo", "--clear"],
        4,
        "`netns:blue` has no netpipe attachment `lo`",
        "`netpipe list` shows all attachments",
    ),
    bad(&["shape", "netns:none", "eth1"], 4, "`netns:none` has no netpipe attachment", ""),
];

const OF_A_LINK: &[BadInputCase<'_>] = &[
    with!(
        ["--rate", "1mbit", "--burst", "1500"],
        "a burst of 1500b is smaller than the link's MTU, 1500",
        "specify at least 1522b"
    ),
    with!(
        ["--rate", "1kbit", "--burst", "1mb"],
        "1mb at 1kbit last longer than the kernel can count",
        "specify a higher rate or a smaller burst"
    ),
];

#[test]
fn bad_shape_options_are_refused() {
    assert_all_rejected(new_test_host, ROWS);
}

#[test]
fn shape_options_that_do_not_suit_the_link_are_refused() {
    if !needs("tbf") {
        return;
    }
    let host = new_test_host();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    assert_each_rejected(&host, OF_A_LINK);
}
