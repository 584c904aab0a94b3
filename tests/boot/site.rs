//! docs/site.md and README's first screen, on four machines with nginx and PostgreSQL.
//!
//! Each tenant has a witness on each host, which broadcasts a mark and records all frames that reach it.
//! With NETPIPE_TEST_INSTALL, h1 installs that release's archive, package or directory of programs.

use std::env;
use std::path::PathBuf;

use crate::checkout::{self, require_env_var};
use crate::fabric::{boot_hosts, find_block_commands};
use crate::machine::Machine;
use crate::needs;
use crate::readme::install_compose;
use crate::release::{Release, install_by_the_manual};
use crate::ssh::{on_each_host, set_hostnames, set_up_ssh};

const GUIDE: &str = include_str!("../../docs/site.md");
const README: &str = include_str!("../../README.md");
const TENANTS: [&str; 2] = ["acme", "emca"];

/// A machine with tagged links in both tenants' VLANs, at the other end of h1's `eth1`.
const PLUG_MACHINE: &str = "ip netns add machine
    ip link add eth1 up type veth peer lan netns machine
    ip -n machine link set lan up
    for id in 10 20; do
      ip -n machine link add link lan vlan$id up type vlan id $id
    done
    ip -n machine address add 10.0.0.210/24 dev vlan10
    ip -n machine route add default via 10.0.0.1";

#[test]
fn the_guide_runs_and_hosts_are_added_renumbered_removed_and_rebooted() {
    if !(needs("vlan_filtering") && needs("gre") && needs("nftables")) {
        return;
    }
    let (_router, hosts) = boot_hosts([None; 4]);
    let [h1, h2, h3, h4] = &hosts;
    set_up_ssh(&hosts);
    set_hostnames(&hosts);
    on_each_host(&hosts, install_applications);
    install_netpipe(&hosts);

    create_the_site(&hosts);
    assert_serves(&[h1, h2], h3);
    assert_witnesses_hear(&[(1, h1), (2, h2), (3, h3)]);

    let [(0, add), (1, leave)] = find_block_commands(GUIDE, "fabric add h4")[..] else {
        panic!("the guide changes other hosts");
    };
    h1.run_slow(add).status(0).stdout_has("added: h4");
    start_witnesses(h4, 4);
    start_readmes_project(h4);
    assert_witnesses_hear(&[(1, h1), (2, h2), (3, h3), (4, h4)]);

    h3.sh("ifdown eth0; sed -i 's/198.18.3.10/198.18.3.11/' /etc/network/interfaces; ifup eth0");
    assert_witnesses_hear(&[(1, h1), (2, h2), (3, h3), (4, h4)]);
    assert_serves(&[h1, h2], h3);

    h1.until("netpipe fabric status");
    assert_no_foreign_frames(h2);
    // On one processor, the hand-over to a new manager can outlast the command.
    h2.until(leave);
    assert_gets_no_gre(h2, h1);

    let (_, limit) = find_block_commands(GUIDE, "--rate")[0];
    h1.run_slow(limit).status(0);

    let left = [(1, h1), (3, h3), (4, h4)];
    std::thread::scope(|scope| {
        for (_, host) in left {
            scope.spawn(|| host.reboot());
        }
    });
    assert_witnesses_hear(&left);
    assert_serves(&[h1], h3);
    for (_, host) in left {
        assert_only_emca_is_limited(host);
    }

    lead_a_vlan_to_a_machine(&hosts);
    for (_, host) in left {
        host.until("netpipe status");
        assert_no_foreign_frames(host);
    }
}

fn install_applications(host: &Machine) {
    install_compose(host);
    host.copy_in(require_env_var("NETPIPE_TEST_APPS"), "/apps.tar");
    host.sh(include_str!("tutorial-images.sh"));
    host.sh(
        r#"docker commit -c 'CMD ["nginx", "-g", "daemon off;"]' $(docker create nginx:1 true) nginx
        docker container prune -f"#,
    );
    host.write("/site/witness.sh", include_str!("site-witness.sh"));
    for name in ["compose.yaml", "acme.env", "emca.env"] {
        let example = format!("{}/examples/compose/site/{name}", checkout::REPO_ROOT);
        host.copy_in(example, &format!("/site/{name}"));
    }
}

/// Installs netpipe on h1, from where `fabric add` copies it.
fn install_netpipe(hosts: &[Machine; 4]) {
    if let Some(path) = env::var_os("NETPIPE_TEST_INSTALL").filter(|path| !path.is_empty()) {
        install_by_the_manual(&hosts[0], &PathBuf::from(path));
        return;
    }

    Release::current().install(&hosts[0]);
    // Unlike a release, a debug build needs its libraries in the sidecar's image.
    on_each_host(hosts, |host| drop(host.sh("docker tag apps busybox")));
}

/// Runs the guide's block that contains `piece`.
fn run_block(hosts: &[Machine], piece: &str) {
    for (nth, line) in find_block_commands(GUIDE, piece) {
        hosts[nth].run_slow(&format!("cd /site; {line}")).status(0);
    }
}

fn create_the_site(hosts: &[Machine; 4]) {
    let [h1, h2, h3, _] = hosts;
    let commands = |page| find_block_commands(page, "--transport gre h2 h3");
    for ((_, of_guide), (_, of_readme)) in commands(GUIDE).iter().zip(commands(README)) {
        assert_eq!(of_guide.replace(" --subnet 10.0.0.0/24", ""), of_readme);
    }
    run_block(hosts, "--transport gre h2 h3");
    run_block(hosts, "acme.env up");
    for (host, number) in [h1, h2, h3].into_iter().zip(1..) {
        start_witnesses(host, number);
    }
    run_block(hosts, "--name acme-db");

    for tenant in TENANTS {
        for host in [h1, h2] {
            host.sh(&format!(
                "docker exec {tenant}-web-1 sh -c 'echo {tenant} >/usr/share/nginx/html/index.html'"
            ));
        }
        h1.until(&format!(
            r#"docker exec {tenant}-web-1 psql -h db -U postgres -c "create table owner as select '{tenant}'""#
        ));
    }
    for (nth, line) in find_block_commands(GUIDE, "h1# curl") {
        hosts[nth].until(line);
    }
}

fn start_readmes_project(host: &Machine) {
    let (_, rest) = README.split_once("```yaml\n").unwrap();
    host.write("/shop/compose.yaml", rest.split_once("```").unwrap().0);
    host.sh("cd /shop; docker compose up -d
        docker exec shop-web-1 sh -c 'echo acme >/usr/share/nginx/html/index.html'");
    host.until("docker exec shop-web-1 psql -h db -U postgres -Atc 'table owner' | grep -x acme");
    host.until("curl -fsS -m 5 localhost:8080 | grep -x acme");
}

/// Asserts that each tenant's web servers and database reach each other by name, and that the ports
/// answer.
fn assert_serves(web_hosts: &[&Machine], db_host: &Machine) {
    for (tenant, port) in TENANTS.into_iter().zip(8080..) {
        let is_own = format!("grep -x {tenant}");
        for host in web_hosts {
            host.until(&format!(
                "docker exec {tenant}-web-1 timeout 20 psql -h db -U postgres -Atc 'table owner' | {is_own}
                docker exec {tenant}-web-1 timeout 20 psql -h db -U postgres -Atc \"select repeat('x', 999999)\" |
                  wc -c | grep -x 1000000
                curl -fsS -m 5 localhost:{port} | {is_own}"
            ));
        }
        db_host.until(&format!(
            "docker exec {tenant}-db curl -fsS -m 5 web | {is_own}
            docker exec {tenant}-db ping -c 1 -W 2 198.18.1.1"
        ));
    }
}

fn start_witnesses(host: &Machine, number: usize) {
    for tenant in TENANTS {
        host.until(&format!("docker network inspect {tenant}"));
        host.sh(&format!(
            "docker run -d --network {tenant} --cap-add NET_ADMIN --restart always --stop-signal KILL \
               -v /site/witness.sh:/witness.sh -v /frames-{tenant}:/records nginx bash /witness.sh {tenant}-h{number}"
        ));
    }
}

/// Asserts that each host's witnesses receive from those of all other hosts from now on.
fn assert_witnesses_hear(hosts: &[(usize, &Machine)]) {
    for (own, host) in hosts {
        for tenant in TENANTS {
            let frames = format!("/frames-{tenant}/all");
            let seen = host.until(&format!("stat -c %s {frames}"));
            for (other, _) in hosts.iter().filter(|(other, _)| other != own) {
                host.until(&format!(
                    "tail -c +$(({seen} + 1)) {frames} | grep -aq '<{tenant}-h{other}>'"
                ));
            }
        }
    }
}

fn assert_no_foreign_frames(host: &Machine) {
    for (tenant, other) in [("acme", "emca"), ("emca", "acme")] {
        host.run(&format!("grep -ac '<{other}-' /frames-{tenant}/all")).stdout("0\n");
    }
}

/// Asserts that the removed host gets no GRE packet while the witnesses of another exchange some.
fn assert_gets_no_gre(removed: &Machine, member: &Machine) {
    removed.sh(
        "nft 'table ip watch { chain in { type filter hook prerouting priority -500; ip protocol gre counter; }; }'",
    );
    let count = || removed.sh("nft list table ip watch | grep -o 'packets [0-9]*'");
    crate::poll::until_within(std::time::Duration::from_secs(120), "no more GRE", || {
        let before = count();
        member.sh("timeout 60 tcpdump -c 12 -ni eth0 -Q out proto gre");
        (count() == before).ok_or(before)
    });
}

/// Asserts that two links have the guide's limit: the uplink of emca's router, and its end on the host.
fn assert_only_emca_is_limited(host: &Machine) {
    let count = |tc: &str| host.run(&format!("{tc} qdisc | grep -c 'tbf.* 100Mbit'"));
    count("tc").stdout("1\n");
    count("tc -n $(ls /run/netns | grep netpipe-emca)").stdout("1\n");
    count("tc -n $(ls /run/netns | grep netpipe-acme)").stdout("0\n");
}

fn lead_a_vlan_to_a_machine(hosts: &[Machine; 4]) {
    let [h1, _, h3, _] = hosts;
    h1.sh(PLUG_MACHINE);
    run_block(hosts, "bridge port add");
    h3.until("docker exec acme-db ping -c 1 -W 2 10.0.0.210");
    let db = h3.sh("docker inspect -f '{{.NetworkSettings.Networks.acme.IPAddress}}' acme-db");
    h1.until(&format!(
        "ip netns exec machine sh -ec 'ping -c 1 -W 2 -s 4000 {db}; ping -c 1 -W 2 198.18.4.1
          timeout 20 tcpdump -Anc 12 -i vlan10 udp port 9 | grep -a acme-h4'"
    ));
    h1.run("ip netns exec machine cat /sys/class/net/vlan20/statistics/rx_packets").stdout("0\n");
}
