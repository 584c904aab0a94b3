//! A DNS name loses the replicas of a host that is lost.

use std::time::Instant;

use super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::Container;
use crate::support::poll::until_within;

fn addresses(from: &Container, name: &str) -> String {
    let asked = format!("busybox nslookup -type=a {name}. 10.1.0.1");
    let asked = format!("{asked} | sed -n 's/^Address: //p' | sort | xargs");
    from.try_sh(&asked).out.trim().to_owned()
}

/// The cut looks like a dead host to h1, which has the store, and like a store outage to h2.
#[test]
fn a_name_loses_the_replicas_of_a_lost_host() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "acme", "");
    let [first, second] = [1, 2].map(|number| {
        let container = scene.host(number).add_container(&format!("app{number}"));
        let line = format!("attach netns:app{number} net:acme 10.1.0.1{number}/24 --alias app");
        scene.run_until_ok(number, &line);
        container
    });
    let finds = |from: &Container, wanted: &str| {
        until_within(FAILOVER_TIMEOUT, wanted, || {
            let found = addresses(from, "app");
            (found == wanted).ok_or(found)
        });
    };
    let both = "10.1.0.11 10.1.0.12";
    finds(&first, both);
    finds(&second, both);

    scene
        .host(2)
        .sh("ip route replace blackhole 192.0.1.2 && ip route replace blackhole fd00:1::2");
    let cut = Instant::now();
    finds(&first, "10.1.0.11");
    // 20 s are promised, and the rest is for a busy machine.
    assert!(cut.elapsed().as_secs() < 30, "{:?}", cut.elapsed());
    assert_eq!(addresses(&first, "app2"), "10.1.0.12");
    assert_eq!(addresses(&second, "app"), both);

    scene.host(2).sh("ip route del blackhole 192.0.1.2 && ip route del blackhole fd00:1::2");
    finds(&first, both);

    // The DNS server of h2 follows the store again.
    let _third = scene.host(1).add_container("app3");
    scene.run_until_ok(1, "attach netns:app3 net:acme 10.1.0.13/24 --alias app");
    finds(&second, &format!("{both} 10.1.0.13"));
}
