//! Invalid requests for tunnels.

use super::{assert_all_rejected, assert_each_rejected, bad, new_test_host};
use crate::support::{Host, needs, needs_no};

macro_rules! add {
    ([$($word:expr),+], $status:expr, $says:expr, $hint:expr) => {
        bad(&["tunnel", "add", $($word),+], $status, $says, $hint)
    };
}

mod ends;
mod uses;

/// The host for all tables. It has routes to 192.0.2.0/24 and fd00:2::/64, netpipe's tunnel `vx9`,
/// and the foreign tunnel `mine`.
fn with_underlay() -> Host {
    let host = new_test_host();
    host.sh("ip link add up0 type veth peer name up1 && ip link set up1 up && \
         ip address add 192.0.1.2/24 dev up0 && ip address add 192.0.1.3/24 dev up0 && \
         ip -6 address add fd00:1::2/64 dev up0 nodad && ip link set up0 up && \
         ip route add 192.0.2.0/24 via 192.0.1.1 && ip -6 route add fd00:2::/64 via fd00:1::1 && \
         ip link add mine type vxlan id 77 remote 192.0.2.9 dstport 4789");
    host.netpipe("tunnel add vxlan vx9 --remote 192.0.2.2 --vni 9").status(0);
    host
}

#[test]
fn bad_tunnels_are_refused() {
    if needs("vxlan") {
        assert!(ends::CASES.len() + uses::CASES.len() >= 60);
        assert_all_rejected(with_underlay, ends::CASES);
        assert_all_rejected(with_underlay, uses::CASES);
    }
}

#[test]
fn a_kind_that_the_kernel_lacks_names_its_module() {
    if !["gretap", "ip6gre", "geneve"].into_iter().all(needs_no) || !needs("vxlan") {
        return;
    }
    let host = with_underlay();
    assert_each_rejected(
        &host,
        &[
            add!(
                ["gretap", "t0", "--remote", "192.0.2.2"],
                1,
                "kernel has no gretap support",
                "modprobe ip_gre"
            ),
            add!(
                ["gre", "t0", "--remote", "fd00:2::2"],
                1,
                "kernel has no ip6gre support",
                "modprobe ip6_gre"
            ),
            add!(
                ["geneve", "t0", "--remote", "192.0.2.2", "--vni", "1"],
                1,
                "kernel has no geneve support",
                "modprobe geneve"
            ),
        ],
    );
}
