//! Access lists cost nothing on hosts other than their container's.

use serde_json::Value;

use super::super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use crate::support::poll::until_within;
use crate::support::{Snapshot, TestCommand, routers};

const LISTS: [&str; 4] =
    ["--in", "80 443 from db lan, 53/udp from net:shop", "--out", "internet:443"];

fn revision(scene: &FabricFixture) -> u64 {
    let answer = scene.run_until_ok(1, "kv get /none -w json").json();
    answer["header"]["revision"].as_u64().unwrap()
}

/// The nftables objects in h2's router with their handles, and separately the sets' elements.
fn firewall(scene: &FabricFixture) -> (Value, Vec<String>) {
    let router = routers::list(scene.host(2)).remove(0);
    let listing = TestCommand::new(&router.place, "nft", "-s -j list ruleset");
    let (mut objects, mut elements) = (listing.run().status(0).json(), Vec::new());
    for object in objects["nftables"].as_array_mut().unwrap() {
        let (_, fields) = object.as_object_mut().unwrap().iter_mut().next().unwrap();
        if let Some(Value::Array(own)) = fields.as_object_mut().unwrap().remove("elem") {
            elements.extend(own.iter().map(Value::to_string));
        }
    }
    (objects, elements)
}

fn kernel(scene: &FabricFixture) -> Snapshot {
    routers::add_to_snapshot(scene.host(2).kernel_snapshot(), scene.host(2))
}

/// Waits until h2 has learnt that `web` started or stopped.
fn follows(scene: &FabricFixture, runs: bool) {
    until_within(FAILOVER_TIMEOUT, "h2 does not follow", || {
        firewall(scene).1.iter().any(|it| is_about_web(it)) == runs
    });
    scene.run_until_ok(2, "check");
}

fn is_about_web(text: &str) -> bool {
    text.contains("10.1.0.77") || text.contains("fd00:10:1::77")
}

#[test]
fn lists_add_no_store_writes_and_other_hosts_get_only_routes_and_names() {
    let scene = FabricFixture::with_joined_hosts(2, 2, "");
    scene.add_tenant_network(1, "shop", "");
    let _stays = scene.start_container(1, "shop", 5);
    scene.host(2).add_container("db");
    scene.run_until_ok(2, "attach netns:db net:shop --in web");
    scene.host(1).add_container("web");
    until_within(FAILOVER_TIMEOUT, "h2 lacks the name of a container", || {
        firewall(&scene).1.iter().any(|it| it.contains("10.1.0.5"))
    });
    follows(&scene, false);
    let (before, (_, elements)) = (kernel(&scene), firewall(&scene));

    let start = |lists: &[&str]| {
        // Stopping a container removes a name, which writes a new generation of rules.
        let (objects, _) = firewall(&scene);
        let attach = ["attach", "netns:web", "net:shop", "10.1.0.77/24,fd00:10:1::77/64"];
        let first = revision(&scene);
        scene.netpipe(1, &[&attach, lists].concat()[..]).status(0);
        follows(&scene, true);
        let writes = revision(&scene) - first;
        let (now, mut new) = firewall(&scene);
        assert_eq!(now, objects, "a rule, chain or set of h2 was replaced");
        new.retain(|it| !is_about_web(it));
        assert_eq!(new, elements);
        let mut changes = before.difference(&kernel(&scene));
        changes.retain(|it| !it.starts_with("router of shop nftables"));
        let is_route = |it: &String| it.starts_with("router of shop routes") && is_about_web(it);
        assert!(changes.iter().all(is_route), "{changes:#?}");
        scene.netpipe(1, "detach netns:web").status(0);
        follows(&scene, false);
        writes
    };
    // The agents write now and then, so the fewest writes of three starts count.
    let [plain, guarded] =
        [&[][..], &LISTS].map(|lists| (0..3).map(|_| start(lists)).min().unwrap());
    assert!(plain > 0 && guarded <= plain, "{guarded} writes with lists, {plain} without");
}
