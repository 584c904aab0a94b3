//! A host without its agent still knows freed addresses by their names, so new containers get other ones.

use nix::sys::signal::Signal;

use crate::fabric::scene::{FAILOVER, Scene};
use crate::support::needs;
use crate::support::poll::until_within;

#[test]
fn auto_avoids_freed_addresses_while_an_agent_is_absent() {
    if !needs("nftables") {
        return;
    }
    let scene = Scene::joined(2, 2, "");
    scene.does(1, "network add shop --tenant acme --subnet 10.1.0.0/29");
    scene.does(1, "network add blog --tenant emca --subnet 10.1.0.0/29");
    let attach = |number, name: &str, rest: &str| {
        scene.host(number).container(name);
        let done = scene.does(number, &format!("attach netns:{name} {rest} --json"));
        done.json()["addresses"][0].as_str().unwrap().to_owned()
    };
    let is_noted = |wanted: bool| {
        until_within(FAILOVER, "h1 does not follow h2's agent", || {
            let text = std::fs::read_to_string(scene.file(1, "stale-addresses.json"));
            let text = text.unwrap_or_default();
            (text.contains("h2") == wanted).then_some(()).ok_or(text)
        });
    };
    assert_eq!(attach(1, "api", "net:shop"), "10.1.0.2/29");
    attach(1, "job", "net:shop 10.1.0.6/29");
    attach(2, "db", "net:shop --in api,job");
    attach(2, "wiki", "net:blog");

    scene.stop_agent(2, Signal::SIGTERM);
    is_noted(true);
    scene.does(1, "detach netns:api");
    scene.does(1, "detach netns:job");
    assert_eq!(attach(1, "one", "net:shop"), "10.1.0.5/29");
    assert_eq!(attach(1, "two", "net:shop"), "10.1.0.4/29");
    // Only such addresses are left, and the other tenant has no list.
    assert_eq!(attach(1, "three", "net:shop"), "10.1.0.2/29");
    assert_eq!(attach(1, "page", "net:blog"), "10.1.0.3/29");

    scene.does(1, "detach netns:three");
    scene.does(1, "detach netns:one");
    scene.start_agent(2);
    is_noted(false);
    assert_eq!(attach(1, "four", "net:shop"), "10.1.0.2/29");
}
