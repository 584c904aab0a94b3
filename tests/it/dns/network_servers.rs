//! A network's `--dns` servers take the place of the host's.

use super::tenants::{A, build_query, query_udp};
use super::{NXDOMAIN, SERVFAIL, Scene, start_dnsmasq, start_dnsmasq_in};
use crate::checkout;
use crate::dhcp::server::LoggingProcess;
use crate::support::poll::until;
use crate::support::{Container, Host, needs};

#[track_caller]
fn await_answer(client: &Container, name: &str, wanted: &str) {
    until(name, || {
        let answer = query_udp(client, "10.1.0.1", &build_query(name, A));
        (answer.as_deref().ok() == Some(wanted)).ok_or(format!("{answer:?}"))
    });
}

#[test]
fn tenant_resolves_external_names_through_its_networks_dns_servers() {
    if !needs("nftables") {
        return;
    }
    let scene = Scene::new("nameserver 127.0.0.53\noptions timeout:1");
    let host = &scene.host;
    let _hosts = start_dnsmasq(host, "--listen-address=127.0.0.53 --address=/test/192.0.2.1");
    for (network, options) in [("shop", "--dns 10.0.0.6"), ("blog", "")] {
        let subnet = "--subnet 10.1.0.0/24";
        host.netpipe(format!("network add {network} --tenant {network} {subnet} {options}"))
            .status(0);
    }
    let links = [("app", "shop", 5), ("filter", "shop", 53), ("page", "blog", 5)];
    let [app, filter, page] = links.map(|(name, network, last)| {
        let container = host.add_container(name);
        host.netpipe(format!("attach netns:{name} {network} 10.1.0.{last}/24")).status(0);
        container
    });
    let _outside = start_dnsmasq_in(scene.db.namespaces(), "--address=/test/192.0.2.3");
    let _inside = start_dnsmasq_in(filter.namespaces(), "--address=/test/192.0.2.4");

    await_answer(&app, "far.test", "192.0.2.3");
    await_answer(&app, "filter", "10.1.0.53");
    await_answer(&page, "far.test", "192.0.2.1");

    // A server in the tenant can itself query the gateway.
    host.netpipe("network add shop --dns 10.1.0.53").status(0);
    await_answer(&app, "far.test", "192.0.2.4");
    await_answer(&filter, "far.test", "192.0.2.1");

    host.netpipe("network add shop --dns 10.0.0.6 --out near.test").status(0);
    await_answer(&app, "near.test", "192.0.2.3");
    await_answer(&app, "far.test", &NXDOMAIN.to_string());

    // The exit does not lead to that server, and no other may answer instead.
    host.sh(
        "set -e; ip link add vpn0 up type veth peer name vpn1; ip address add 10.8.0.2/24 dev vpn0",
    );
    host.netpipe("network add shop --no-out --exit vpn0").status(0);
    await_answer(&app, "other.test", &SERVFAIL.to_string());
    host.netpipe("network add shop --dns 10.1.0.53").status(0);
    await_answer(&app, "other.test", "192.0.2.4");

    host.netpipe("network add shop --tenant shop --no-exit --exact").status(0);
    await_answer(&app, "far.test", "192.0.2.1");
}

/// Each starting container has a process that waits for the engine to write its resolv.conf.
#[test]
fn the_hook_lists_them_although_no_inotify_instance_is_left() {
    let host = Host::new();
    let file = host.directory().join("resolv.conf");
    std::fs::write(&file, "").unwrap();
    let edit = serde_json::json!({
        "file": file, "network_servers": ["192.0.2.53"], "engines": "DockersServer",
    });
    // The limit is that of the new user namespace.
    let script = r#"echo 0 >/proc/sys/user/max_inotify_instances && exec "$0" hook --listing="$1""#;
    let words =
        ["--map-root-user", "sh", "-c", script, checkout::netpipe_binary(), &edit.to_string()];
    let hook = LoggingProcess::start(host.command_as("unshare", words));
    until("the hook does not wait", || {
        host.try_sh(&format!(
            "grep -x netpipe /proc/{0}/comm && grep '^State:.[SZ]' /proc/{0}/status",
            hook.pid()
        ))
        .into_result()
    });

    std::fs::write(&file, "nameserver 127.0.0.11\n").unwrap();
    hook.assert_exits_with(0);
    assert!(std::fs::read_to_string(file).unwrap().contains("nameserver 192.0.2.53"));
}
