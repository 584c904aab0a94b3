//! The machines of a run: their power, disks, links and containers.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::process::Child;
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use simple_dns::Packet;

use super::super::recovery::change_host_address;
use super::super::scene::{FAILOVER_TIMEOUT, FabricFixture};
use super::beacons::{BackgroundTraffic, send_from_new_ports};
use super::judge::ContainerTag;
use super::lists::OPEN_PORT;
use super::lookups::{self, BackgroundLookups, PUBLIC_SERVER};
use super::services;
use super::state::{AddressesByContainer, PowerState};
use super::step::{ContainerNumber, ModelNetwork, ModelStoreKind, SignalTarget};
use crate::checkout::require_env_var;
use crate::support::poll::until_within;
use crate::support::{Container, routers};

/// The size of a disk that is not full.
const DISK: &str = "1g";

/// The router drops all packets of the links in `off`, the TCP of those in `store`, and the UDP of those in `tunnel`.
const CUTS: &str = "table inet cuts {
    set off { type ifname; }; set store { type ifname; }; set tunnel { type ifname; }
    chain forward {
        type filter hook forward priority 0
        iifname @off drop; oifname @off drop
        meta l4proto tcp iifname @store drop; meta l4proto tcp oifname @store drop
        meta l4proto udp iifname @tunnel drop; meta l4proto udp oifname @tunnel drop
    }
}";

pub struct SimulatedFabric {
    pub beacons: BackgroundTraffic,
    pub lookups: BackgroundLookups,
    /// A container has no namespace while its host is off.
    guests: BTreeMap<ContainerNumber, (ContainerTag, Option<Container>)>,
    /// The shell that keeps the agent of each host running, or etcd.
    services: BTreeMap<usize, Child>,
    off: BTreeSet<usize>,
    frozen: BTreeSet<usize>,
    program: String,
    /// The machine after the hosts, if it has the store.
    etcd: Option<usize>,
    moves: u8,
    /// The last byte of each host's address, if that has changed.
    moved: BTreeMap<usize, u8>,
    pub scene: FabricFixture,
}

impl SimulatedFabric {
    /// Machines with agents, of which the first has begun a fabric.
    pub fn new(store: ModelStoreKind, hosts: usize, program: &str) -> Self {
        let etcd = (store == ModelStoreKind::Etcd).then_some(hosts + 1);
        let scene = FabricFixture::new(etcd.unwrap_or(hosts));
        let mut world = Self {
            beacons: BackgroundTraffic::start(),
            lookups: BackgroundLookups::start(scene.wan.router_namespaces()),
            guests: BTreeMap::new(),
            services: BTreeMap::new(),
            off: BTreeSet::new(),
            frozen: BTreeSet::new(),
            program: program.into(),
            etcd,
            moves: 0,
            moved: BTreeMap::new(),
            scene,
        };
        world.scene.wan.router_sh(&format!("nft '{CUTS}'"));
        for host in 1..=world.scene.wan.hosts.len() {
            let disk = format!("mkdir state; mount -t tmpfs -o size={DISK},mode=700 disk state");
            world.sh(host, &disk);
            world.sh(host, &format!("echo nameserver {PUBLIC_SERVER} > resolv.conf"));
            world.sh(host, "mount --bind resolv.conf /etc/resolv.conf");
            world.scene.set_netpipe_binary(host, program);
            world.boot(host);
        }
        let options = world.etcd_url().map(|url| format!("--kv {url}"));
        let init = format!("fabric init --transport vxlan {}", options.unwrap_or_default());
        world.scene.run_until_ok(1, &init);
        for (host, tenant) in (1..=hosts).flat_map(|host| [(host, 'a'), (host, 'b')]) {
            let from = ContainerTag { name: services::EXTERNAL_SENDER, tenant, host };
            world.beacons.add_external_sender(
                from,
                world.scene.wan.router_namespaces(),
                world.port_of(from),
            );
        }
        world
    }

    fn etcd_url(&self) -> Option<String> {
        Some(format!("http://192.0.{}.2:2379", self.etcd?))
    }

    /// Runs a shell line in the directory that has the host's disk, `state`.
    #[track_caller]
    pub fn sh(&self, host: usize, line: &str) -> String {
        let host = self.scene.host(host);
        host.sh(&format!("set -e; cd {}; {line}", host.directory().display()))
    }

    /// Whether a host has this file of its fabric. Only the host sees its disk.
    pub fn has_fabric_file(&self, host: usize, name: &str) -> bool {
        let path = self.scene.fabric_file_path(host, name);
        self.scene.host(host).namespaces().run(|| path.exists())
    }

    pub fn power_state(&self, host: usize) -> PowerState {
        match self.services.contains_key(&host) {
            true if self.frozen.contains(&host) => PowerState::Frozen,
            true => PowerState::On,
            false if self.off.contains(&host) => PowerState::Off,
            false => PowerState::Crashed,
        }
    }

    /// Ends a power cut, a crash or a freeze. After a power cut, the containers start anew.
    pub fn boot(&mut self, host: usize) {
        if self.frozen.remove(&host) {
            self.signal_processes(host, SignalTarget::Agent, Signal::SIGCONT);
        }
        if self.off.remove(&host) {
            let id = "/proc/sys/kernel/random/boot_id";
            self.sh(
                host,
                &format!(
                    "new=$(mktemp -p /run); cat /proc/sys/kernel/random/uuid > $new; mount --bind $new {id}"
                ),
            );
            self.tags(host).into_iter().for_each(|tag| self.start_container(tag));
            let link = format!("nft 'delete element inet cuts off {{ to{host} }}'");
            self.scene.wan.router_sh(&link);
        }
        let service = match self.etcd_url().filter(|_| self.etcd == Some(host)) {
            Some(url) => format!(
                "{}/etcd --data-dir state/etcd --listen-client-urls {url} --advertise-client-urls {url} \
                 --logger zap --log-level error",
                require_env_var("NETPIPE_TEST_ETCD35")
            ),
            None => format!("{} agent", self.program),
        };
        // Like systemd, restart the service when it exits.
        let line = format!("while kill -0 $PPID; do {service}; sleep 1; done >> agent.log 2>&1");
        let machine = self.scene.host(host);
        let call = machine.command_as("sh", ["-c", &line]);
        let call = call.env("NETPIPE_HOST", format!("h{host}"));
        let start = || call.current_dir(machine.directory()).spawn();
        self.services.entry(host).or_insert_with(start);
    }

    /// Returns the processes that have got the signal. A host that is no voter has no store.
    pub fn signal_processes(&self, host: usize, process: SignalTarget, signal: Signal) -> Vec<Pid> {
        let mut all = self.scene.host_pids(host);
        all.retain(|pid| {
            let words = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
            let is_meant = match process {
                SignalTarget::Agent => words.ends_with("\0agent\0"),
                SignalTarget::Dns => words.contains("\0dns-server\0"),
                SignalTarget::Store => words.contains("\0kv\0serve\0"),
            };
            is_meant && kill(*pid, signal).is_ok()
        });
        all
    }

    pub fn freeze_agent(&mut self, host: usize) {
        self.frozen.insert(host);
        self.signal_processes(host, SignalTarget::Agent, Signal::SIGSTOP);
    }

    pub fn kill_host_processes(&mut self, host: usize) {
        self.frozen.remove(&host);
        self.scene.kill_host_processes(host);
        if let Some(mut service) = self.services.remove(&host) {
            service.wait().unwrap();
        }
    }

    pub fn power_off(&mut self, host: usize) {
        self.block_host_traffic(host, "off");
        self.off.insert(host);
        self.kill_host_processes(host);
        self.scene.cut_power(host);
        for tag in self.tags(host) {
            self.remove_container(tag.name);
            self.guests.insert(tag.name, (tag, None));
        }
        // The kernel deletes a namespace in the background, but a rebooted machine must have none
        // of its links.
        until_within(FAILOVER_TIMEOUT, "an uplink is left", || {
            !self.sh(host, "ip -o link").contains(": npr")
        });
    }

    pub fn stop_etcd(&mut self) {
        self.kill_host_processes(self.etcd.unwrap());
    }

    /// Puts a host's link into a set of [`CUTS`].
    pub fn block_host_traffic(&self, host: usize, set: &str) {
        let line = format!("nft 'add element inet cuts {set} {{ to{host} }}'");
        self.scene.wan.router_sh(&line);
    }

    pub fn fill_disk(&self, host: usize) {
        let used = "$(df -k --output=used state | tail -n 1)";
        let shrink = format!("mount -o remount,size=$(({used} + 4))k state");
        self.sh(host, &format!("until {shrink}; do :; done"));
        self.sh(host, "cat /dev/zero >> state/filler || true");
    }

    /// Copies a host's disk as it is at one moment.
    pub fn snapshot_disk(&self, host: usize) {
        let all = self.scene.host_pids(host);
        let signal = |signal| all.iter().for_each(|pid| _ = kill(*pid, signal));
        signal(Signal::SIGSTOP);
        // A process that was in a system call may still finish a rename.
        let copy = "rm -rf image && cp -a state image";
        self.sh(host, &format!("{{ {copy}; }} || {{ {copy}; }}"));
        signal(Signal::SIGCONT);
    }

    pub fn reboot_from_disk_snapshot(&mut self, host: usize) {
        self.power_off(host);
        self.sh(host, "find state -mindepth 1 -delete; cp -a image/. state");
        self.lookups.clear_known_names_of_host(host);
        self.boot(host);
    }

    /// A voter, or etcd for host 0, boots without the store's data.
    pub fn reboot_with_wiped_store(&mut self, host: usize) {
        let host = self.etcd.filter(|_| host == 0).unwrap_or(host);
        self.power_off(host);
        self.sh(host, "rm -rf state/fabric/member state/etcd");
        self.boot(host);
    }

    pub fn destroy_host(&mut self, host: usize) {
        self.power_off(host);
        self.tags(host).into_iter().for_each(|tag| self.remove_container(tag.name));
        self.sh(host, "find state -mindepth 1 ! -name filler -delete");
        self.lookups.clear_known_names_of_host(host);
    }

    /// The file of the last backup, which is on no machine's disk.
    pub fn backup_path(&self) -> String {
        format!("{}/backup", self.scene.host(1).directory().display())
    }

    pub fn change_host_address(&mut self, host: usize) {
        self.moves += 1;
        change_host_address(&self.scene, host, 10 + self.moves);
        self.moved.insert(host, 10 + self.moves);
    }

    pub fn clear_faults(&mut self) {
        let flush = "nft 'flush set inet cuts store; flush set inet cuts tunnel'";
        self.scene.wan.router_sh(flush);
        for host in 1..=self.scene.wan.hosts.len() {
            let grow = format!("mount -o remount,size={DISK} state; rm -f state/filler");
            self.sh(host, &grow);
            self.boot(host);
        }
    }

    fn tags(&self, host: usize) -> Vec<ContainerTag> {
        let all = self.guests.values().map(|(tag, _)| *tag);
        all.filter(|tag| tag.host == host).collect()
    }

    /// Starts a container without a link.
    pub fn start_container(&mut self, tag: ContainerTag) {
        let host = self.scene.host(tag.host);
        let container = host.add_container(&format!("c{}", tag.name));
        self.beacons.add_container(tag, container.namespaces());
        self.lookups.add_container(tag, container.namespaces());
        self.guests.insert(tag.name, (tag, Some(container)));
    }

    pub fn remove_container(&mut self, name: ContainerNumber) {
        self.beacons.remove_container(name);
        self.lookups.remove_container(name);
        if let Some((tag, Some(container))) = self.guests.remove(&name) {
            self.scene.host(tag.host).remove_container(container);
        }
    }

    /// Reads the containers' addresses, and has all containers send to them from now on.
    pub fn refresh_probe_addresses(&self) -> AddressesByContainer {
        let read = || {
            let all = getifaddrs().unwrap().filter_map(|it| it.address);
            let all = all.filter_map(|it| match it.as_sockaddr_in6() {
                Some(six) => (six.ip().is_unique_local()).then(|| IpAddr::from(six.ip())),
                None => Some(it.as_sockaddr_in()?.ip().into()),
            });
            all.filter(|ip| !ip.is_loopback()).collect()
        };
        let running = self.guests.iter();
        let running = running.filter_map(|(name, (_, it))| Some((*name, it.as_ref()?)));
        let all = AddressesByContainer::from_iter(
            running.map(|(name, it)| (name, it.namespaces().run(read))),
        );
        self.beacons.add_destinations(all.values().flatten().copied());
        self.lookups.set_nameservers(&all);
        all
    }

    /// A host's port of a tenant's service.
    fn port_of(&self, ContainerTag { host, tenant, .. }: ContainerTag) -> SocketAddr {
        let last = self.moved.get(&host).unwrap_or(&2);
        format!("192.0.{host}.{last}:{}", services::published_port(tenant)).parse().unwrap()
    }

    /// Begins new flows to a tenant's service: from a container, or from the outside at a host's port.
    pub fn start_service_flows(&self, from: ContainerTag) {
        if from.name == services::EXTERNAL_SENDER {
            send_from_new_ports(from, self.scene.wan.router_namespaces(), &[self.port_of(from)]);
        } else if let Some(container) = &self.guests[&from.name].1 {
            let targets = services::ADDRESSES.map(|ip| SocketAddr::new(ip, OPEN_PORT));
            send_from_new_ports(from, container.namespaces(), &targets);
        }
    }

    /// The IPv4 addresses that a container's gateway gives for a name of its tenant, if it answers.
    pub fn resolve_dns_name(
        &self,
        (asker, network): (ContainerNumber, ModelNetwork),
        name: &str,
    ) -> Option<Vec<IpAddr>> {
        let place = self.guests[&asker].1.as_ref()?.namespaces();
        let socket = place.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        let patience = Some(Duration::from_secs(2));
        socket.set_read_timeout(patience).unwrap();
        let query = lookups::build_dns_query(7, &format!("{name}.netpipe.internal"));
        let gateway = IpAddr::from([10, network.number, 0, 1]);
        socket.connect((gateway, 53)).ok()?;
        socket.send(&query).ok()?;
        let mut response = [0; 1024];
        let length = socket.recv(&mut response).ok()?;
        let response = Packet::parse(&response[..length]).unwrap();
        Some(lookups::extract_a_records(&response))
    }

    /// The tenants of a host's routers, each with the number in the VNIs of its tunnels.
    pub fn tenant_numbers(&self, host: usize) -> Vec<(u32, String)> {
        let mut all = Vec::new();
        for router in routers::list(self.scene.host(host)) {
            let links = crate::support::TestCommand::new(&router.place, "ip", "-d -o link").run();
            let vnis = links.out.split("vxlan id ").skip(1);
            let vnis = vnis.map(|rest| rest.split(' ').next().unwrap().parse::<u32>().unwrap());
            all.extend(vnis.map(|vni| ((vni - 0xe0_0000) / 128, router.tenant.clone())));
        }
        all
    }

    /// Each machine's last lines of the agent, and of the controller with its member. Of equal lines, the last stays.
    pub fn log_tails(&self) -> String {
        let logs = "agent.log state/fabric/controller.log";
        let last = "tac $log 2>/dev/null | awk '!seen[$0]++' | head -n 25 | tac | cut -c -300";
        let tail = format!("for log in {logs}; do echo \"$log:\"; {last}; done");
        let all = 1..=self.scene.wan.hosts.len();
        let all = all.map(|host| format!("--- h{host}\n{}", self.sh(host, &tail)));
        all.collect()
    }
}

impl Drop for SimulatedFabric {
    fn drop(&mut self) {
        (1..=self.scene.wan.hosts.len()).for_each(|host| self.kill_host_processes(host));
    }
}
