//! Three hosts behind a router. Each has containers, and a machine behind its NIC.

use std::fs;
use std::time::Duration;

use super::frames::{self, FrameTap, FrameTaps};
use super::model::Layer2Model;
use super::step::{
    CONTAINERS_PER_HOST, HOST_COUNT, HostAction, HostStep, PortName, container_address,
};
use super::{BrokenRule, HostKind};
use crate::support::wan::Wan;
use crate::support::{Host, fixtures, poll};

const OVS_RUNDIR: &str = "/run/openvswitch";

const LINUX_DAMAGE: &[&str] = &[
    "ip link del br0",
    "ip link del PORT",
    "ip link set PORT nomaster",
    "ip link set PORT nomaster; ip link set PORT master br0",
    "ip link set PORT down",
    "for id in 10 20 30; do bridge vlan del dev PORT vid $id || :; done",
    "bridge link set dev PORT isolated off",
    "ip link set br0 type bridge vlan_filtering 0",
];

/// Arguments of ovs-vsctl.
const OVS_DAMAGE: &[&str] = &[
    "del-br ovs0",
    "del-port PORT",
    "clear port PORT tag trunks vlan_mode",
    "set port PORT protected=false",
    "clear interface PORT options",
];

pub struct BridgedHosts<'a> {
    program: &'a str,
    kind: HostKind,
    ovs: [bool; HOST_COUNT],
    wan: Wan,
    taps: FrameTaps,
    /// Each command so far, with its warnings.
    pub story: Vec<String>,
}

impl<'a> BridgedHosts<'a> {
    pub fn new(program: &'a str, kind: HostKind, ovs: [bool; HOST_COUNT]) -> Self {
        let (wan, taps, story) = (Wan::new(HOST_COUNT, 1500), FrameTaps::new(), Vec::new());
        let mut scene = Self { program, kind, ovs, wan, taps, story };
        (0..HOST_COUNT).for_each(|nth| scene.boot(nth));
        scene
    }

    fn host(&self, nth: usize) -> &Host {
        &self.wan.hosts[nth].host
    }

    fn boot(&mut self, nth: usize) {
        let host = &self.wan.hosts[nth].host;
        for port in (0..CONTAINERS_PER_HOST).map(PortName::Container).chain([PortName::Nic]) {
            let tap = FrameTap::open(host.add_container(&port.to_string()).namespaces());
            self.taps.insert((nth, port), tap);
        }
        host.sh("set -e; cd /proc/sys/kernel/random; cat uuid >/run/boot; mount --bind /run/boot boot_id
            ip link add nic0 up type veth peer name eth1 netns nic0; ip -n nic0 link set eth1 up");
        if self.kind == HostKind::WithDocker {
            fixtures::add_docker_firewall_and_nat(host);
        }
        if self.ovs[nth] {
            // Started earlier, Open vSwitch 3.1 forwards nothing.
            let uptime = || nix::sys::sysinfo::sysinfo().unwrap().uptime();
            poll::until("the kernel is 12 s old", || uptime().as_secs() >= 12);
            host.start_ovs();
            // Records have the socket's path, which must be the same in each boot.
            let own = host.ovs_rundir().unwrap();
            host.sh(&format!("mkdir {OVS_RUNDIR} && mount --bind {} {OVS_RUNDIR}", own.display()));
        }
    }

    pub fn run_step(&mut self, step: &HostStep) -> Result<(), BrokenRule> {
        let nth = step.host;
        match step.action {
            HostAction::Reboot => {
                self.tell(nth, "reboot");
                self.replace(nth, &["state", "ovs/conf.db"]);
                // As netpipe-boot.service does.
                self.netpipe(nth, "check --host --repair")?;
                self.netpipe(nth, "check --repair")
            }
            HostAction::Damage(kind, port) => {
                self.damage(nth, kind, port);
                self.netpipe(nth, "check --repair")
            }
            HostAction::Rebuild => {
                self.netpipe(nth, "check")?;
                let file = self.netpipe(nth, "export")?;
                self.tell(nth, &format!("on an empty host, with this site.yaml:\n{file}"));
                self.replace(nth, &[]);
                fs::write(self.host(nth).directory().join("site.yaml"), file).unwrap();
                self.netpipe(nth, "apply -f site.yaml")?;
                self.netpipe(nth, "plan -f site.yaml --exit-code")
            }
            _ => self.netpipe(nth, &step.command_line(self.ovs[nth]).unwrap()),
        }
        .map(drop)
    }

    /// Boots a new host, which keeps only these files of the old one.
    fn replace(&mut self, nth: usize, kept: &[&str]) {
        let old = self.wan.replace_host(nth, 1500).host;
        for file in kept {
            let [from, to] = [&old, self.host(nth)].map(|host| host.directory().join(file));
            if from.exists() {
                fs::create_dir_all(to.parent().unwrap()).unwrap();
                fs::rename(from, to).unwrap();
            }
        }
        drop(old);
        self.boot(nth);
    }

    fn damage(&mut self, nth: usize, kind: usize, port: usize) {
        let (host, ovs) = (self.host(nth), self.ovs[nth]);
        let (kinds, listed) = if ovs {
            (OVS_DAMAGE, host.vsctl("list-ports ovs0"))
        } else {
            (LINUX_DAMAGE, host.sh("ip -br link show master br0"))
        };
        let mut ports = Vec::from_iter(listed.lines().filter_map(|it| it.split([' ', '@']).next()));
        ports.sort_unstable();
        let line = kinds[kind % kinds.len()].replace("PORT", ports[port % ports.len()]);
        if ovs {
            host.vsctl(&line);
            self.tell(nth, &format!("ovs-vsctl {line}"));
        } else {
            // No repair brings hardware back, or starts a NIC that somebody has stopped.
            let line = line.replace("del nic0", "set nic0 nomaster");
            let line = line.replace("nic0 down", "nic0 nomaster");
            host.sh(&line);
            self.tell(nth, &line);
        }
    }

    fn netpipe(&mut self, nth: usize, line: &str) -> Result<String, BrokenRule> {
        self.tell(nth, &format!("netpipe {line}"));
        let host = self.host(nth);
        let call = host.command_as(self.program, line).current_dir(host.directory());
        let call = call.env("OVS_RUNDIR", OVS_RUNDIR);
        let run = call.env("NETPIPE_HOST", format!("h{}", nth + 1)).run();
        self.story.extend(run.err.lines().map(|it| format!("    {it}")));
        match run.code() {
            Some(0) => Ok(run.out),
            _ => Err(("a command fails", run.out)),
        }
    }

    fn tell(&mut self, nth: usize, line: &str) {
        let line = line.trim_end().replace('\n', "\n    ");
        self.story.push(format!("h{}# {line}", nth + 1));
    }

    /// Compares all hosts with the model, after a step on one of them.
    pub fn verify_against_model(
        &mut self,
        nth: usize,
        model: &Layer2Model,
        patience: Duration,
    ) -> Result<(), BrokenRule> {
        let host = &self.wan.hosts[nth].host;
        for ((_, port), tap) in self.taps.iter_mut().filter(|((of, _), _)| *of == nth) {
            let has =
                tap.refresh_link_and_list_ips(host.get_container(&port.to_string()).namespaces());
            let wanted = match port {
                PortName::Container(it) if model.0[nth].ports.contains_key(port) => {
                    vec![container_address(nth, *it)]
                }
                _ => Vec::new(),
            };
            if has != wanted {
                return Err(("an address is wrong", format!("{port} has {has:?}, not {wanted:?}")));
            }
        }
        frames::verify_frame_delivery(&self.taps, model, self.kind, patience)
    }
}

impl Drop for BridgedHosts<'_> {
    /// A command that hangs, as in a broadcast storm, ends the test at once.
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.story.join("\n"));
        }
    }
}
