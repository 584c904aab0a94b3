//! Operations on interfaces that the kernel deletes meanwhile, as when their peer's namespace ends.

use netpipe_lookup::NetnsSnapshot;
use netpipe_sys::netns::Netns;

use crate::support::{Host, TestCommand};

#[test]
fn interface_deleted_during_a_snapshot_leaves_no_dangling_route() {
    let host = Host::new();
    let blue = host.add_container("blue");
    let netns = Netns::open(blue.netns_path().as_ref()).unwrap();
    let script = "set -e; for i in $(seq 30); do ip link add near type veth peer name far; \
                  ip address add 10.0.0.1/30 dev near; ip link set near up; ip link del near; done";
    let mut changes = TestCommand::new(blue.namespaces(), "sh", ["-c", script]).spawn();
    let mut seen = 0;
    while changes.try_wait().unwrap().is_none() {
        let (inside, _) = NetnsSnapshot::read(&netns, |_| Vec::new()).unwrap();
        let routes = inside.routes.iter().map(|route| route.link);
        for index in routes.chain(inside.addresses.iter().map(|address| address.link)) {
            assert!(inside.link_name(index).is_some(), "{inside:?}");
            seen += 1;
        }
    }
    assert!(changes.wait().unwrap().success() && seen > 0);
}
