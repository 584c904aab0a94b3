//! Invalid addresses, gateways, routes and pools.

use super::{BadInputCase, assert_all_rejected, bad, new_test_host};

const UNICAST: &str = "choose a unicast address";

macro_rules! address {
    ($address:expr, $says:expr, $hint:expr) => {
        bad(&["attach", "netns:blue", "br0", $address], 2, $says, $hint)
    };
}

macro_rules! with {
    ($option:expr, $value:expr, $says:expr, $hint:expr) => {
        bad(&["attach", "netns:blue", "br0", "10.0.0.5/24", $option, $value], 2, $says, $hint)
    };
}

macro_rules! network {
    ($option:expr, $value:expr, $says:expr) => {
        bad(&["network", "add", "acme", "--subnet", "10.0.0.0/24", $option, $value], 2, $says, "")
    };
}

pub const CASES: &[BadInputCase<'_>] = &[
    address!("10.0.0.5/33", "`/33` is not a prefix length", "1 to 32"),
    address!("10.0.0.5/0", "`/0` is not a prefix length", "1 to 32"),
    address!("10.0.0.5/", "`/` is not a prefix length", "1 to 32"),
    address!("10.0.0.5/x", "`/x` is not a prefix length", "1 to 32"),
    address!("10.0.0.5/+8", "`/+8` is not a prefix length", "1 to 32"),
    address!("fd00::5/129", "`/129` is not a prefix length", "1 to 128"),
    address!(
        "10.0.0.5",
        "`10.0.0.5` has no prefix length",
        "write `10.0.0.5/24` if its subnet is a /24"
    ),
    address!("fd00::5", "`fd00::5` has no prefix length", "write `fd00::5/64`"),
    address!("", "`` is not an IP address", ""),
    address!("10.0.0/24", "`10.0.0` is not an IP address", "write it as"),
    address!("010.0.0.5/24", "`010.0.0.5` is not an IP address", ""),
    address!("10.0.0.5/24,", "`` is not an IP address", ""),
    address!("10.0.0.5/255.0.255.0", "is not a prefix length", "netmask"),
    address!("fe80::1%eth0/64", "`fe80::1%eth0` is not an IP", ""),
    address!("dhcp4", "`dhcp4` is not an IP address", ""),
    address!(
        "10.0.0.0/24",
        "it is the subnet's own address",
        "choose a host address inside 10.0.0.0/24"
    ),
    address!(
        "10.0.0.255/24",
        "it is the subnet's broadcast address",
        "choose a host address inside 10.0.0.0/24"
    ),
    address!("fd00::/64", "it is the subnet's own address", "fd00::/64"),
    address!("224.0.0.1/24", "it is a multicast address", UNICAST),
    address!("ff02::1/64", "it is a multicast address", UNICAST),
    address!("127.0.0.1/8", "it is a loopback address", UNICAST),
    address!("::1/128", "it is a loopback address", UNICAST),
    address!("0.0.0.0/8", "it is the unspecified address", "use `none`"),
    address!("::/64", "it is the unspecified address", "use `none`"),
    address!("255.255.255.255/32", "it is reserved", UNICAST),
    address!("0.0.0.1/24", "it is reserved", UNICAST),
    address!(
        "10.0.0.5/24@10.0.1.1",
        "gateway `10.0.1.1` is outside 10.0.0.0/24",
        "a gateway must be in the subnet of the address"
    ),
    address!(
        "10.0.0.5/24@10.0.0.5",
        "gateway `10.0.0.5` is the address itself",
        "specify the address of the router"
    ),
    address!(
        "10.0.0.5/24@fd00::1",
        "has a different address family than",
        "give each family its own gateway"
    ),
    address!("10.0.0.5/24@", "is not an IP address, so not a gateway", ""),
    address!("10.0.0.5/24@x", "is not an IP address, so not a gateway", ""),
    address!(
        "10.0.0.5/24@10.0.0.255",
        "bad gateway: `10.0.0.255/24` cannot be a host's address",
        ""
    ),
    address!("198.51.100.9/32@198.51.100.9", "gateway `198.51.100.9` is the address itself", ""),
    address!("198.51.100.9/32@203.0.113.255", "it is the subnet's broadcast address", ""),
    bad(
        &["attach", "netns:blue", "br0"],
        2,
        "no ADDRESS was given",
        "specify one such as 10.0.0.5/24",
    ),
    bad(
        &["attach", "netns:blue", "br0", "none", "10.0.0.5/24"],
        2,
        "`none` cannot be combined with other addresses",
        "",
    ),
    bad(
        &["attach", "netns:blue", "br0", "10.0.0.5/24", "10.0.0.5/25"],
        2,
        "address `10.0.0.5` is given twice",
        "",
    ),
    bad(
        &["attach", "netns:blue", "br0", "auto", "auto"],
        2,
        "`auto` is given twice",
        "one `auto` assigns an address from each of the network's subnets",
    ),
    bad(
        &["attach", "netns:blue", "br0", "auto", "--no-register"],
        2,
        "`auto` needs the registry",
        "specify the address itself",
    ),
    bad(
        &["attach", "netns:blue", "br0", "10.0.0.5/24@10.0.0.1", "--gateway", "10.0.0.2"],
        2,
        "two default gateways: `10.0.0.1` and `10.0.0.2`",
        "specify at most one for IPv4 and one for IPv6",
    ),
    with!("--gateway", "10.1.0.1", "outside 10.0.0.0/24", "subnet"),
    with!("--gateway", "fd00::1", "is outside the subnets of this link", "specify"),
    with!("--gateway", "x", "invalid value 'x' for '--gateway <IP>'", ""),
    with!("--subnet", "10.0.0.0/24", "--subnet applies only to `auto`, which was not given", ""),
    with!("--route", "default", "needs a gateway", "default via 10.0.0.1"),
    with!("--route", "default,table=100", "needs a gateway", "--default-route"),
    with!(
        "--route",
        "default,via=10.0.0.1,table=254",
        "`table=254` is not the number of a table",
        "from 1 to 252, or above 255"
    ),
    with!(
        "--route",
        "10.1.0.0/16,table=main",
        "`table=main` is not the number of a table",
        "from 1 to 252"
    ),
    with!("--route", "10.1.0.1/16", "did you mean 10.1.0.0/16?", ""),
    with!("--route", "10.1.0.0/33", "10.1.0.0/33", ""),
    with!("--route", "10.1.0.0", "has no prefix length", "10.1.0.0/16"),
    with!("--route", "10.1.0.0/16,via=", "is not a gateway of a route", ""),
    with!("--route", "10.1.0.0/16,via=fd00::1", "mixes address families", ""),
    with!("--route", "10.1.0.0/16,metric=-1", "is not a metric", ""),
    with!("--route", "10.1.0.0/16,dev=x", "is not a part of a route", ""),
    with!("--route", "10.1.0.0/16,mtu=0", "is not an MTU", ""),
    with!("--route", "10.1.0.0/16,via=0.0.0.0", "is not a host", ""),
    bad(
        &[
            "attach",
            "netns:blue",
            "br0",
            "10.0.0.5/24",
            "--route=10.1.0.0/16",
            "--route=10.1.0.0/16",
        ],
        2,
        "route `10.1.0.0/16` is given twice",
        "",
    ),
    bad(
        &["attach", "netns:blue", "br0", "auto", "--subnet", "10.0.0.1/24"],
        2,
        "subnet `10.0.0.1/24` has host bits set",
        "did you mean 10.0.0.0/24?",
    ),
    network!("--subnet", "10.0.0.0/25", "overlap"),
    network!("--subnet", "10.1.0.0", "write 10.1.0.0/16"),
    network!("--gateway", "10.0.0.255", "cannot be a host's address"),
    network!("--gateway", "fe80::1", "has no IPv6 subnet"),
    network!("--subnet", "0.0.0.0/0", "is not a subnet for hosts"),
    network!("--subnet", "224.0.0.0/8", "is not a subnet for hosts"),
    network!("--gateway", "10.0.1.1", "is outside the subnets of the network"),
    network!("--range", "10.0.0.9-10.0.0.1", "its first address is greater than its last"),
    network!("--range", "10.0.0.9-fd00::1", "it mixes address families"),
    network!("--range", "10.0.0.9-10.0.1.9", "is not within subnet 10.0.0.0/24"),
    network!("--exclude", "x", "invalid first address"),
    bad(&["ip", "reserve", "br0", "10.0.0.300"], 2, "10.0.0.300", ""),
    bad(&["ip", "release", "br0", "10.0.0.5"], 4, "is not reserved", "ip list"),
    bad(
        &["bridge", "add", "br1", "--address", "10.0.0.1/24@10.0.0.2"],
        2,
        "`10.0.0.1/24@10.0.0.2` names a gateway",
        "the address of a bridge has no gateway",
    ),
];

#[test]
fn bad_addresses_are_refused() {
    assert_all_rejected(new_test_host, CASES);
}

#[test]
fn more_than_124_addresses_are_refused() {
    let many: Vec<String> = (0..=124).map(|n| format!("10.{}.{}.5/24", n / 256, n % 256)).collect();
    let mut args = vec!["attach", "netns:blue", "br0"];
    args.extend(many.iter().map(String::as_str));
    assert_all_rejected(
        new_test_host,
        &[bad(
            &args,
            2,
            "125 addresses are more than the 124 that one attach can reserve",
            "then pass the others to a second attach",
        )],
    );
}
