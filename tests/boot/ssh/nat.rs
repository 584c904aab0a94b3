//! `fabric add` on a host to which its provider maps a public address.

use super::{set_hostnames, set_up_ssh};
use crate::fabric::boot_hosts;
use crate::release::Release;

const PROVIDER: &str = "table ip provider {
  chain private { type filter hook prerouting priority -300; ip daddr 198.18.1.10 drop; }
  chain inwards { type nat hook prerouting priority -100; ip daddr 198.51.100.1 dnat to 198.18.1.10; }
  chain outwards { type nat hook postrouting priority 100; ip saddr 198.18.1.10 snat to 198.51.100.1; }; }";

/// The firewall of Oracle's images, with one rule of the administrator's.
const CLOSED: &str = "iptables -A INPUT -m conntrack --ctstate ESTABLISHED,RELATED -j ACCEPT
    for open in '-i lo' '-p icmp' '-p tcp --dport 22'; do iptables -A INPUT $open -j ACCEPT; done
    iptables -A INPUT -p tcp --sport 999 -j REJECT; iptables -A INPUT -j REJECT";

fn behind_nat(test: impl FnOnce(&[crate::machine::Machine; 2])) {
    let release = Release::current();
    let (router, hosts) = boot_hosts([Some(&release.program_path()), None]);
    set_hostnames(&hosts);
    set_up_ssh(&hosts);
    let nat = format!("nsenter -t {} -n nft '{PROVIDER}'", router.pid());
    hosts[0].run_on_router(&nat).status(0);
    test(&hosts);
    for host in &hosts {
        host.until("netpipe status");
    }
}

#[test]
fn a_new_fabric_gets_the_public_address_and_rules_for_it() {
    behind_nat(|hosts| {
        let [h1, h2] = hosts;
        h1.sh(CLOSED);
        h2.sh(CLOSED);
        let said = h1
            .run("netpipe fabric add --transport vxlan h2")
            .stderr_has("no host was changed")
            .stderr_has("SSH reports 198.51.100.1 as this host's address; if it belongs")
            .err;
        for (host, rules) in hosts.iter().zip(said.split("the firewall of").skip(1)) {
            for rule in rules.lines().filter(|it| it.contains("iptables")) {
                host.sh(&rule.replace("ADDRESS", "198.18.2.10"));
            }
        }
        h1.run("netpipe fabric add --transport vxlan h2")
            .status(0)
            .stdout_has("with h1 at 198.51.100.1");
        let knock =
            |port| h2.run(&format!("curl -m 5 --local-port {port} 198.51.100.1:7471")).code();
        let refused = Some(7);
        assert_eq!(knock(999), refused);
        assert_ne!(knock(998), refused);
    });
}

#[test]
fn a_fabric_of_one_host_is_moved_by_the_printed_command() {
    behind_nat(|[h1, _]| {
        h1.sh("netpipe fabric init --transport vxlan");
        h1.until("netpipe agent status");
        let command = "netpipe fabric init --advertise 198.51.100.1 --transport vxlan";
        h1.run("netpipe fabric add --transport vxlan h2")
            .stderr_has(&format!("first run: {command}\n"));
        h1.sh(command);
        h1.run("netpipe fabric add --transport vxlan h2").status(0);
    });
}
