//! Tenants and NAT beside the host's firewall, and beside direct routes.

use crate::support::{Host, RunOutput, fixtures, needs};

const NETWORKS: [&str; 2] = [
    "network add shop --tenant acme --subnet 10.1.0.0/24 --subnet fd01::/64",
    "network add lab --nat --bridge br0 --subnet 10.2.0.0/24 --subnet fd02::/64",
];

fn host() -> Host {
    let host = Host::new();
    fixtures::create_lan(&host);
    host.sh("echo 0 >/proc/sys/net/ipv4/ip_forward");
    host
}

/// Both networks, each with a container of its name. Returns the warnings.
fn populate(host: &Host) -> String {
    let mut said = NETWORKS.map(|line| host.netpipe(line).status(0).err).concat();
    for (name, port) in [("shop", 8080), ("lab", 8081)] {
        host.add_container(name);
        said += &host.netpipe(format!("attach netns:{name} net:{name} -p {port}:80")).status(0).err;
    }
    said
}

/// Asserts that both containers reach the outside by both families, or by none.
#[track_caller]
fn way_out(host: &Host, expected: bool) {
    let tries = if expected { 300 } else { 1 };
    let answered = host.sh(&format!(
        "for name in shop lab; do for to in 203.0.113.1 2001:db8::1; do
           for try in $(seq {tries}); do
             nsenter --net=/run/netns/$name ping -n -q -c 1 -W 0.2 $to >/dev/null && echo $name $to && break
           done &
         done; done; wait"
    ));
    assert_eq!(answered.lines().count(), if expected { 4 } else { 0 }, "{answered}");
}

/// Nothing listens in the containers, so a connection that gets there is refused.
fn knock(host: &Host, port: u16, seconds: &str) -> RunOutput {
    let connect = format!("timeout {seconds} bash -c ': </dev/tcp/192.168.7.2/{port}'");
    host.get_container("other").try_sh(&connect)
}

fn advice(said: &str) -> Vec<&str> {
    let lines = said.lines();
    let mut all: Vec<_> =
        lines.filter_map(|line| Some(line.split_once("to allow it, run: ")?.1)).collect();
    all.sort_unstable();
    all.dedup();
    all
}

fn doctors_advice(host: &Host) -> Vec<String> {
    let report = host.netpipe("doctor --json").json();
    let checks = report.as_array().unwrap().iter();
    let checks = checks.filter(|check| check["check"] == "firewall");
    let mut all: Vec<_> = checks.map(|check| check["fix"].as_str().unwrap().to_owned()).collect();
    all.sort_unstable();
    all
}

/// Runs iptables of one flavour for both families, with each of these arguments.
fn tables(host: &Host, flavour: &str, lines: &[&str]) {
    let commands = lines.iter().map(|line| format!("$it-{flavour} -w 60 {line}\n"));
    let commands: String = commands.collect();
    host.sh(&format!("set -e; for it in iptables ip6tables; do {commands} done"));
}

/// FORWARD as Docker and ufw leave it.
const DOCKER_AND_UFW: [&str; 11] = [
    "-N DOCKER-USER",
    "-N ufw-before-forward",
    "-N ufw-user-forward",
    "-N ufw-reject-forward",
    "-A DOCKER-USER -j RETURN",
    "-A FORWARD -j DOCKER-USER",
    "-A FORWARD -j ufw-before-forward",
    "-A FORWARD -j ufw-reject-forward",
    "-A ufw-before-forward -m conntrack --ctstate RELATED,ESTABLISHED -j ACCEPT",
    "-A ufw-before-forward -j ufw-user-forward",
    "-P FORWARD DROP",
];

fn only_the_policy_is_overridden(flavour: &str) {
    if !needs("iptables") {
        return;
    }
    let host = host();
    tables(&host, flavour, &DOCKER_AND_UFW);
    let said = populate(&host);
    assert!(advice(&said).is_empty(), "{said}");
    way_out(&host, true);
    knock(&host, 8080, "60").stderr_has("refused");
    for chain in ["DOCKER-USER", "FORWARD", "ufw-user-forward"] {
        tables(&host, flavour, &[&format!("-I {chain} -o eth0 -j DROP")]);
        way_out(&host, false);
        tables(&host, flavour, &[&format!("-D {chain} -o eth0 -j DROP")]);
    }
    // An appended rule takes effect once netpipe's rules are last again.
    tables(&host, flavour, &["-A FORWARD -o eth0 -j DROP"]);
    host.netpipe("check").status(1).stdout_has("netpipe:nat:");
    host.netpipe("check --repair").status(0);
    way_out(&host, false);
    tables(&host, flavour, &["-D FORWARD -o eth0 -j DROP"]);
    way_out(&host, true);

    // `ufw default reject routed`
    tables(&host, flavour, &["-A ufw-reject-forward -j REJECT"]);
    let fixes = doctors_advice(&host);
    for fix in [
        "ufw route allow in on npr+ from 172.16.192.0/18",
        "ufw route allow out on npr+ to fd6e:6574:7069:7065::/64",
        "ufw route allow in on br0 from fd02::/64",
        "ufw route allow out on br0 to 10.2.0.0/24",
    ] {
        assert!(fixes.iter().any(|one| one == fix), "{fix}: {fixes:#?}");
    }
    let accept = "-A ufw-user-forward -m conntrack --ctstate DNAT -j ACCEPT";
    tables(&host, flavour, &[accept]);
    let fixes = doctors_advice(&host);
    assert!(!fixes.iter().any(|fix| fix.contains("allow out")), "{fixes:#?}");
}

#[test]
fn nat_overrides_only_the_policy_of_docker_and_ufw_on_nf_tables() {
    only_the_policy_is_overridden("nft");
}

#[test]
fn nat_overrides_only_the_policy_of_docker_and_ufw_on_legacy_iptables() {
    only_the_policy_is_overridden("legacy");
}

#[test]
fn a_foreign_drop_policy_blocks_traffic_until_the_suggested_fix_is_run() {
    if !needs("iptables") {
        return;
    }
    let host = host();
    host.sh("nft 'table inet mine { chain crossing { type filter hook forward priority 0; policy drop; }; }'");
    let said = populate(&host);
    let fixes = advice(&said);
    assert_eq!(doctors_advice(&host), fixes);
    let (ports, out): (Vec<&str>, Vec<&str>) =
        fixes.iter().partition(|fix| fix.contains("ct status dnat"));
    way_out(&host, false);
    host.sh(&out.join("\n"));
    way_out(&host, true);
    assert_eq!(knock(&host, 8080, "0.3").code(), Some(124));
    assert_eq!(ports.len(), 4, "{said}");
    host.sh(&ports.join("\n"));
    for port in [8080, 8081] {
        knock(&host, port, "60").stderr_has("refused");
    }
    assert_eq!(doctors_advice(&host), [""; 0]);

    // As nftables.service saves and loads the rules, on the host and in a router.
    host.sh(r#"set -e; for place in /proc/self/ns/net /run/netns/netpipe-acme-*; do
        nsenter --net=$place sh -ec 'saved=$(nft list ruleset); nft flush ruleset; echo "$saved" | nft -f -'
        done"#);
    host.netpipe("check").status(0);
    way_out(&host, true);

    host.sh(
        "nft 'table inet firewalld { chain filter_FORWARD { type filter hook forward priority 10; \
         ct state established,related accept; ct status dnat accept; reject; }; }'",
    );
    let said = host.netpipe(NETWORKS[0]).status(0).err;
    let rule = "--policy=netpipe-last --add-rich-rule='rule family=ipv4 source address=172.16.192.0/18 accept'";
    assert!(said.contains(rule) && advice(&said).len() == 2, "{said}");
}

#[test]
fn forwarding_lasts_while_routes_or_networks_need_it() {
    if !needs("iptables") {
        return;
    }
    let host = host();
    let switches = || host.sh("cd /proc/sys/net; grep . ipv?/conf/*/*forwarding");
    let before = switches();
    let routes = |verb: &str| {
        for (subnet, via) in [("10.9.0.0/24", "192.168.7.9"), ("fd09::/64", "fd07::9")] {
            let via = if verb == "add" { format!(" via {via}") } else { String::new() };
            host.netpipe(format!("direct-route {verb} {subnet}{via}")).status(0);
        }
    };
    routes("add");
    populate(&host);
    let both = switches();
    for subnet in ["10.9.0.0/24", "fd09::/64"] {
        let steps = host.netpipe(format!("direct-route del {subnet} --dry-run")).status(0).out;
        assert!(!steps.contains("forwarding"), "{steps}");
    }
    routes("del");
    assert_eq!(switches(), both);
    host.netpipe("check").status(0);
    way_out(&host, true);

    routes("add");
    for name in ["shop", "lab"] {
        host.netpipe(format!("detach netns:{name}")).status(0);
        host.netpipe(format!("network del {name}")).status(0);
    }
    host.netpipe("check").status(0);
    routes("del");
    assert_eq!(switches(), before);
    assert!(!host.state_dir().join("nat").exists());
}

/// A rule for Docker's own subnets, and a ban of fail2ban's at the container's port.
const FOR_DOCKER: [[&str; 2]; 2] = [
    [
        "-A DOCKER-USER -s 10.0.0.0/8 -j RETURN",
        "-A DOCKER-USER -p tcp --syn -d 172.17.0.0/16 -j DROP",
    ],
    [
        "-A DOCKER-USER -p tcp --dport 443 -j DROP",
        "-A DOCKER-USER -s 192.168.7.0/24 -p tcp -m multiport --dports 80,443 -j DROP",
    ],
];

#[test]
fn a_rule_that_guards_only_dockers_ports_is_reported() {
    if !needs("iptables") {
        return;
    }
    let missed = "a rule in chain `DOCKER-USER` guards the ports of Docker's bridges, but not a tenant's port 8080/tcp";
    for flavour in ["nft", "legacy"] {
        let host = host();
        tables(&host, flavour, &DOCKER_AND_UFW);
        let run = |rule: &str| host.sh(&format!("iptables-{flavour} -w 60 {rule}"));
        run("-F DOCKER-USER");
        run(FOR_DOCKER[0][1]);
        assert_eq!(populate(&host).matches(missed).count(), 1);
        for [harmless, guard] in FOR_DOCKER {
            run("-F DOCKER-USER");
            run(harmless);
            assert_eq!(doctors_advice(&host), [""; 0]);
            run(guard);
            host.netpipe("doctor").stdout_has(missed);
            knock(&host, 8080, "60").stderr_has("refused");

            let [fix] = doctors_advice(&host).try_into().unwrap();
            let words = fix.split('`').nth(1).unwrap();
            run(&format!("-A DOCKER-USER {words} -j DROP"));
            assert_eq!(knock(&host, 8080, "0.3").code(), Some(124));
            assert_eq!(doctors_advice(&host), [""; 0]);
        }
    }
}
