//! Invalid options for DHCP and router advertisements.

use super::{BadInputCase, assert_all_rejected, bad, new_test_host};

macro_rules! to {
    ([$($word:expr),*], $says:expr, $hint:expr) => {
        bad(&["attach", "netns:blue", "br0", $($word),*], 2, $says, $hint)
    };
}

pub const CASES: &[BadInputCase<'_>] = &[
    to!(["dhcp4"], "`dhcp4` is not an IP address", ""),
    to!(["DHCP"], "`DHCP` is not an IP address", ""),
    to!(["dhcp/24"], "is not an IP address", ""),
    to!(["dhcp@10.0.0.1"], "is not an IP address", ""),
    to!(["dhcp", "dhcp"], "`dhcp` is given twice", ""),
    to!(["dhcp6", "slaac", "dhcp6"], "`dhcp6` is given twice", ""),
    to!(["dhcp", "none"], "`none` cannot be combined with other addresses", ""),
    to!(["dhcp", "--dhcp-timeout", "0"], "`0` is not a time to wait", "from 1 to 3600"),
    to!(["dhcp", "--dhcp-timeout", "3601"], "`3601` is not a time", "from 1 to 3600"),
    to!(["dhcp", "--dhcp-timeout", "1e3"], "`1e3` is not a time", "from 1 to 3600"),
    to!(["dhcp", "--dhcp-hostname", "a_b"], "`a_b` is not a host name", "letters, digits"),
    to!(["dhcp", "--dhcp-hostname", "\u{1b}[31m"], "is not a host name", "letters, digits"),
    to!(["dhcp", "--dhcp-client-id", ""], "it is empty", "01:02:00:00:00:00:01"),
    to!(["dhcp", "--dhcp-client-id", "01:zz"], "octets of two hex digits", "01:02"),
    to!(["dhcp", "--dhcp-client-id", "a b"], "only ASCII", "01:02"),
    to!(["10.0.0.5/24", "--dhcp-hostname", "web"], "--dhcp options need", "specify `dhcp`"),
    to!(["10.0.0.5/24", "--hold"], "--hold requires an address with a lease", "specify `dhcp`"),
    to!(["dhcp", "--hold=there"], "there", ""),
    to!(
        ["dhcp", "--gateway", "fd00::1"],
        "outside the subnets of this link",
        "specify an address of its subnet"
    ),
    to!(["slaac", "--mtu", "1000"], "IPv6 needs an MTU of at least 1280", ""),
    to!(
        ["slaac", "--sysctl", "net.ipv6.conf.eth1.accept_ra=0"],
        "`slaac` sets `net/ipv6/conf/eth1/accept_ra` itself",
        "use only one of them"
    ),
    bad(&["dhcp", "hold", "netns:blue"], 4, "no attachment with leases", "attach it"),
    bad(&["dhcp", "renew", "netns:blue", "eth9"], 4, "has no attachment `eth9`", "netpipe list"),
    bad(&["dhcp", "release", "netns:blue"], 4, "no attachment with leases", "attach it"),
];

#[test]
fn bad_dhcp_and_slaac_options_are_refused() {
    assert_all_rejected(new_test_host, CASES);
}
