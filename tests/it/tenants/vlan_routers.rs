//! A VLAN in use gains a tenant, and the customer's own router is its gateway.

use serde_json::{Value, json};

use super::site::{TenantFixture, publish_tcp_udp_args};
use crate::plugin::netavark::{build_request, run_plugin};
use crate::support::{Host, needs};

const PLAIN: &str = "network add shop --bridge ovs0 --vlan 10 --subnet 10.1.0.0/24,fd00:10:1::/64";
const OWN_ROUTER: &str = "--default-route=10.1.0.254,fd00:10:1::254";

/// `auto` gives the containers `a1` and `a2` the first two addresses.
fn create_plain_vlan(options: &str) -> TenantFixture {
    let mut site = TenantFixture::new();
    site.host.start_ovs();
    site.host.netpipe(format!("{PLAIN} {options}")).status(0);
    for name in ["a1", "a2"] {
        site.start_container(name);
        let attach = format!("attach netns:{name} net:shop");
        site.host.netpipe(attach).status(0);
    }
    site
}

/// `box` is a machine behind a tagged port, with these addresses. It also has the address 203.0.113.1.
fn add_machine(site: &mut TenantFixture, addresses: &str) {
    let machine = site.start_container("box");
    let host = &site.host;
    host.netpipe(format!("attach netns:box ovs1 {addresses} --vlan 10 --no-register")).status(0);
    host.sh("ip link add trunk0 up type veth peer name trunk1 && ip link set trunk1 up");
    host.vsctl("add-port ovs0 trunk0 -- add-port ovs1 trunk1 trunks=10");
    machine.sh("ip link set lo up; ip address add 203.0.113.1/32 dev lo");
}

fn read_links(host: &Host) -> String {
    host.sh(
        "for name in a1 a2; do ip -n $name -o address show scope global; done | cut -d ' ' -f 1-8",
    )
}

#[track_caller]
fn assert_gateway(host: &Host, container: &str, gateway: &str) {
    let routes = host.sh(&format!("ip -n {container} -4 route show default"));
    assert!(routes.starts_with(&format!("default via {gateway} ")), "{routes}");
    assert_eq!(routes.lines().count(), 1, "{routes}");
}

#[test]
fn containers_keep_their_links_and_gain_outbound_access_and_ports() {
    if !needs("nftables") {
        return;
    }
    let mut site = create_plain_vlan("");
    add_machine(&mut site, "10.1.0.3/24");
    let host = &site.host;
    let links = read_links(host);

    let before = host.snapshot();
    host.netpipe("network add shop --tenant acme --dry-run")
        .status(0)
        .stdout_has("gets the tenant acme, the gateway 10.1.0.4");
    for taken in ["10.1.0.1", "10.1.0.3"] {
        host.netpipe(format!("network add shop --tenant acme --gateway {taken}"))
            .status(3)
            .stderr_has(&format!("--default-route={taken}"));
    }
    before.assert_same(&host.snapshot());

    host.netpipe("network add shop --tenant acme").status(0);
    assert_gateway(host, "a1", "10.1.0.4");
    host.netpipe("export").stdout_has("carried-by: trunk");
    let moved = host.snapshot();
    for old_command in [PLAIN, "attach netns:a1 net:shop", "check"] {
        host.netpipe(old_command).status(0);
    }
    host.netpipe(format!("{PLAIN} --exact")).status(3).stderr_has("to keep the tenant");
    moved.assert_same(&host.snapshot());

    let ports = publish_tcp_udp_args("8080:80");
    host.netpipe(format!("attach netns:a1 net:shop {ports}")).status(0);
    assert_eq!(read_links(host), links);
    site.assert_reachability(
        "a1 10.1.0.2:80       a2 10.1.0.1
         a2 203.0.113.1:80    far 192.168.7.2
         far 192.168.7.2:8080 a1 192.168.7.9",
    );
}

#[test]
fn a_failure_at_any_step_leaves_the_vlan_without_a_tenant() {
    if !needs("nftables") {
        return;
    }
    let site = create_plain_vlan("");
    let host = &site.host;
    let read_state = || {
        host.netpipe("check").status(0);
        let kernel = host.sh("ls /run/netns; ip -n a1 route; ip -n a2 route; nft list tables");
        [host.netpipe("export").out, host.netpipe("list").out, read_links(host), kernel]
    };
    let before = read_state();

    let change = format!("{PLAIN} --tenant acme --exact");
    for nth in 1.. {
        let run = host.command(&change).inject_fault(&format!("fail:{nth}")).run();
        if run.code() == Some(0) {
            assert!(nth > 5, "only {nth} fault points");
            break;
        }
        run.stderr_has("fault injected").stderr_has("nothing has changed");
        assert_eq!(read_state(), before, "at fault point {nth}");
    }
    assert_gateway(host, "a2", "10.1.0.3");
}

#[test]
fn the_router_of_a_plain_vlan_stays_its_gateway() {
    if !needs("nftables") {
        return;
    }
    let old_options = "--gateway 10.1.0.254 --default-route";
    let mut site = create_plain_vlan(old_options);
    add_machine(&mut site, "10.1.0.254/24");
    let host = &site.host;

    let file = "{version: 1, name: site, networks: {shop: {tenant: acme, bridge: ovs0, vlan: 10,
        subnet: [10.1.0.0/24, 'fd00:10:1::/64'], gateway: 10.1.0.254, default-route: true}}}";
    let apply = |file: &str| host.command("apply --replace -f -").stdin_text(file).run();
    apply(file).status(0);
    assert_gateway(host, "a1", "10.1.0.254");
    let exported = host.netpipe("export").stdout_has("default-route: 10.1.0.254").out;
    assert!(exported.contains("10.1.0.3"), "{exported}");

    let moved = host.kernel_snapshot();
    apply(file).status(0);
    for rest in ["", "--tenant acme --exact"] {
        host.netpipe(format!("{PLAIN} {old_options} {rest}")).status(0).stdout_has("there already");
    }
    host.netpipe("attach netns:a1 net:shop --exact").status(0);
    moved.assert_same_kernel(&host.kernel_snapshot());

    let ports = publish_tcp_udp_args("8080:80");
    host.netpipe(format!("attach netns:a1 net:shop {ports}")).status(0);
    site.assert_reachability(
        "a2 4 203.0.113.1:80/tcp box 10.1.0.2
         far 4 192.168.7.2:8080  a1 10.1.0.3",
    );

    host.netpipe("network add --default-route shop").status(0);
    assert_gateway(host, "a2", "10.1.0.3");
    site.assert_reachability(
        "a2 203.0.113.1:80    far 192.168.7.2
         far 192.168.7.2:8080 a1 192.168.7.9",
    );
    host.netpipe("network add shop --gateway 10.1.0.254")
        .status(3)
        .stderr_has("--default-route=10.1.0.254");
}

#[test]
fn container_acts_as_the_router_also_for_podman() {
    if !needs("nftables") {
        return;
    }
    let mut site = create_plain_vlan("--tenant acme");
    let pod = site.start_container("pod");
    let network = json!({
        "name": "shop", "id": "f00d", "driver": "netpipe", "ipv6_enabled": true,
        "options": { "network": "shop" }, "ipam_options": { "driver": "netpipe" },
    });
    let mut request = build_request(&network, ("1f", "pod"), &Value::Null);
    request["port_mappings"] = json!([
        { "container_port": 80, "host_port": 8080, "host_ip": "", "protocol": "tcp", "range": 1 },
    ]);
    run_plugin(&site.host, &format!("setup {}", pod.netns_path()), &request).status(0);

    let host = &site.host;
    host.netpipe(format!("network add shop {OWN_ROUTER} --range 10.1.0.254-10.1.0.254")).status(0);
    let router = site.start_container("router");
    let host = &site.host;
    host.netpipe("attach netns:router net:shop").status(3).stderr_has("no free address");
    host.netpipe("attach netns:router net:shop 10.1.0.254/24 fd00:10:1::254/64").status(0);
    router.sh("ip link set lo up; ip address add 203.0.113.1/32 dev lo
        ip address add fd00:203:0:113::1/128 dev lo nodad");

    assert_gateway(host, "router", "10.1.0.1");
    site.assert_reachability(
        "a1 203.0.113.1:80/tcp    router 10.1.0.2
         pod 203.0.113.1:80/tcp   router 10.1.0.4
         far 192.168.7.2:8080/tcp pod 10.1.0.1",
    );
    host.netpipe("check").status(0);
}

#[test]
fn restrictions_that_an_own_router_bypasses_are_refused_in_either_order() {
    if !needs("nftables") {
        return;
    }
    let site = create_plain_vlan("--tenant acme");
    let host = &site.host;
    host.netpipe("network add back --tenant acme").status(0);
    let with_own_router = format!("network add shop {OWN_ROUTER}");
    let refuses = |command: &str| {
        let before = host.snapshot();
        host.netpipe(command).status(3).stderr_has("cannot hold");
        before.assert_same(&host.snapshot());
    };

    for (guard, removal) in [
        ("network add shop --out none", "network add shop --no-out"),
        ("tenant set acme --exit eth1", "tenant set acme --no-exit"),
        ("network add back --exit eth1", "network add back --no-exit"),
    ] {
        host.netpipe(guard).status(0);
        refuses(&with_own_router);
        host.netpipe(removal).status(0);
        host.netpipe(&with_own_router).status(0);
        refuses(guard);
        host.netpipe("network add shop --default-route").status(0);
    }

    host.netpipe("tenant set acme --exit eth1").status(0);
    refuses(
        "network add more --tenant acme --bridge ovs0 --vlan 11 --subnet 10.3.0.0/24 \
         --default-route=10.3.0.254",
    );
}

#[test]
fn own_router_excludes_port_security_for_itself_and_lists_for_others() {
    if !needs("nftables") || !needs("vlan_filtering") {
        return;
    }
    let host = Host::new();
    let _containers = ["router", "web"].map(|name| host.add_container(name));
    let own_router = "network add shop --default-route=10.1.0.254";
    let attach_router = "attach netns:router net:shop 10.1.0.254/24";
    let attach_listed = "attach netns:web net:shop --out none";
    for command in
        ["network add shop --vlan 10 --subnet 10.1.0.0/24 --port-security", attach_router]
    {
        host.netpipe(command).status(0);
    }
    host.netpipe(own_router).status(3).stderr_has("--no-port-security");
    host.netpipe("detach netns:router").status(0);
    host.netpipe(attach_listed).status(0);
    host.netpipe(own_router).status(3).stderr_has("your own router");
    host.netpipe("detach netns:web").status(0);

    host.netpipe(own_router).status(0);
    host.netpipe(attach_listed).status(2).stderr_has("your own router");
    host.netpipe(attach_router).status(3).stderr_has("--no-port-security");
    host.netpipe(format!("{attach_router} --no-port-security")).status(0);
}
