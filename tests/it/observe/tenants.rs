//! Tenants, NAT and published ports in lists, statistics, drawings and traces.

use std::net::TcpListener;

use serde_json::{Value, json};

use crate::support::{Host, RunOutput, fixtures, needs};

/// Tenants `acme` and `emca` with the same subnet, and a bridge with NAT, on a host in a LAN.
fn site() -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    for line in [
        "shop --tenant acme --subnet 10.1.0.0/24 --subnet fd01::/64",
        "vault --tenant acme --subnet 10.2.0.0/24 --internal",
        "blog --tenant emca --subnet 10.1.0.0/24",
        "lan --bridge br0 --subnet 10.3.0.0/24 --nat",
    ] {
        host.netpipe(format!("network add {line}")).status(0);
    }
    for (name, line) in [
        ("web", "net:shop 10.1.0.5/24 fd01::5/64 --publish 8080:80 --alias www"),
        ("api", "net:shop 10.1.0.6/24 fd01::6/64"),
        ("db", "net:vault 10.2.0.5/24"),
        ("twin", "net:blog 10.1.0.5/24"),
        ("plain", "net:lan 10.3.0.5/24 --publish 8081:80"),
    ] {
        host.add_container(name);
        host.netpipe(format!("attach netns:{name} {line}")).status(0);
    }
    host
}

fn delete_router(host: &Host, tenant: &str) {
    host.sh(&format!("ip netns del $(cd /run/netns && echo netpipe-{tenant}-*)"));
    // The kernel takes the links of a namespace away after a while.
    host.get_container("twin").sh("while ip link show eth1; do sleep 0.05; done");
}

#[track_caller]
fn one(all: &Value, field: &str, value: &str) -> Value {
    let mut found = all.as_array().unwrap().iter();
    let found = found.find(|one| one[field] == value);
    found.unwrap_or_else(|| panic!("{value} in {all}")).clone()
}

#[test]
fn tenants_appear_in_list_stats_metrics_and_graph() {
    let host = site();
    let list = |args: &str| host.netpipe(format!("list {args}")).status(0);
    let web = one(&list("--json").json(), "target", "netns:web");
    for (field, value) in [
        ("tenant", json!("acme")),
        ("link", json!("net:shop")),
        ("publish", json!(["8080:80/tcp"])),
        ("aliases", json!(["www"])),
        ("kernel", json!("up")),
    ] {
        assert_eq!(web[field], value, "{web}");
    }
    list("").stdout_has("KERNEL  TENANT  PORTS        ALIASES\n");
    list("--tenant emca").stdout_has("KERNEL  TENANT\n").stdout_lacks("netns:web");
    list("netns:plain").stdout_lacks("TENANT");
    host.netpipe("list --tenant nobody").stderr_has("no such tenant: nobody");
    let shown = host.netpipe("show netns:web").status(0);
    shown
        .stdout_has("tenant      acme")
        .stdout_has("ports       8080:80/tcp")
        .stdout_lacks("drift");
    let taken = host.netpipe("ip list blog --json").json();
    assert_eq!(one(&taken, "address", "10.1.0.5")["owner"]["target"], "netns:twin");
    host.netpipe("ip list shop").stdout_has("netns:web").stdout_lacks("netns:twin");

    assert!(host.get_container("web").eventually_reaches("192.168.7.9"));
    let stats = host.netpipe("stats --json").json();
    let web = one(&stats["containers"], "target", "netns:web");
    assert_eq!(web["ports"], json!(["8080->80/tcp"]));
    let own = one(&web["interfaces"], "tenant", "acme");
    assert!(own["sent"]["packets"].as_u64() > Some(0), "{own}");
    one(&stats["host"]["interfaces"], "tenant", "emca");
    let has = |samples: &[&str]| {
        let run = host.netpipe("metrics").status(0);
        samples.iter().fold(run, |run, sample| run.stdout_has(&format!("\nnetpipe_{sample}")))
    };
    let labels = r#"target="netns:web",ifname="eth1",link="net:shop",network="shop",tenant="acme""#;
    has(&[
        &format!("attachment_up{{{labels}}} 1"),
        &format!("interface_sent_bytes_total{{{labels}}} "),
        &format!(r#"published_ports{{{labels},host_port="8080",port="80",protocol="tcp"}} 1"#),
        r#"tenant_networks{tenant="acme"} 2"#,
        r#"tenant_containers{tenant="acme"} 3"#,
        r#"tenant_router_up{tenant="emca"} 1"#,
        r#"tenant_sent_bytes_total{tenant="acme"} "#,
    ])
    .stdout_lacks("sent_bytes_total{tenant=\"acme\"} 0");

    host.get_container("api").sh("ip link set eth1 down");
    delete_router(&host, "emca");
    let all = list("--json").json();
    assert_eq!(one(&all, "target", "netns:api")["kernel"], "down");
    assert_eq!(one(&all, "target", "netns:twin")["kernel"], "missing");
    has(&[r#"tenant_router_up{tenant="emca"} 0"#]);
    drawn(&host);
}

fn drawn(host: &Host) {
    let graph = host.netpipe("graph --json").json();
    let node = |id: &str| one(&graph["nodes"], "id", id);
    assert_eq!(node("router:h1/acme")["state"], "up");
    assert_eq!(node("router:h1/emca")["state"], "missing");
    assert_eq!(node("network:h1/vault")["parent"], "router:h1/acme");
    assert_eq!(node("network:h1/vault")["about"], "internal, 10.2.0.0/24");
    assert_eq!(node("uplink:h1/lan")["about"], "outbound NAT");
    let web = one(&graph["edges"], "from", "container:h1/netns:web");
    assert_eq!(web["to"], "network:h1/shop");
    assert_eq!(web["publish"], json!(["8080:80/tcp"]));
    assert_eq!(one(&graph["edges"], "to", "router:h1/acme")["state"], "up");
    assert_eq!(one(&graph["edges"], "from", "uplink:h1/lan")["to"], "bridge:h1/br0");
    for format in ["svg", "dot", "mermaid"] {
        let run = host.netpipe(format!("graph --format {format}")).status(0);
        run.stdout_has("emca").stdout_has("outbound NAT").stdout_has("8080:80/tcp");
    }
}

#[test]
fn routed_links_are_shaped() {
    if !needs("tbf") {
        return;
    }
    let host = Host::new();
    let web = host.add_container("web");
    for line in [
        "network add shop --tenant acme --subnet 10.1.0.0/24",
        "attach netns:web net:shop",
        "shape netns:web eth1 --rate 10mbit",
    ] {
        host.netpipe(line).status(0);
    }
    assert!(web.sh("tc qdisc show dev eth1").contains("rate 10Mbit"));
    web.sh("ip link del eth1");
    host.netpipe("check --repair").status(0);
    assert!(web.sh("tc qdisc show dev eth1").contains("rate 10Mbit"));
}

#[track_caller]
fn reaches(host: &Host, way: &str) -> RunOutput {
    host.netpipe(format!("trace {way}")).status(0).stdout_has("reaches: ")
}

#[track_caller]
fn ends(host: &Host, way: &str, why: &str) -> RunOutput {
    host.netpipe(format!("trace {way}")).status(1).stdout_has(why)
}

fn listen(host: &Host, name: &str) -> TcpListener {
    let listen = || TcpListener::bind("0.0.0.0:80").unwrap();
    host.get_container(name).namespaces().run(listen)
}

#[test]
fn trace_follows_open_paths() {
    let host = site();
    // New links take a while before they pass IPv6.
    assert!(host.get_container("web").eventually_reaches("fd01::6"));
    assert!(host.get_container("web").eventually_reaches("2001:db8::1"));
    reaches(&host, "netns:web netns:api").stdout_has("routed within shop");
    reaches(&host, "netns:web fd01::6").stdout_has("to netns:api");
    reaches(&host, "netns:web netns:db").stdout_has("routed from shop to vault");
    reaches(&host, "netns:api 10.1.0.5").stdout_has("to netns:web");
    reaches(&host, "netns:twin 10.1.0.5").stdout_has("to netns:twin");
    reaches(&host, "netns:api www").stdout_has("to netns:web");
    reaches(&host, "netns:api 10.1.0.1").stdout_has("router of acme");
    let out = reaches(&host, "netns:web 203.0.113.1");
    out.stdout_has("routed from shop, NAT to 172.16.192.")
        .stdout_has("to eth0, NAT to 192.168.7.2");
    reaches(&host, "netns:web 2001:db8::1").stdout_has("NAT to fd07::2");
    reaches(&host, "netns:plain 203.0.113.1").stdout_has("br0 to eth0, NAT to 192.168.7.2");

    ends(&host, "host host 8080", "ends at netns:web: nothing listens on port 80");
    let _listeners = [listen(&host, "web"), listen(&host, "plain")];
    for from in ["host", "netns:web", "netns:twin", "netns:plain"] {
        let run = reaches(&host, &format!("{from} 192.168.7.2 8080"));
        run.stdout_has("NAT to 10.1.0.5:80").stdout_has("to netns:web");
    }
    reaches(&host, "netns:api host 8081").stdout_has("to netns:plain");

    host.sh("ip netns exec $(cd /run/netns && echo netpipe-emca-*) nft flush ruleset");
    ends(&host, "netns:twin 192.168.7.9", "the router of tenant `emca` differs from the records");
    host.sh("nft delete table inet netpipe-nat");
    let repair = "hint: netpipe check --repair";
    ends(&host, "host 192.168.7.2 8080", "NAT differs from the records").stdout_has(repair);
    ends(&host, "netns:web 203.0.113.1", "NAT differs from the records").stdout_has(repair);
}

#[test]
fn trace_explains_blocked_paths() {
    let host = site();
    let apart = "tenants are kept apart";
    ends(&host, "netns:api netns:twin", apart).stdout_has("10.1.0.5 is the address of `netns:web`");
    ends(&host, "netns:twin netns:web 80", apart).stdout_has("netpipe trace netns:twin host 8080");
    for from in ["host", "netns:plain"] {
        ends(&host, &format!("{from} netns:api"), "reachable only at published ports");
    }
    ends(&host, "netns:twin 10.1.0.6", "no running container of network `blog` has 10.1.0.6")
        .stdout_has("in tenant `acme`, 10.1.0.6 is the address of `netns:api`");
    let internal = "network `vault` is internal: it has no";
    ends(&host, "netns:db 203.0.113.1", internal).stdout_has("has no outbound access");
    let report = host.netpipe("trace netns:db 203.0.113.1 --json").json();
    let why = report["stop"]["why"].as_str().unwrap();
    assert!(why.contains("it has no outbound access"), "{report}");
    let _service = host.namespaces().run(|| TcpListener::bind("0.0.0.0:22").unwrap());
    ends(&host, "netns:web host 22", "blocked from its own services");
    host.get_container("gateway").sh("ip address add 169.254.9.9/32 dev lo");
    ends(&host, "netns:web 169.254.9.9", "169.254.9.9 is link-local");

    host.sh("ip link set $(ip -o link | grep 'router:.*:acme' | grep -o 'npr[0-9]*') down");
    ends(&host, "netns:web 203.0.113.1", "the uplink of tenant `acme`, is down");
    delete_router(&host, "emca");
    ends(&host, "netns:twin 203.0.113.1", "the router of tenant `emca` is missing");
}

#[test]
fn a_vlan_is_traced_and_drawn() {
    let host = Host::new();
    host.start_ovs();
    for name in ["a", "b", "c"] {
        host.add_container(name);
    }
    for line in [
        "bridge add ovs0",
        "network add old --tenant acme --bridge ovs0 --vlan 10 --subnet 10.1.0.0/24",
        "network add new --tenant acme --subnet 10.2.0.0/24",
        "network add blog --tenant emca --bridge ovs0 --vlan 20 --subnet 10.1.0.0/24",
        "attach netns:a net:old 10.1.0.5/24",
        "attach netns:b net:new 10.2.0.5/24",
        "attach netns:c net:blog 10.1.0.6/24",
    ] {
        host.netpipe(line).status(0);
    }
    assert!(host.get_container("a").eventually_reaches("10.2.0.5"));
    reaches(&host, "netns:a netns:b").stdout_has("VLAN 10").stdout_has("routed from old to new");
    reaches(&host, "netns:b 10.1.0.5").stdout_has("to netns:a");
    ends(&host, "netns:a netns:c", "tenants are kept apart");
    let leg = || one(&host.netpipe("graph --json").json()["edges"], "from", "network:h1/old");
    let up = leg();
    assert_eq!([&up["to"], &up["state"]], ["vlan:h1/ovs0/10", "up"]);
    host.sh(&format!("ip link set {} down", up["ifname"]));
    assert_eq!(leg()["state"], "down");
    ends(&host, "netns:a netns:b", "has no carrier");
}
