//! Containers that are connected at their start find each other by name.

use std::fs;

use super::table::PrivateHookFixture;
use crate::dhcp::server::LoggingProcess;

/// Starts a container in the network `lan`.
fn run(site: &PrivateHookFixture, name: &str, options: &str) {
    let line = format!("run -d --device netpipe/net=lan --name {name} {options} local/busybox");
    site.docker(&line.split_whitespace().collect::<Vec<_>>()).status(0);
}

#[track_caller]
fn sh(site: &PrivateHookFixture, name: &str, script: &str) -> String {
    let words = ["exec", name, "timeout", "60", "sh", "-c", script];
    site.docker(&words).status(0).out
}

/// netpipe writes only the engine's own resolv.conf, and only if the user has chosen no DNS servers.
fn the_files_of_others_stay(site: &PrivateHookFixture) {
    let (own, link) = (site.host.directory().join("own"), site.host.directory().join("link"));
    fs::write(&own, "").unwrap();
    std::os::unix::fs::symlink(&own, &link).unwrap();
    let three = ["hosts", "hostname", "resolv.conf"];
    let three = three.map(|name| format!("-v {}:/etc/{name}:ro", link.display()));
    for (name, options) in [
        ("given", "--dns 8.8.8.8 --dns 8.8.4.4"),
        ("not", "--label netpipe.dns=false"),
        ("mounted", &three.join(" ")),
    ] {
        run(site, name, &format!("--network none {options}"));
        let told = sh(site, name, "cat /etc/resolv.conf; ip -o address");
        assert!(
            told.contains("inet 10.7.0.") && !told.contains("nameserver 10.7"),
            "{name}: {told}"
        );
    }
    assert_eq!(fs::read(&own).unwrap(), b"");
}

fn dockers_names_are_found_too(site: &PrivateHookFixture) {
    site.docker(&["network", "create", "--subnet", "10.8.0.0/24", "own"]).status(0);
    run(site, "app", "--network own --network-alias service");
    let listed = "until grep -q 10.7.0.1 /etc/resolv.conf; do usleep 9000; done; grep ^names /etc/resolv.conf";
    let servers = sh(site, "app", listed);
    assert_eq!(servers, "nameserver 10.7.0.1\nnameserver 127.0.0.11\n");
    // By now, Docker no longer rewrites this container's resolv.conf.
    site.docker(&["network", "connect", "own", "web"]).status(0);
    for name in ["app", "web"] {
        let told = sh(site, name, "nslookup -type=a service.; nslookup -type=a db.");
        assert!(told.contains("10.8.0.2") && told.contains("10.7.0.2"), "{name}: {told}");
    }
    site.netpipe("detach app").status(0);
    let servers = sh(site, "app", "grep ^names /etc/resolv.conf");
    assert_eq!(servers, "nameserver 127.0.0.11\n");
}

/// The services are attached by a device and by `attach`, in a network without a tenant or NAT.
fn services_of_compose_are_found(site: &PrivateHookFixture, agent: &LoggingProcess) {
    let of = |service: &str| {
        let label = "--label com.docker.compose";
        format!("--network none {label}.service={service} {label}.config-hash=1")
    };
    run(site, "shop-cache-1", &of("cache"));
    agent.wait_for_line("attached: shop-cache-1 eth1 lan");
    let line = format!("run -d --name shop-queue-1 {} local/busybox", of("queue"));
    site.docker(&line.split(' ').collect::<Vec<_>>()).status(0);
    site.netpipe("attach shop-queue-1 net:lan").status(0);
    let both = "until ping -c 1 cache && ping -c 1 queue; do usleep 50000; done";
    sh(site, "web", both);
    site.netpipe("detach shop-cache-1").status(0);
    agent.wait_for_line("detached: shop-cache-1 eth1 lan");
}

fn the_agents_line_goes_with_the_last_link_to_it(
    site: &PrivateHookFixture,
    mut agent: LoggingProcess,
) {
    let is_listed = |name: &str| sh(site, name, "cat /etc/resolv.conf").contains("server 10.7.0.1");
    let file = site.host.directory().join("topology.yaml");
    let apply = |attachments: &str| {
        let text = format!("version: 1\nname: more\nattachments: {{{attachments}}}\n");
        fs::write(&file, text).unwrap();
        site.netpipe(&format!("apply --prune -f {}", file.display())).status(0);
    };
    apply("web: [{link: br7, ifname: more, address: 10.7.0.99/24, same-subnet: true}]");
    site.netpipe("detach web np0").status(0);
    assert!(is_listed("web"));
    apply("");
    assert!(!is_listed("web"));

    run(site, "moved", "--network none");
    assert!(is_listed("moved"));
    site.netpipe("attach moved br9 -i eth1 10.19.0.5/24 --exact").status(0);
    assert!(!is_listed("moved"));

    // Kill a detach after its first step, for `gc` to finish. A running agent would finish it first.
    agent.kill();
    let call = site.host.command("detach db").inject_fault("kill:1");
    call.env("NETPIPE_ENGINE", &site.engine.url).run();
    site.netpipe("gc --dry-run").status(0);
    assert!(is_listed("db"));
    site.netpipe("gc").status(0);
    assert!(!is_listed("db"));
}

#[test]
fn resolv_conf_lists_the_networks_servers_without_netpipes_dns() {
    let site = PrivateHookFixture::new(None);
    let set = |options: &str| {
        let line = format!("network add lan --bridge br7 --subnet 10.7.0.0/24 --exact {options}");
        site.netpipe(&line).status(0);
    };
    let servers = |name| sh(&site, name, "sed -n 's/^nameserver //p' /etc/resolv.conf");
    run(&site, "early", "--network none");
    let engines = servers("early");

    set("--dns 10.7.0.53 --mtu 1400");
    run(&site, "device", "--network none");
    run(&site, "given", "--network none --dns 192.0.2.9");
    let line = "run -d --name attached --network none local/busybox";
    site.docker(&Vec::from_iter(line.split(' '))).status(0);
    site.netpipe("attach attached lan").status(0);
    let members = ["early", "device", "attached"];
    assert_eq!(members.map(servers), ["10.7.0.53\n"; 3]);
    for name in members {
        assert!(sh(&site, name, "ip link").contains("mtu 1400"), "{name}");
    }

    set("--dns 10.7.0.54,10.7.0.55");
    assert_eq!(members.map(servers), ["10.7.0.54\n10.7.0.55\n"; 3]);
    assert_eq!(servers("given"), "192.0.2.9\n");
    site.netpipe("detach attached").status(0);
    set("");
    assert_eq!(members.map(servers), [engines.as_str(); 3]);
}

#[test]
fn container_queries_the_agents_dns_server_first() {
    let site = PrivateHookFixture::new(None);
    site.netpipe("bridge add br7 --address 10.7.0.1/24").status(0);
    let call = site.host.command("agent").env("NETPIPE_ENGINE", &site.engine.url);
    let agent = LoggingProcess::start(call.env("NETPIPE_LOG", "netpipe=info"));
    agent.wait_for_line("DNS is answered");
    // An unusual network name must not invalidate the other networks' devices.
    for (nth, name) in (1..).zip(["dmz_", "_dmz", "label"]) {
        let added = site.netpipe(&format!("network add {name} --subnet 10.{nth}.0.0/24"));
        added.status(0).stderr_has("gets no device");
    }
    site.netpipe("network add 10g --bridge br8 --subnet 10.9.0.0/24").status(0);
    run(&site, "db", "--network none");
    run(&site, "web", "--dns-search home.test");
    // The container keeps its search list and options, after the agent's domain.
    let told = sh(&site, "web", "cat /etc/resolv.conf; ping -c 1 db");
    assert!(told.contains("search netpipe.internal home.test\n"), "{told}");
    assert!(told.contains("(10.7.0.2)") && !told.contains("ndots:0"), "{told}");
    let told = sh(&site, "web", "nslookup -type=a db; nslookup -type=a no.netpipe.internal; true");
    assert!(told.contains("db.netpipe.internal\nAddress: 10.7.0.2"), "{told}");
    assert!(told.contains("no.netpipe.internal: NXDOMAIN"), "{told}");
    let no_dns = |verb: &str| format!("exec web -- ip rule {verb} ipproto udp dport 53 prohibit");
    site.netpipe(&no_dns("add")).status(0);
    site.netpipe("trace web db").status(1).stdout_has("it cannot resolve `db`");
    site.netpipe(&no_dns("del")).status(0);
    site.netpipe("trace web db").status(0);
    services_of_compose_are_found(&site, &agent);
    the_files_of_others_stay(&site);
    dockers_names_are_found_too(&site);
    let published =
        ["run", "--rm", "-p", "53:53/udp", "-p", "53:53", "--device", "netpipe/net=10g"];
    site.docker(&[&published[..], &["local/busybox", "true"]].concat()).status(0);
    the_agents_line_goes_with_the_last_link_to_it(&site, agent);
}
