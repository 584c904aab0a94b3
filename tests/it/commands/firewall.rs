//! The rules that let bridged traffic pass Docker's firewall: one per family and bridge, removed
//! with the last attachment.

use crate::support::{Container, Host, fixtures, needs};

const RULE: &str = "-A FORWARD -i br0 -o br0 -m comment --comment \"netpipe:br0\" -j ACCEPT\n";

const LOSE: &str = "iptables -D FORWARD -i br0 -o br0 -m comment --comment netpipe:br0 -j ACCEPT";

fn pair() -> (Host, Container, Container) {
    let host = Host::new();
    fixtures::add_docker_firewall(&host);
    let (blue, red) = (host.add_container("blue"), host.add_container("red"));
    (host, blue, red)
}

fn has_rules(host: &Host) -> [bool; 2] {
    ["iptables", "ip6tables"]
        .map(|program| host.sh(&format!("{program} -S FORWARD")).contains(RULE))
}

#[test]
fn traffic_of_both_families_passes_dockers_drop_policy() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, blue, red) = pair();
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24 fd00::5/64").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24 fd00::6/64").status(0);
    assert_eq!(has_rules(&host), [true, true]);
    assert!(blue.eventually_reaches("10.0.0.6") && blue.eventually_reaches("fd00::6"));
    assert!(red.eventually_reaches("10.0.0.5") && red.eventually_reaches("fd00::5"));
    let rules = host.sh("iptables -S; ip6tables -S");
    assert_eq!(rules.matches("netpipe:br0").count(), 2, "{rules}");
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(has_rules(&host), [true, true]);
    host.netpipe("detach netns:red").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn no_firewall_leaves_traffic_blocked_by_dockers_drop_policy() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, blue, _red) = pair();
    host.netpipe("attach netns:blue br0 10.0.0.5/24 --no-firewall").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24 --no-firewall").status(0);
    assert_eq!(has_rules(&host), [false, false]);
    assert!(!blue.reaches("10.0.0.6"));
    assert_eq!(host.netpipe("check").code(), Some(0));
}

#[test]
fn a_host_without_a_drop_policy_gets_no_rule() {
    let host = Host::new();
    host.add_container("blue");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    assert_eq!(host.sh("nft list ruleset"), "");
}

#[test]
fn a_foreign_rule_is_kept() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, ..) = pair();
    host.sh("iptables -I DOCKER-USER -i br0 -o br0 -j ACCEPT");
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn administrators_drop_rules_take_precedence() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, blue, _red) = pair();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.sh("iptables -A FORWARD -i br0 -p icmp -j DROP");
    host.netpipe("check")
        .status(1)
        .stdout_has("a firewall rule is missing: iptables -A FORWARD -i br0");
    // The next attach moves netpipe's rule behind that rule, and leaves it there even if it fails.
    let line = "attach netns:red br0 10.0.0.6/24";
    let failing = host.command(line).env("NETPIPE_FAULT", "fail:3");
    assert_ne!(failing.run().code(), Some(0));
    assert_eq!(has_rules(&host), [true, true]);
    host.netpipe(line).status(0);
    host.netpipe("check").status(0);
    assert!(!blue.reaches("10.0.0.6"));
    host.sh("iptables -D FORWARD -i br0 -p icmp -j DROP");
    assert!(blue.eventually_reaches("10.0.0.6"));
    host.sh("iptables -I DOCKER-USER -s 10.0.0.0/24 -j DROP");
    assert!(!blue.reaches("10.0.0.6"));
    host.netpipe("check").status(0);
}

#[test]
fn a_rule_of_an_earlier_netpipe_is_removed_with_the_last_attachment() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, ..) = pair();
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.sh(LOSE);
    host.sh(&LOSE.replace("-D FORWARD", "-I DOCKER-USER"));
    host.netpipe("check").status(0);
    host.netpipe("detach netns:blue").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_lost_rule_is_drift_and_repaired() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, ..) = pair();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    let before = host.snapshot();
    host.sh(LOSE);
    host.netpipe("check").status(1).stdout_has("a firewall rule is missing: iptables");
    host.netpipe("check --repair").status(0);
    before.assert_same(&host.snapshot());
}

#[test]
fn a_bridge_with_nf_call_iptables_gets_the_rule_too() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, blue, _red) = pair();
    host.sh("echo 0 > /proc/sys/net/bridge/bridge-nf-call-iptables");
    host.sh("echo 0 > /proc/sys/net/bridge/bridge-nf-call-ip6tables");
    host.sh("ip link add br0 address 02:00:00:00:00:01 type bridge nf_call_iptables 1");
    host.sh("ip link set br0 up");
    let before = host.snapshot();
    host.netpipe("attach netns:blue br0 10.0.0.5/24 fd00::5/64").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24 fd00::6/64").status(0);
    assert_eq!(has_rules(&host), [true, false]);
    assert!(blue.eventually_reaches("10.0.0.6") && blue.eventually_reaches("fd00::6"));
    let attached = host.snapshot();
    host.sh(LOSE);
    assert!(!blue.reaches("10.0.0.6"));
    host.netpipe("check").status(1).stdout_has("a firewall rule is missing: iptables");
    host.netpipe("check --repair").status(0);
    attached.assert_same(&host.snapshot());
    let report = host.netpipe("doctor --json").status(0).json();
    let families: Vec<_> = report
        .as_array()
        .unwrap()
        .iter()
        .filter(|check| check["check"].as_str().unwrap().starts_with("firewall IPv"))
        .collect();
    let detail = |nth: usize| families[nth]["detail"].as_str().unwrap();
    assert!(detail(0).contains("by their own setting: br0;"), "{report}");
    assert!(detail(1).contains("br_netfilter is off"), "{report}");
    host.netpipe("detach netns:blue").status(0);
    host.netpipe("detach netns:red").status(0);
    before.assert_same(&host.snapshot());
}

/// Docker's chains in the legacy tables, and a directory for a program that is to be found
/// before the real ip6tables-legacy.
fn legacy(script: &str) -> (Host, String) {
    use std::os::unix::fs::PermissionsExt;
    let (host, _, _) = pair();
    host.sh("for program in iptables ip6tables; do \
         $program -w 10 -P FORWARD ACCEPT && $program -w 10 -F && $program -w 10 -X && \
         $program-legacy -w 10 -P FORWARD DROP || exit 1; done");
    let place = host.directory().join("programs");
    std::fs::create_dir(&place).unwrap();
    let program = place.join("ip6tables-legacy");
    let script = format!("#!/bin/sh\n{script}\nexec /usr/sbin/ip6tables-legacy \"$@\"\n");
    std::fs::write(&program, script).unwrap();
    std::fs::set_permissions(&program, std::fs::Permissions::from_mode(0o755)).unwrap();
    let path = std::env::var("PATH").unwrap();
    (host, format!("{}:{path}", place.display()))
}

const BOTH: &str = "attach netns:blue br0 10.0.0.5/24 fd00::5/64";
const LEGACY: &str = "iptables-legacy -w 10 -S; ip6tables-legacy -w 10 -S";

#[test]
fn a_failed_ipv6_rule_rolls_back_the_ipv4_rule() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, path) = legacy("case \"$*\" in *' -A '*) echo no >&2; exit 4;; esac");
    host.add_container("blue");
    let before = host.sh(LEGACY);
    host.command(BOTH)
        .env("PATH", &path)
        .run()
        .status(1)
        .stderr_has("ip6tables-legacy")
        .stderr_has("): no\n");
    assert_eq!(host.sh(LEGACY), before);
    host.netpipe(BOTH).status(0);
    assert_eq!(host.sh(LEGACY).matches("netpipe:br0").count(), 2);
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(host.sh(LEGACY), before);
}

#[test]
fn iptables_runs_in_its_own_process_group_to_survive_ctrl_c() {
    if !needs("br_netfilter") {
        return;
    }
    // A terminal sends the signal to the whole process group.
    let (host, path) = legacy(
        "group() { cut -d' ' -f5 /proc/$1/stat; }\n\
         [ $(group $$) != $(group $PPID) ] || exit 130",
    );
    host.add_container("blue");
    host.command(BOTH).env("PATH", &path).run().status(0);
    assert_eq!(host.sh(LEGACY).matches("netpipe:br0").count(), 2);
    host.command("detach netns:blue").env("PATH", &path).run().status(0);
}

#[test]
fn a_tunnel_alone_does_not_keep_the_bridges_rule() {
    if !needs("br_netfilter") || !needs("vxlan") {
        return;
    }
    let (host, _blue, _red) = pair();
    host.sh("ip link add up0 type veth peer name up1 && ip link set up0 up && \
         ip address add 192.0.2.1/24 dev up0");
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0);
    host.netpipe("tunnel add vxlan vx0 --vni 7 --remote 192.0.2.2 --bridge br0").status(0);
    assert_eq!(has_rules(&host), [true, true]);
    host.netpipe("detach netns:blue --dry-run").status(0).stdout_has("netpipe:br0");
    host.netpipe("detach netns:blue").status(0);
    assert_eq!(has_rules(&host), [false, false]);
    host.netpipe("tunnel del vx0").status(0);
    host.netpipe("gc").status(0).stdout("nothing to collect\n");
}

#[test]
fn reading_the_legacy_tables_without_their_save_program_takes_no_lock() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, path) = legacy("");
    let lock = host.directory().join("xtables.lock");
    let call = host.command("doctor --all").env("PATH", &path);
    call.env("XTABLES_LOCKFILE", lock.to_str().unwrap())
        .run()
        .stdout_has("FORWARD policy DROP (legacy)\nstore ");
    assert!(!lock.exists());
}

#[test]
fn attach_trace_and_doctor_suggest_the_same_fix_until_it_is_applied() {
    if !needs("br_netfilter") {
        return;
    }
    let (host, blue, _red) = pair();
    host.netpipe("attach netns:blue br0 10.0.0.5/24").status(0).stderr("");
    host.sh("nft 'table inet mine { chain crossing { \
         type filter hook forward priority 0; counter drop; }; }'");
    let fix = r#"nft 'insert rule inet mine crossing iifname "br0" oifname "br0" accept'"#;
    host.netpipe("attach netns:red br0 10.0.0.6/24").status(0).stderr_has(fix);
    host.netpipe("trace netns:blue netns:red").status(1).stdout_has(fix);
    host.netpipe("doctor").stdout_has(fix);
    host.sh(fix);
    assert!(blue.eventually_reaches("10.0.0.6"));
    assert!(!host.netpipe("doctor").out.contains("inet mine"));
    host.netpipe("detach netns:red").status(0);
    host.netpipe("attach netns:red br0 10.0.0.6/24").status(0).stderr("");
}

fn drop_in(host: &Host, family: &str, hook: &str) {
    host.sh(&format!(
        "nft 'table {family} mine {{ chain {hook} {{ type filter hook {hook} priority 0; policy drop; }}; }}'"
    ));
}

#[test]
fn suggested_fix_never_opens_all_bridges() {
    let host = Host::new();
    drop_in(&host, "bridge", "forward");
    let said = host.netpipe("bridge add br0").status(0).err;
    assert!(said.contains("for the ports of `br0` alone"), "{said}");
    assert!(!said.contains("insert rule"), "{said}");
}

#[test]
fn suggested_tunnel_rules_allow_only_its_peers_or_underlay() {
    if !needs("iptables") {
        return;
    }
    let host = Host::new();
    fixtures::create_lan(&host);
    drop_in(&host, "inet", "input");
    drop_in(&host, "inet", "output");
    let add = "tunnel add vxlan vx7 --vni 7 --local 192.168.7.2";
    let said = host.netpipe(add).status(0).err;
    assert!(!said.contains("to allow it"), "{said}");
    host.netpipe("tunnel peer add vx7 192.168.7.9")
        .status(0)
        .stderr_has("input ip saddr 192.168.7.9 udp dport 4789 accept");
    host.netpipe("tunnel add vxlan vx8 --vni 8 --group 239.1.1.1 --dev eth0")
        .status(0)
        .stderr_has("input iifname \"eth0\" udp dport 4789 accept")
        .stderr_has("output oifname \"eth0\" udp dport 4789 accept");
}
