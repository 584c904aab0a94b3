//! The reach matrix of access lists, with labels on the containers of Docker and Podman.

#[allow(dead_code, reason = "tests/it uses the rest")]
#[path = "../it/fabric/lists/matrix/mod.rs"]
mod matrix;

use std::cell::RefCell;
use std::collections::BTreeMap;
use std::process::Command;

use crate::command_output::RunOutput;
use crate::machine::Machine;
use crate::namespaces::Namespaces;
use crate::poll::until_within;
use matrix::{DualStackIps, MatrixContainer, MatrixFabric, NETWORKS};

struct Machines<'m> {
    hosts: &'m [Machine],
    /// A process in the router's namespace.
    router: u32,
    /// The file of each running container's namespace.
    containers: RefCell<BTreeMap<String, String>>,
}

/// Podman has one of the three containers of each host.
fn engine(guest: &MatrixContainer) -> &'static str {
    match guest.published.0 % 4 {
        0 => "podman",
        _ => "docker",
    }
}

impl Machines<'_> {
    fn find(&self, guest: &MatrixContainer) {
        let (host, engine, name) = (&self.hosts[guest.host], engine(guest), &guest.name);
        let pid =
            host.until(&format!("{engine} inspect -f '{{{{.State.Pid}}}}' {name} | grep -vx 0"));
        let path = format!("/proc/{}/root/proc/{pid}/ns/net", host.pid());
        self.containers.borrow_mut().insert(name.clone(), path);
    }
}

impl MatrixFabric for Machines<'_> {
    fn addresses(&self, host: usize) -> DualStackIps {
        let number = host + 1;
        [format!("198.18.{number}.10"), format!("2001:db8:{number}::10")]
            .map(|it| it.parse().unwrap())
    }

    fn run(&self, host: usize, line: &str) -> RunOutput {
        self.hosts[host].run(line)
    }

    fn on_router(&self, line: &str) {
        let mut shell = Command::new("nsenter");
        shell.args(["-t", &self.router.to_string(), "-n", "sh", "-ec", line]);
        assert!(shell.status().unwrap().success(), "{line}");
    }

    fn router(&self) -> Namespaces {
        Namespaces::open(&format!("/proc/{}/ns/net", self.router))
    }

    fn host(&self, host: usize) -> Namespaces {
        Namespaces::open(&format!("/proc/{}/ns/net", self.hosts[host].pid()))
    }

    fn container(&self, guest: &MatrixContainer) -> Namespaces {
        Namespaces::open(&self.containers.borrow()[&guest.name])
    }

    fn start(&self, guest: &MatrixContainer) {
        let MatrixContainer { name, ips: [four, six], published: (outer, inner), .. } = guest;
        let (host, engine, network) =
            (&self.hosts[guest.host], engine(guest), NETWORKS[guest.network]);
        let own = match engine {
            "docker" => format!("--ip {four} --ip6 {six} --restart always"),
            _ => String::new(),
        };
        host.until(&format!("{engine} network inspect {network}"));
        host.sh(&format!(
            "{engine} run -d --name {name} --network {network} {own} --network-alias {} \
               -p {outer}:{inner} -p {outer}:{inner}/udp{} busybox",
            guest.aliases.join(" --network-alias "),
            guest.lists.format_options(|key| format!("--label netpipe.{key}=")),
        ));
        self.find(guest);
    }

    fn kill_agent(&self, host: usize) {
        self.hosts[host].sh("systemctl kill -s KILL --kill-whom=main netpipe-agent
            systemctl stop netpipe-agent.{socket,service}");
    }

    fn start_agent(&self, host: usize) {
        self.hosts[host].sh("systemctl start netpipe-agent.{socket,service}");
    }

    fn reboot(&self, host: usize, guests: &[&MatrixContainer]) {
        self.hosts[host].reboot();
        for guest in guests {
            if engine(guest) == "podman" {
                self.hosts[host].until(&format!("podman start {}", guest.name));
            }
            self.find(guest);
        }
    }
}

/// Runs the matrix on a fabric of three voters at 198.18.N.10, which first get IPv6.
pub fn assert_access_matrix(hosts: &[Machine], router: u32) {
    let site = Machines { hosts, router, containers: RefCell::default() };
    site.on_router("ip link set lo up; sysctl -qw net.ipv6.conf.all.forwarding=1");
    for (host, number) in hosts.iter().zip(1..) {
        let (own, gateway) = (format!("2001:db8:{number}::10/64"), format!("2001:db8:{number}::1"));
        site.on_router(&format!("ip address add {gateway}/64 dev h{number} nodad"));
        let lines = [
            format!("ip address add {own} dev eth0 nodad"),
            format!("ip route add default via {gateway}"),
        ];
        host.sh(&format!(
            "for line in '{}'; do $line; echo \" up $line\" >>/etc/network/interfaces; done
            podman image exists busybox || images podman",
            lines.join("' '")
        ));
    }
    matrix::run_access_matrix(&site, 9);
}
