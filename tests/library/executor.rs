//! Steps that the executor runs after the kernel has changed since their plan.

use netpipe_exec::Executor;
use netpipe_plan::Step;
use netpipe_plan::step::HostToTargetVeth;
use netpipe_spec::Mac;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::netns::{Netns, create_unnamed};
use netpipe_sys::signal::Interrupt;

use crate::support::Host;

#[test]
fn bridge_recreated_since_the_plan_is_found_by_name() {
    let host = Host::new();
    host.sh("ip link add br0 type bridge && ip link del br0");
    host.sh("ip link add br0 index 77 type bridge");
    let target = Netns::from_fd(create_unnamed().unwrap(), "target").unwrap();
    let pair = |n: u8, master, bridge: &str| {
        Step::AddVeth(HostToTargetVeth {
            up: true,
            host_ifname: format!("port{n}").parse().unwrap(),
            host_mac: Mac([2, 0, 0, 0, 0, n]),
            bridge: Some(bridge.parse().unwrap()),
            master,
            mtu: 1500,
            host_mtu: 1500,
            ifname: format!("eth{n}").parse().unwrap(),
            mac: Mac([2, 0, 0, 0, 1, n]),
        })
    };
    host.namespaces().run(|| {
        let mut inside = target.run_inside(NetlinkSocket::open).unwrap().unwrap();
        let mut outside = NetlinkSocket::open().unwrap();
        let none = Interrupt::default();
        let mut executor = Executor::new(&mut outside, Some((&target, &mut inside)), &none);
        let steps = [pair(1, Some(70), "br0"), pair(2, Some(77), "br0"), pair(3, None, "br0")];
        executor.run_steps(&steps).unwrap();
        let gone = executor.run_steps(&[pair(4, Some(70), "br1")]).unwrap_err();
        assert!(gone.to_string().starts_with("bridge `br1` no longer exists"), "{gone}");
        executor.commit();
    });
    let ports = host.sh("ip -br link show master br0");
    assert_eq!(ports.lines().count(), 3, "{ports}");
}
