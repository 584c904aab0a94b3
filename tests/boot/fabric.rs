//! Three hosts that boot, behind a router, joined and upgraded by the commands of docs/fabric.md.

use std::process::{Child, Command, Stdio};
use std::thread;

use crate::machine::Machine;
use crate::readme::{README, example};
use crate::{checkout, lists};

const PAGE: &str = include_str!("../../docs/fabric.md");

/// A network namespace, which ends with this or with the test.
pub struct Router(Child);

impl Router {
    pub fn pid(&self) -> u32 {
        self.0.id()
    }
}

impl Drop for Router {
    fn drop(&mut self) {
        // This closes its standard input first.
        let _ = self.0.wait();
    }
}

/// Connects a host's LAN to the router. Packets for a host that is not connected vanish.
pub fn plug(machine: &Machine, number: usize, router: u32) {
    machine
        .lan(&format!(
            "until [ $(cat /proc/{router}/comm) = cat ]; do sleep 0.02; done
            ip link add uplink master lan up type veth peer h{number} netns {router}
            nsenter -t {router} -n sh -ec 'ip address add 198.18.{number}.1/24 dev h{number}
              ip link set h{number} up; sysctl -qw net.ipv4.ip_forward=1
              ip route replace blackhole 198.18.{number}.0/24 metric 1'"
        ))
        .status(0);
}

/// Host N is at 198.18.N.10. The third has Podman too.
fn host(program: &str, number: usize, router: u32) -> Machine {
    let machine = Machine::with(&[program, &format!("{program}-member")]);
    plug(&machine, number, router);
    let eth0 = format!("address 198.18.{number}.10/24\n gateway 198.18.{number}.1");
    machine.write(
        "/etc/network/interfaces",
        &format!("auto eth0\niface eth0 inet static\n {eth0}\n"),
    );
    let engines = if number == 3 {
        "docker podman"
    } else {
        "docker"
    };
    machine.sh(&format!(
        "systemctl -q enable --now networking; images {engines}"
    ));
    machine
}

/// Runs the page's lines that begin with `hN# `.
pub fn follow_the_page(hosts: &[Machine]) {
    let (mut token, mut count) = (String::new(), 0);
    for line in PAGE.lines().take_while(|line| !line.starts_with("## ")) {
        let Some((number, line)) = on_host(line) else {
            continue;
        };
        let host = &hosts[number];
        if line.starts_with("docker") {
            host.until("docker network inspect shop");
        }
        let line = line.replace("TOKEN", &token);
        // A third host makes the others voters, which takes a moment.
        let said = host.until(&line);
        if line.contains("fabric init") {
            said.split_whitespace()
                .last()
                .unwrap()
                .clone_into(&mut token);
        }
        count += 1;
    }
    assert_eq!(count, 6);
    let shown: Vec<_> = README
        .lines()
        .filter(|line| on_host(line).is_some())
        .collect();
    assert!(shown.len() > 3 && shown.iter().all(|line| PAGE.contains(line)));
}

/// The place of a line's host among all, and its command.
pub fn on_host(line: &str) -> Option<(usize, &str)> {
    let (number, command) = line.strip_prefix('h')?.split_once("# ")?;
    Some((number.parse::<usize>().ok()? - 1, command))
}

fn a_stack_of_compose_spans_two_hosts(hosts: &[Machine]) {
    example(&hosts[1], "two-hosts");
    let run = |line: String| {
        let (nth, line) = on_host(&line).unwrap();
        hosts[nth].until(&format!("cd /two-hosts; {line} </dev/null"))
    };
    let said: Vec<_> = example(&hosts[0], "two-hosts")
        .into_iter()
        .map(run)
        .collect();
    assert_eq!(said.last().unwrap().trim(), "row 1 of the table");
}

/// Three hosts that start with this `netpipe`, and their router.
pub fn three_hosts(program: &str) -> (Router, [Machine; 3]) {
    let mut unshare = Command::new("unshare");
    let router = Router(
        unshare
            .args(["--net", "cat"])
            .stdin(Stdio::piped())
            .spawn()
            .unwrap(),
    );
    let pid = router.pid();
    let hosts = thread::scope(|scope| {
        let all = [1, 2, 3].map(|number| scope.spawn(move || host(program, number, pid)));
        all.map(|thread| thread.join().unwrap())
    });
    (router, hosts)
}

#[test]
fn two_commands_join_hosts_and_containers_move_and_keep_their_lists() {
    let (router, hosts) = three_hosts(checkout::program());
    follow_the_page(&hosts);
    let [h1, h2, h3] = &hosts;
    h1.until("netpipe fabric status | grep -c ' voter ' | grep -x 3 && netpipe fabric status");
    h3.until("podman run --rm --cap-add NET_RAW --network shop busybox ping -c 1 -W 2 db");
    a_stack_of_compose_spans_two_hosts(&hosts);
    let serve = |host: &Machine, options: &str, page: &str| {
        host.until(&format!(
            "docker rm -f web; docker run -d --name web --network shop {options} --restart unless-stopped \
               --stop-signal KILL busybox sh -c 'echo {page} >index.html; exec httpd -f'"
        ));
        h2.until(&format!(
            "docker exec db wget -T 2 -qO- web | grep -x {page}"
        ));
        host.sh("docker inspect -f '{{.NetworkSettings.Networks.shop.IPAddress}}' web")
    };
    let address = serve(h1, "", "first");
    h1.sh("docker stop web");
    assert_eq!(serve(h3, "", "by-name"), address);
    h3.sh("docker stop web");
    assert_eq!(
        serve(h1, &format!("--ip {address} -p 8080:80"), "by-address"),
        address
    );
    h1.reboot();
    h2.until("docker exec db wget -T 2 -qO- web | grep -x by-address");
    h3.until("curl -fsS --noproxy '*' -m 2 198.18.1.10:8080");
    for host in &hosts {
        host.until("netpipe fabric status && netpipe check && netpipe doctor");
        host.no_unit_has_failed();
    }
    // This saves the boots of three more machines.
    lists::packets_agree_with_the_model(&hosts, router.pid());
}

#[test]
#[ignore = "it tries NETPIPE_TEST_SEED on the access lists alone"]
fn explore_lists() {
    let (router, hosts) = three_hosts(checkout::program());
    follow_the_page(&hosts);
    hosts[0].until("netpipe fabric status | grep -c ' voter ' | grep -x 3");
    lists::packets_agree_with_the_model(&hosts, router.pid());
}

/// Waits until each host's ping has had some more answers.
fn pings_are_answered(hosts: &[Machine]) {
    for host in hosts {
        let count = "$(grep -c 'bytes from' /run/ping)";
        let seen = host.until(&format!("echo {count}"));
        host.until(&format!("(({count} > {seen} + 3))"));
    }
}

/// NETPIPE_TEST_OLD_PROGRAM names the `netpipe` of the last release. Without it, the hosts start with today's.
#[test]
fn setup_upgrades_host_by_host_and_no_packet_is_lost() {
    let old = std::env::var("NETPIPE_TEST_OLD_PROGRAM");
    let (_router, hosts) = three_hosts(old.as_deref().unwrap_or(checkout::program()));
    follow_the_page(&hosts);
    hosts[0].until("netpipe fabric status | grep -c ' voter ' | grep -x 3");
    let addresses = hosts.each_ref().map(|host| {
        host.until(
            "docker rm -f on-$HOSTNAME >/dev/null; docker run -dit --name on-$HOSTNAME --network shop busybox >/dev/null
            docker inspect -f '{{.NetworkSettings.Networks.shop.IPAddress}}' on-$HOSTNAME",
        )
    });
    for (host, next) in hosts.iter().zip(addresses.iter().cycle().skip(1)) {
        let ping = "nsenter -n -t $(docker inspect -f '{{.State.Pid}}' on-$HOSTNAME) ping -n";
        host.until(&format!("{ping} -c 1 -W 1 {next}"));
        host.sh(&format!(
            "systemd-run -q -u ping -p StandardOutput=append:/run/ping {ping} -i 0.02 {next}"
        ));
    }
    pings_are_answered(&hosts);

    for host in [&hosts[1], &hosts[0], &hosts[2]] {
        host.copy(checkout::program(), "/usr/local/bin/netpipe");
        let member = format!("{}-member", checkout::program());
        host.copy(member, "/usr/local/bin/netpipe-member");
        host.sh("netpipe setup
            [[ /proc/$(systemctl show -P MainPID netpipe-agent)/exe -ef /usr/local/bin/netpipe ]]");
        host.until("netpipe fabric status && netpipe check");
        host.until("docker run --rm --network shop busybox ping -c 1 -W 2 db");
    }

    pings_are_answered(&hosts);
    for host in &hosts {
        let gaps = r#"systemctl stop ping; grep -oP 'bytes from.*icmp_seq=\K[0-9]+' /run/ping | sort -nu |
            awk '$1 != last + 1 {print "lost", last + 1, "to", $1 - 1} {last = $1}'"#;
        host.run(gaps).status(0).stdout("");
        host.no_unit_has_failed();
    }
}
