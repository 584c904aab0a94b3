//! The agent restores a host to its records, whatever other programs do to it.
//!
//! No test here asserts a speed. The order of events shows that one repair does not wait for
//! another. A repair of later damage ([`agent::Agent::settle`]) shows that the agent left something
//! alone.

pub mod agent;
mod apply;
mod commands;
mod engine;
mod foreign;
mod foreign_engines;
mod foreign_settings;
mod growth;
mod host;
mod inside;
mod iproute;
mod leases;
mod pause;
mod problems;
mod random;
mod reads;
mod renewal;
mod settings;
mod slow;

use crate::support::poll::until;
use crate::support::{Host, Snapshot};

/// Waits until a shell command succeeds on the host.
#[track_caller]
fn until_sh(host: &Host, command: &str) {
    until(command, || host.try_sh(command).into_result());
}

/// Waits until `look` finds what it found before the damage.
#[track_caller]
fn until_same(damage: &str, before: &Snapshot, look: impl Fn() -> Snapshot) {
    until(&format!("not whole after `{damage}`"), || {
        let difference = before.difference(&look());
        difference.is_empty().ok_or(difference)
    });
}

/// Runs each damage in a shell on the host, and asserts that it is repaired. The agent backs off at
/// the tenth equal repair in a row, so a list must be shorter.
#[track_caller]
fn undoes(host: &Host, damages: &[&str]) {
    let whole = host.kernel_snapshot();
    for damage in damages {
        host.sh(damage);
        until_same(damage, &whole, || host.kernel_snapshot());
    }
    until_checked(host);
}

/// Waits until `check` passes. A repair writes its record shortly after it has fixed the kernel.
#[track_caller]
fn until_checked(host: &Host) {
    until("a repair does not end", || host.netpipe("check").into_result());
}

#[track_caller]
fn make(host: &Host, lines: &[&str]) {
    for line in lines {
        host.netpipe(*line).status(0);
    }
}

/// The name of the host's end of a target's first link.
#[track_caller]
fn host_end(host: &Host, target: &str) -> String {
    let all = host.netpipe(format!("list {target} --json"));
    let name = &all.status(0).json()[0]["host_ifname"];
    name.as_str().unwrap().to_owned()
}

/// Gives the host an `eth0` with 192.168.7.2, wired to the container `far` with 192.168.7.9.
fn plug(host: &Host) {
    host.sh("ip link add eth0 address 02:00:00:00:07:02 type veth \
         peer name eth0 address 02:00:00:00:07:09 netns far && \
         ip address add 192.168.7.2/24 dev eth0 && ip link set eth0 up && \
         ip -n far address add 192.168.7.9/24 dev eth0 && ip -n far link set eth0 up");
}

/// A host whose `eth0` is wired to the container `far`.
fn wired() -> Host {
    let host = Host::new();
    host.add_container("far");
    plug(&host);
    host
}

/// Detaches a target on drop. That stops its DHCP renewer, which would outlive a failed test.
struct Leased<'a>(&'a Host, &'a str);

impl Drop for Leased<'_> {
    fn drop(&mut self) {
        self.0.netpipe(["detach", self.1]);
    }
}

/// The process that renews the host's only lease.
fn holder(host: &Host) -> Option<u64> {
    host.netpipe("dhcp list --json").status(0).json()[0]["holder"].as_u64()
}
