//! Children of InfiniBand NICs. There is no such NIC to test with; `tests/library/ipoib.rs` checks the message.

use crate::support::Host;

#[test]
fn ipoib_refuses_a_parent_that_is_not_infiniband() {
    let host = Host::new();
    host.add_container("blue");
    host.sh("ip link add nic0 type veth peer name nic1");
    let before = host.snapshot();
    host.netpipe("attach netns:blue ipoib:nic0 10.0.0.5/24 --pkey 0x8001 --mode datagram")
        .status(3)
        .stderr_has("`nic0` is not an InfiniBand interface")
        .stderr_has("link/infiniband");
    before.assert_same(&host.snapshot());
}
