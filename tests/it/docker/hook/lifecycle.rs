//! A container's links, from its first start until another container replaces it.

use super::HookFixture;
use crate::docker::engine::skip_unless_docker_28;

#[test]
fn address_is_set_before_the_first_instruction_and_survives_restarts() {
    skip_unless_docker_28();
    let ready = HookFixture::new();
    ready.run_container("web", "lan", &["--network", "none"]).status(0);
    ready.run_container("db", "lan", &[]).status(0);
    let web = ready.address("web");
    assert_ne!(web, ready.address("db"));
    let name = ready.container_name("web");
    for verb in
        [&["restart", "-t", "2"][..], &["kill"], &["start"], &["stop", "-t", "2"], &["start"]]
    {
        ready.docker(&[verb, &[&name]].concat()).status(0);
        if verb[0] != "kill" && verb[0] != "stop" {
            assert_eq!(ready.address("web"), web, "after {verb:?}");
        }
    }
    ready.netpipe("check");
    // A new container of the same name, as after an image update.
    ready.docker(&["rm", "-f", &name]).status(0);
    ready.run_container("third", "lan", &[]).status(0);
    ready.run_container("web", "lan", &[]).status(0);
    assert_eq!(ready.address("web"), web);
    ready.netpipe("check");
    ready.netpipe(&format!("show {name}")).stdout_has("net:lan auto");
}

#[test]
fn links_that_are_no_longer_requested_are_removed() {
    let ready = HookFixture::new();
    let attach = |text: &str| format!("netpipe.attach={text}");
    let bridge = ready.class.clone();
    let two = attach(&format!(
        "{bridge} 10.7.0.5/24\n\n# The other one\n{bridge} 10.9.0.5/24 --mtu 1400"
    ));
    ready.run_container("web", "label", &["--label", &two]).status(0);
    let words = ready.first_words("web");
    assert!(words.contains("10.7.0.5/24") && words.contains("10.9.0.5/24"), "{words}");
    ready.docker(&["rm", "-f", &ready.container_name("web")]).status(0);
    let other = attach(&format!("{bridge} 10.7.0.6/24"));
    ready.run_container("web", "label", &["--label", &other]).status(0);
    let words = ready.first_words("web");
    assert!(words.contains("10.7.0.6/24") && !words.contains(".0.5/24"), "{words}");
    let left = ready.netpipe("ip list --json").json();
    assert_eq!(left.as_array().unwrap().len(), 1, "{left}");
}

#[test]
fn new_container_with_the_same_name_gets_no_unrequested_link() {
    let ready = HookFixture::new();
    ready.run_container("web", "lan", &["--network", "none"]).status(0);
    let name = ready.container_name("web");
    ready.docker(&["rm", "-f", &name]).status(0);
    let plain = ["run", "-d", "--name", &name, "--network", "none", "local/busybox"];
    ready.docker(&plain).status(0);
    let repair = ready.try_netpipe("check --repair").status(1);
    repair.stdout_has("has not requested this link");
    let inside = ready.docker(&["exec", &name, "ip", "address"]).status(0);
    inside.stdout_lacks("10.7.0.");
    ready.netpipe("gc").stdout_has("released");
    ready.netpipe("list --json").stdout("[]\n");
}

/// Some tools rename the old container, start the new one, and only then remove the old one. Others
/// stop it first.
#[test]
fn renamed_container_hands_its_address_to_its_replacement() {
    for stops in [true, false] {
        let ready = HookFixture::new();
        let address = ["--label", "netpipe.address=10.7.0.9/24"];
        ready.run_container("web", "lan", &address).status(0);
        let (name, old) = (ready.container_name("web"), ready.container_name("web-old"));
        ready.docker(&["rename", &name, &old]).status(0);
        if stops {
            ready.docker(&["stop", "-t", "2", &old]).status(0);
        }
        ready.run_container("web", "lan", &address).status(0);
        assert_eq!(ready.address("web"), "10.7.0.9/24");
        ready.docker(&["rm", "-f", &old]).status(0);
        ready.netpipe("check");
        ready.netpipe("gc");
        let left = ready.netpipe("list --json").json();
        assert_eq!(left.as_array().unwrap().len(), 1);
    }
}

#[test]
fn renamed_container_keeps_its_link_if_its_replacement_fails_to_start() {
    let ready = HookFixture::new();
    let own = ["--label", "netpipe.address=10.7.0.9/24"];
    let taken = ["--label", "netpipe.address=10.7.0.8/24"];
    ready.run_container("web", "lan", &own).status(0);
    ready.run_container("db", "lan", &taken).status(0);
    let (name, old) = (ready.container_name("web"), ready.container_name("web-old"));
    ready.docker(&["rename", &name, &old]).status(0);
    ready.run_container("web", "lan", &taken).status(125);
    let inside = ready.docker(&["exec", &old, "ip", "-o", "address"]);
    inside.status(0).stdout_has("10.7.0.9/24");
    assert!(ready.netpipe("ip list").out.contains("10.7.0.9"));
}

#[test]
fn a_renamed_container_keeps_its_address_over_a_restart() {
    let ready = HookFixture::new();
    let address = ["--label", "netpipe.address=10.7.0.9/24"];
    ready.run_container("web", "lan", &address).status(0);
    let (name, new) = (ready.container_name("web"), ready.container_name("shop"));
    ready.docker(&["rename", &name, &new]).status(0);
    ready.docker(&["restart", "-t", "2", &new]).status(0);
    assert_eq!(ready.address("shop"), "10.7.0.9/24");
    ready.netpipe("check");
    assert_eq!(ready.netpipe("list --json").json()[0]["target"], new);
}
