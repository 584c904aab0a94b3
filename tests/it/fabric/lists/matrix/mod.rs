//! Seeded containers and access lists on three hosts. Every connection is compared with a model,
//! before and after several faults. The test retries until all allowed connections pass, but fails
//! at the first denied message that arrives.
//!
//! `tests/it` runs this with namespaces as containers, and `tests/boot` with Docker and Podman.

mod draw;
mod kept;
mod model;
mod probe;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, Instant};

use nix::ifaddrs::getifaddrs;
use nix::sys::resource::{Resource, getrlimit, setrlimit};

pub use draw::{DualStackIps, MatrixContainer, NETWORKS};
#[allow(unused_imports, reason = "tests/boot has no use for it")]
pub use kept::run_open_connection_matrix;

use super::{Namespaces, RunOutput, until_within};
use draw::{MatrixTenant, external_addresses, network_subnets};
use model::{MatrixConnection, MatrixNetns, is_allowed, list_all_connections};
use probe::probe_connections;

/// The seed of CI, unless NETPIPE_TEST_SEED gives another.
const SEED: u64 = 7;

/// Long enough for a reboot or an election on a busy machine.
const PATIENCE: Duration = Duration::from_secs(150);

/// No voter reaches another one, and no host an etcd on the router. The tunnels go on.
const CUT_STORE: &str =
    "nft 'add table inet cut; add chain inet cut store { type filter hook forward priority 0; }
    add rule inet cut store tcp dport 7471-7473 reject with tcp reset
    add rule inet cut store tcp sport 7471-7473 reject with tcp reset
    add chain inet cut etcd { type filter hook input priority 0; }
    add rule inet cut etcd tcp dport 2379 reject with tcp reset'";

/// A host without its firewall sends tenants' packets with private addresses, which would pass for clients of `lan`
/// on the other hosts. So the router checks sources, as a provider does.
const CHECK_SOURCES: &str = "nft 'add table inet sources
    add chain inet sources check { type filter hook prerouting priority 0; }
    add rule inet sources check fib daddr type unicast fib saddr . iif oif missing drop'";

/// A fabric of three hosts, numbered 0 to 2, behind a router.
pub trait MatrixFabric {
    /// A host's addresses, in a /24 and a /64.
    fn addresses(&self, host: usize) -> DualStackIps;
    /// Runs a shell command on a host.
    fn run(&self, host: usize, line: &str) -> RunOutput;
    /// Runs a shell command on the router, and asserts success.
    fn on_router(&self, line: &str);
    fn router(&self) -> Namespaces;
    fn host(&self, host: usize) -> Namespaces;
    fn container(&self, guest: &MatrixContainer) -> Namespaces;
    fn start(&self, guest: &MatrixContainer);
    /// Kills a host's agent, which stays down.
    fn kill_agent(&self, host: usize);
    fn start_agent(&self, host: usize);
    /// Reboots a host, and restarts these containers on it.
    fn reboot(&self, host: usize, guests: &[&MatrixContainer]);
}

struct Trial<'s> {
    site: &'s dyn MatrixFabric,
    seed: u64,
    tenant: MatrixTenant,
    began: Instant,
}

pub fn run_access_matrix(site: &dyn MatrixFabric, containers: usize) {
    let mut trial = Trial::new(site, containers);
    trial.agrees("at first");

    trial.tenant.defaults = trial.tenant.later.clone();
    trial.add_networks(1);
    trial.on_all("netpipe check");
    trial.agrees("after a change of the networks' lists");

    (0..3).for_each(|host| site.kill_agent(host));
    trial.agrees("without agents");
    trial.on_all("nft flush ruleset");
    trial.stops_the_denied("without agents and the hosts' firewalls", &BTreeSet::new());
    (0..3).for_each(|host| site.start_agent(host));
    trial.agrees("while the hosts' firewalls are repaired");

    // A router without rules stops nothing, so the matrix counts from the repair on.
    trial.on_all("nsenter --net=$(echo /run/netns/netpipe-lists-*) nft flush ruleset");
    trial.on_all("netpipe check");
    trial.agrees("after the routers' firewalls were flushed");

    site.on_router(CUT_STORE);
    let [restarted, rebooted] =
        [1, 2].map(|step| (usize::try_from(trial.seed % 3).unwrap() + step) % 3);
    site.kill_agent(restarted);
    site.start_agent(restarted);
    trial.agrees("without the store");
    let guests = trial.tenant.guests.iter();
    site.reboot(rebooted, &Vec::from_iter(guests.filter(|it| it.host == rebooted)));
    trial.read_addresses();
    trial.agrees("after a reboot without the store");

    site.on_router("nft delete table inet cut");
    trial.on_all("netpipe fabric status && netpipe check");
    trial.agrees("with the store again");
}

impl<'s> Trial<'s> {
    fn new(site: &'s dyn MatrixFabric, containers: usize) -> Self {
        let seed = std::env::var("NETPIPE_TEST_SEED").map_or(SEED, |text| text.parse().unwrap());
        eprintln!("NETPIPE_TEST_SEED={seed}");
        // Each connection has a socket.
        let (_, most) = getrlimit(Resource::RLIMIT_NOFILE).unwrap();
        setrlimit(Resource::RLIMIT_NOFILE, most, most).unwrap();
        let hosts = [0, 1, 2].map(|host| site.addresses(host));
        let mut trial = Self {
            site,
            seed,
            tenant: MatrixTenant::generate(seed, hosts, containers),
            began: Instant::now(),
        };
        trial.build();
        trial
    }

    fn places(&self) -> BTreeMap<MatrixNetns, Namespaces> {
        let site = self.site;
        let mut places = BTreeMap::from([(MatrixNetns::Outside, site.router())]);
        places.extend((0..3).map(|host| (MatrixNetns::Host(host), site.host(host))));
        let guests = self.tenant.guests.iter().enumerate();
        places.extend(guests.map(|(nth, guest)| (MatrixNetns::Guest(nth), site.container(guest))));
        places
    }

    #[track_caller]
    fn until(&self, host: usize, line: &str) {
        let what = format!("NETPIPE_TEST_SEED={}: h{}# {line}", self.seed, host + 1);
        until_within(PATIENCE, &what, || {
            let run = self.site.run(host, line);
            assert_ne!(run.code(), Some(2), "{what}: {}", run.err);
            run.into_result()
        });
    }

    #[track_caller]
    fn on_all(&self, line: &str) {
        (0..3).for_each(|host| self.until(host, line));
    }

    fn add_networks(&self, host: usize) {
        for (nth, name) in NETWORKS.iter().enumerate() {
            let lists = self.tenant.defaults[nth].format_options(|key| format!("--{key} "));
            let [four, six] = network_subnets(nth);
            let line = format!(
                "netpipe network add {name} --tenant lists --subnet {four} --subnet {six}{lists}"
            );
            eprintln!("{line}");
            self.until(host, &line);
        }
    }

    fn build(&mut self) {
        self.site.on_router(CHECK_SOURCES);
        for ip in external_addresses().as_flattened() {
            self.site.on_router(&format!("ip address add {ip} dev lo"));
        }
        self.add_networks(0);
        for guest in &self.tenant.guests {
            let lists = guest.lists.format_options(|key| format!("{key}="));
            let MatrixContainer { name, aliases, host, network, .. } = guest;
            eprintln!("h{}: {name} {aliases:?} in {}{lists}", host + 1, NETWORKS[*network]);
            self.site.start(guest);
        }
        self.read_addresses();
    }

    /// Podman's containers cannot ask for their addresses.
    fn read_addresses(&mut self) {
        let read = || {
            let all = getifaddrs().unwrap().filter_map(|it| it.address);
            let all = all.filter_map(|it| match it.as_sockaddr_in6() {
                Some(six) => six.ip().is_unique_local().then(|| IpAddr::from(six.ip())),
                None => Some(it.as_sockaddr_in()?.ip().into()),
            });
            let all = BTreeSet::from_iter(all.filter(|ip| !ip.is_loopback()));
            DualStackIps::try_from(Vec::from_iter(all))
        };
        for guest in &mut self.tenant.guests {
            let (place, what) =
                (self.site.container(guest), format!("the addresses of {}", guest.name));
            guest.ips = until_within(PATIENCE, &what, || place.run(read));
        }
    }

    /// Tries all connections once, and fails if a denied one passes. Returns the `awaited` ones that have not passed.
    #[track_caller]
    fn stops_the_denied(&self, when: &str, awaited: &BTreeSet<usize>) -> Vec<MatrixConnection> {
        let (places, tenant) = (self.places(), &self.tenant);
        let all = list_all_connections(tenant);
        let outcome =
            probe_connections(&places, tenant.router_addresses().as_flattened(), &all, awaited);
        let mut leaks = Vec::from_iter(outcome.heard.keys().map(|nth| all[*nth]));
        leaks.retain(|it| !is_allowed(tenant, it));
        assert!(leaks.is_empty(), "{}", self.report(when, "denied connections pass", &leaks));
        let has_passed = |nth| {
            outcome.answered.contains(nth) && outcome.heard.get(nth) == Some(&all[*nth].server)
        };
        let missing = awaited.iter().filter(|nth| !has_passed(*nth));
        missing.map(|nth| all[*nth]).collect()
    }

    /// Repeats the matrix until all allowed connections pass in one attempt. A denied one may pass in none.
    #[track_caller]
    fn agrees(&self, when: &str) {
        let all = list_all_connections(&self.tenant);
        let allowed =
            BTreeSet::from_iter((0..all.len()).filter(|nth| is_allowed(&self.tenant, &all[*nth])));
        let end = Instant::now() + PATIENCE;
        loop {
            let missing = self.stops_the_denied(when, &allowed);
            let (time, passed) =
                (self.began.elapsed().as_secs_f32(), allowed.len() - missing.len());
            eprintln!(
                "{time:6.1} {when}: {passed} pass, of {} allowed and {} in all",
                allowed.len(),
                all.len()
            );
            if missing.is_empty() {
                return;
            }
            assert!(
                Instant::now() < end,
                "{}",
                self.report(when, "allowed connections fail", &missing)
            );
        }
    }

    fn report(&self, when: &str, what: &str, wrong: &[MatrixConnection]) -> String {
        let name = |place| match place {
            MatrixNetns::Guest(nth) => self.tenant.guests[nth].name.clone(),
            MatrixNetns::Host(host) => format!("h{}", host + 1),
            MatrixNetns::Outside => "outside".into(),
        };
        let lines = wrong.iter().take(40).map(|it| {
            let (from, (to, port), protocol) =
                (it.from, it.to, if it.is_udp { "udp" } else { "tcp" });
            format!(
                "\n{} ({from}) to {} ({to} {port}/{protocol})",
                name(it.client),
                name(it.server)
            )
        });
        let (seed, count) = (self.seed, wrong.len());
        format!("NETPIPE_TEST_SEED={seed}: {when}, {count} {what}:{}", String::from_iter(lines))
    }
}

/// The list entries that decide no connection with this seed.
fn idle_words(seed: u64, containers: usize) -> Vec<String> {
    let host = |nth| [format!("198.18.{nth}.10"), format!("2001:db8:{nth}::10")];
    let hosts = [1, 2, 3].map(|nth| host(nth).map(|text| text.parse().unwrap()));
    let mut tenant = MatrixTenant::generate(seed, hosts, containers);
    tenant.defaults = tenant.later.clone();
    let all = list_all_connections(&tenant);
    let decides = |word: &str| {
        let (direction, piece) = word.split_once(' ').unwrap();
        let mut without = tenant.clone();
        let own = without.guests.iter_mut().map(|guest| &mut guest.lists);
        let lists = own.chain(&mut without.defaults).filter_map(|it| match direction {
            "in" => it.inbound.as_mut(),
            _ => it.outbound.as_mut(),
        });
        for entry in lists.flat_map(|list| &mut list.entries) {
            entry.peers.retain(|peer| !peer.contains(piece));
        }
        all.iter().any(|it| is_allowed(&tenant, it) != is_allowed(&without, it))
    };
    let words = "in lan,in internet,in host,in net:,in -,in team,in .,in ::,out lan,out internet,out .,out ::";
    let idle = words.split(',').filter(|word| !decides(word));
    idle.map(String::from).collect()
}

/// Asserts that with CI's seed, each kind of peer decides some connection for these container counts.
pub fn assert_seed_has_each_kind_of_peer(containers: &[usize]) {
    let idle = |seed| Vec::from_iter(containers.iter().flat_map(|it| idle_words(seed, *it)));
    let better = || (1..2000).find(|seed| idle(*seed).is_empty());
    assert!(idle(SEED).is_empty(), "{:?} decide nothing; take the seed {:?}", idle(SEED), better());
}
