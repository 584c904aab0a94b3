//! `fabric upgrade` of a fabric of [the previous release](Release::previous), under traffic.

use super::state::HostStateBaseline;
use super::{RUNS_INSTALLED_PROGRAMS, on_each_host, set_hostnames, set_up_ssh};
use crate::command_output::RunOutput;
use crate::fabric::{JoinMethod, boot_hosts, find_block_commands, run_hosts_page};
use crate::machine::Machine;
use crate::release::{Release, VERSION};

const PAGE: &str = include_str!("../../../docs/hosts.md");

const HEALTHY: &str =
    "netpipe fabric status | grep -c ' voter ' | grep -x 3 && netpipe fabric status";
const AGENT: &str = "systemctl show -P MainPID netpipe-agent";

/// The script that [`break_new_agents`] runs before each start of the agent.
const HOOK: &str = "/run/before-agent";

/// Runs the lines `fault` whenever the agent starts with another program than the host has now.
fn break_new_agents(host: &Machine, fault: &str) {
    let program = host.sh("cp $(type -p netpipe) /old; type -p netpipe");
    host.write(
        HOOK,
        &format!("nft 'table ip test; delete table ip test'\ncmp -s /old {program} || {fault}\n"),
    );
    host.write(
        "/run/systemd/system/netpipe-agent.service.d/test.conf",
        &format!("[Service]\nExecStartPre=+sh {HOOK}\n"),
    );
    host.sh("systemctl daemon-reload");
}

/// Lets a container on each host ping the one on the next host, 50 times a second.
fn start_pings(hosts: &[Machine]) {
    let addresses = on_each_host(hosts, |host| {
        host.until(
            "docker rm -f on-$HOSTNAME >/dev/null; docker run -dit --name on-$HOSTNAME --network shop busybox >/dev/null
            docker inspect -f '{{.NetworkSettings.Networks.shop.IPAddress}}' on-$HOSTNAME",
        )
    });
    for (host, next) in hosts.iter().zip(addresses.iter().cycle().skip(1)) {
        let ping = "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' on-$HOSTNAME) ping -n";
        host.until(&format!("{ping} -c 1 -W 1 {next}"));
        host.sh(&format!(
            ": >/run/ping; systemd-run -q -u ping -p StandardOutput=append:/run/ping {ping} -i 0.02 {next}"
        ));
    }
    pings_are_answered(hosts);
}

/// Waits until each host's ping has had some more answers.
fn pings_are_answered(hosts: &[Machine]) {
    for host in hosts {
        let count = "$(grep -c 'bytes from' /run/ping)";
        let seen = host.until(&format!("echo {count}"));
        host.until(&format!("(({count} > {seen} + 3))"));
    }
}

fn no_ping_was_lost(hosts: &[Machine]) {
    pings_are_answered(hosts);
    for host in hosts {
        let gaps = r#"systemctl stop ping; grep -oP 'bytes from.*icmp_seq=\K[0-9]+' /run/ping | sort -nu |
            awk '$1 != last + 1 {print "lost", last + 1, "to", $1 - 1} {last = $1}'"#;
        host.run(gaps).status(0).stdout("");
    }
}

/// Each refusal comes before the first host is changed.
fn checks_come_first(hosts: &[Machine], old_version: &str) {
    let before = HostStateBaseline::capture(hosts);
    let mut refusals = vec![("--from /netpipe.deb --ssh h3=h2", "is another machine")];
    if old_version != VERSION {
        refusals.push(("", "from a Debian package"));
        refusals.push(("--from /old.deb", "has version"));
    }
    for (options, reason) in refusals {
        let run = hosts[0].run(&format!("! netpipe fabric upgrade {options}"));
        run.status(0).stderr_has(reason).stderr_has("no host was changed");
        before.assert_unchanged_after(reason);
    }
}

/// Asserts that an upgrade fails at the host with this index, which then works as before.
fn stops_at(hosts: &[Machine], nth: usize, fault: &str, options: &str) -> RunOutput {
    let (h1, host, name) = (&hosts[0], &hosts[nth], format!("`h{}`", nth + 1));
    break_new_agents(host, fault);
    let (before, agent) = (HostStateBaseline::capture(&hosts[nth..]), h1.sh(AGENT));
    let run = h1
        .run(&format!("! netpipe fabric upgrade --from /netpipe.deb {options}"))
        .status(0)
        .stderr_has(&format!("cannot upgrade {name}"))
        .stderr_has(&format!("{name} has its earlier programs again"));
    assert_eq!(h1.sh(AGENT), agent);
    h1.until(HEALTHY);
    before.wait_until_restored();
    host.sh(&format!("cmp /old $(type -p netpipe); : >{HOOK}"));
    host.until(RUNS_INSTALLED_PROGRAMS);
    host.until("docker run --rm --network shop busybox ping -c 1 -W 2 db");
    run
}

#[test]
fn upgrade_stops_at_an_unhealthy_host_then_finishes_without_packet_loss() {
    let (release, previous) = (Release::current(), Release::previous());
    let old = previous.program_path();
    let (_router, hosts) = boot_hosts([Some(&old), None, Some(&old)]);
    let [h1, h2, _] = &hosts;
    set_hostnames(&hosts);
    set_up_ssh(&hosts);
    let old_package = previous.build_deb_package();
    h1.copy_in(&old_package, "/old.deb");
    h2.copy_in(&old_package, "/old.deb");
    h2.sh("dpkg -i /old.deb");
    run_hosts_page(&hosts, JoinMethod::Token);
    h1.until(HEALTHY);
    // The router of the page's last container stays for some seconds, and would change the recorded state.
    hosts[2].until("! ip link | grep npr");
    let from = h1.sh("netpipe --version").replace("netpipe ", "");
    let upgraded = |host: &str| format!("upgraded: {host} from {from} to {VERSION}\n");

    release.install(h1);
    h1.copy_in(release.build_deb_package(), "/netpipe.deb");
    checks_come_first(&hosts, &from);

    // The new agent runs, but the tunnel loses large packets.
    let small_mtu = "nft 'table ip test { chain lost { type filter hook input priority 0; \
        udp dport 4789 meta length > 1000 drop; }; }'";
    stops_at(&hosts, 1, small_mtu, "--timeout 1")
        .stdout("")
        .stderr_has("is not healthy")
        .stderr_has("not upgraded: h2, h3, h1");
    // The fabric works, but the host has a new problem. A problem that it had before blocks no upgrade.
    h2.sh("docker run -d --name old -p 8099:80 --network shop busybox false");
    h2.until("docker ps -qf name=old -f status=exited | grep .");
    let closed = "nft 'table ip test { chain closed { type filter hook forward priority 0; policy drop; }; }'";
    stops_at(&hosts, 1, closed, "--timeout 15")
        .stdout("")
        .stderr_has("is not healthy")
        .stderr_has("closed");
    start_pings(&hosts);
    // The new agent does not start.
    stops_at(&hosts, 2, "false", "").stdout(&upgraded("h2")).stderr_has("not upgraded: h3, h1");
    // A host that is rolled back may lose packets until the old agent has rewritten its routers' rules. So only the
    // pings from h1 to h2 count, and new ones start for the last run.
    no_ping_was_lost(&hosts[..1]);
    on_each_host(&hosts[1..], |host| host.sh("systemctl stop ping"));
    start_pings(&hosts);

    h1.copy_in(release.build_archive(), &format!("/netpipe-{VERSION}-linux-amd64.tar.gz"));
    let [(0, unpack), (0, upgrade)] = find_block_commands(PAGE, "h1# tar ")[..] else {
        panic!("the page has other commands");
    };
    let unchanged = format!("unchanged: h2 already runs {VERSION}\n");
    h1.run(&format!("cd /; {unpack}; {upgrade}"))
        .status(0)
        .stdout(&(unchanged + &upgraded("h3") + &upgraded("h1")));
    h1.sh(HEALTHY);
    let versions = "netpipe host list --json | jq -r 'map(.version) | unique[]'";
    assert_eq!(h1.sh(versions), VERSION);
    let checksum = "cksum <$(type -p netpipe)";
    let new = h1.sh(checksum);
    on_each_host(&hosts, |host| {
        assert_eq!(host.sh(checksum), new);
        host.until(RUNS_INSTALLED_PROGRAMS);
        host.until("netpipe check && docker run --rm --network shop busybox ping -c 1 -W 2 db");
        host.assert_no_failed_units();
    });
    h2.sh(&format!("dpkg-query -W netpipe | grep -F {VERSION}; [[ ! -e /usr/local/bin/netpipe ]]"));
    no_ping_was_lost(&hosts);
}
