//! Keeps all connections of the matrix open across random changes of lists, names and addresses, and across the death
//! of an agent. A router lets an allowed connection skip its list, and this proves that the skipping ends in time.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{Read, Write};
use std::net::{IpAddr, Ipv6Addr, TcpStream};
use std::thread;
use std::time::{Duration, Instant};

use fastrand::Rng;

use super::draw::{MatrixTenant, NETWORKS};
use super::model::{MatrixConnection, MatrixNetns, is_allowed, list_all_connections};
use super::probe::{EchoServers, GRACE_SWEEPS, SWEEP_INTERVAL, dial};
use super::{MatrixFabric, Trial};

/// The timeout for a reply on an existing or newly opened connection.
const ANSWER: Duration = Duration::from_secs(45);

/// What either end sends: the number of the step, and that of the flow.
type Message = [u8; 8];

fn message(step: u32, flow: u32) -> Message {
    (u64::from(step) << 32 | u64::from(flow)).to_be_bytes()
}

fn parts(message: Message) -> (u32, u32) {
    let number = u64::from_be_bytes(message);
    let part = |bits| u32::try_from(bits & 0xffff_ffff).unwrap();
    (part(number >> 32), part(number))
}

struct Flow {
    connection: MatrixConnection,
    client: TcpStream,
    /// The server's end of a TCP connection, which also sends unprompted.
    server: Option<TcpStream>,
    /// Whether the flow has been allowed ever since it was opened.
    is_alive: bool,
}

#[derive(Default)]
struct Flows {
    servers: EchoServers,
    all: BTreeMap<u32, Flow>,
    opened: u32,
}

impl Flows {
    /// Opens each allowed connection that has no living flow.
    fn open(&mut self, trial: &Trial<'_>) {
        let alive = self.all.values().filter(|it| it.is_alive);
        let alive = BTreeSet::from_iter(alive.map(|it| it.connection));
        let mut new = list_all_connections(&trial.tenant);
        new.retain(|it| is_allowed(&trial.tenant, it) && !alive.contains(it));
        for (place, namespace) in trial.places() {
            for &connection in new.iter().filter(|it| it.client == place) {
                self.opened += 1;
                let flow = Flow {
                    connection,
                    client: namespace.run(|| dial(&connection)),
                    server: None,
                    is_alive: true,
                };
                self.all.insert(self.opened, flow);
            }
        }
    }

    /// The messages that have arrived, each with the server that received it, or `None` for the client.
    fn receive(&mut self) -> Vec<(Message, Option<MatrixNetns>)> {
        let (mut all, mut got) = (Vec::new(), Message::default());
        for (place, got, stream) in self.servers.receive_and_echo() {
            all.push((got, Some(place)));
            if let Some(flow) = self.all.get_mut(&parts(got).1) {
                flow.server = stream;
            }
        }
        for flow in self.all.values_mut() {
            while flow.client.read_exact(&mut got).is_ok() {
                all.push((got, None));
            }
            while (flow.server.as_mut()).is_some_and(|it| it.read_exact(&mut got).is_ok()) {
                all.push((got, Some(flow.connection.server)));
            }
        }
        all
    }

    /// Sends from both ends of all flows until each live one has arrived at both. No denied one may
    /// arrive.
    fn exchange(&mut self, trial: &Trial<'_>, step: u32, when: &str) {
        let alive = self.all.iter().filter(|(_, it)| it.is_alive);
        let mut awaited =
            BTreeSet::from_iter(alive.flat_map(|(id, _)| [(*id, false), (*id, true)]));
        let (end, mut grace) = (Instant::now() + ANSWER, GRACE_SWEEPS);
        while grace > 0 {
            for (id, flow) in &mut self.all {
                let is_open = [false, true].iter().any(|it| awaited.contains(&(*id, *it)));
                if is_open || !flow.is_alive {
                    for socket in flow.server.iter_mut().chain([&mut flow.client]) {
                        let _ = socket.write_all(&message(step, *id));
                    }
                }
            }
            thread::sleep(SWEEP_INTERVAL);
            for (got, server) in self.receive() {
                let (sent, id) = parts(got);
                let Some(flow) = self.all.get(&id).filter(|_| sent == step) else {
                    continue;
                };
                // A reply is checked with the datagram that caused it, which may have reached the
                // address's new owner.
                let heard = MatrixConnection {
                    server: server.unwrap_or(flow.connection.server),
                    ..flow.connection
                };
                assert!(
                    is_allowed(&trial.tenant, &heard) || heard.is_udp && server.is_none(),
                    "{}",
                    trial.report(when, "kept connection passes, but is denied", &[heard])
                );
                awaited.remove(&(id, server.is_some()));
            }
            grace -= usize::from(awaited.is_empty());
            let silent = || Vec::from_iter(awaited.iter().map(|it| self.all[&it.0].connection));
            assert!(
                Instant::now() < end,
                "{}",
                trial.report(when, "kept connections have ended", &silent())
            );
        }
    }

    /// Marks the flows that the lists deny now, and returns their number. They go on sending.
    fn condemn(&mut self, tenant: &MatrixTenant) -> usize {
        let alive = self.all.values_mut().filter(|it| it.is_alive);
        let denied = alive.filter(|it| !is_allowed(tenant, &it.connection));
        denied.map(|flow| flow.is_alive = false).count()
    }

    /// A container gets a new link. Only UDP flows to it, or from an address that it keeps, continue.
    fn unplug(&mut self, guest: usize, keeps_addresses: bool) {
        self.all.retain(|_, flow| {
            let MatrixConnection { client, server, .. } = flow.connection;
            let [is_client, is_server] = [client, server].map(|it| it == MatrixNetns::Guest(guest));
            flow.is_alive &= !is_client && !is_server;
            !is_client && !is_server || flow.connection.is_udp && (keeps_addresses || !is_client)
        });
    }
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Change {
    List,
    NetworksLists,
    Names,
    /// Moves a container to the address that another one has left, if its network has one.
    Address,
    ListWithoutAgent,
}

const CHANGES: [Change; 5] =
    [Change::List, Change::NetworksLists, Change::Names, Change::Address, Change::ListWithoutAgent];

/// Makes each kind of change `times` times, in random order.
pub fn run_open_connection_matrix(site: &dyn MatrixFabric, containers: usize, times: usize) {
    let mut trial = Trial::new(site, containers);
    trial.agrees("at first");
    let (mut random, mut flows) = (Rng::with_seed(trial.seed), Flows::default());
    for (place, namespace) in trial.places() {
        let addresses = match place {
            MatrixNetns::Guest(_) => vec![Ipv6Addr::UNSPECIFIED.into()],
            MatrixNetns::Outside => trial.tenant.router_addresses().concat(),
            MatrixNetns::Host(_) => Vec::new(),
        };
        namespace.run(|| flows.servers.listen(place, &addresses));
    }
    let mut changes = CHANGES.repeat(times);
    random.shuffle(&mut changes);
    let mut free = [0, 1].map(|network| super::draw::addresses_in_network(network, 200));
    let mut ended = 0;
    for (step, change) in (0..).step_by(2).zip(changes) {
        flows.open(&trial);
        flows.exchange(&trial, step, "before a change");
        let nth = random.usize(..containers);
        let drawn = MatrixTenant::generate(random.u64(..), trial.tenant.hosts, containers);
        let when = format!("after {change:?} of {}", trial.tenant.guests[nth].name);
        trial.change(change, nth, drawn, &mut free);
        if matches!(change, Change::Names | Change::Address) {
            flows.unplug(nth, change == Change::Names);
        }
        let denied = flows.condemn(&trial.tenant);
        let kept = flows.all.values().filter(|it| it.is_alive).count();
        eprintln!("{when}: {denied} connections end, and {kept} go on");
        flows.exchange(&trial, step + 1, &when);
        if change == Change::ListWithoutAgent {
            site.start_agent(trial.tenant.guests[nth].host);
            trial.on_all("netpipe check");
        }
        ended += denied;
    }
    assert!(ended > 0, "no change has ended a connection");
}

impl Trial<'_> {
    /// Changes the nth container or its network to what `drawn` has. `free` are unused addresses of each network.
    fn change(
        &mut self,
        change: Change,
        nth: usize,
        drawn: MatrixTenant,
        free: &mut [[IpAddr; 2]; 2],
    ) {
        let guest = &mut self.tenant.guests[nth];
        match change {
            Change::NetworksLists => {
                self.tenant.defaults = drawn.later;
                self.add_networks(nth % 3);
                return self.on_all("netpipe check");
            }
            Change::List | Change::ListWithoutAgent => guest.lists.clone_from(&drawn.later[0]),
            Change::Names => guest.aliases.clone_from(&drawn.guests[nth].aliases),
            Change::Address => std::mem::swap(&mut guest.ips, &mut free[guest.network]),
        }
        let guest = &self.tenant.guests[nth];
        if change == Change::ListWithoutAgent {
            self.site.kill_agent(guest.host);
        }
        let line = match change {
            // Another MAC needs a new link.
            Change::Names => {
                let seed = format!("{}-{}", guest.name, guest.aliases.join("-"));
                format!("{} --mac U:{seed}", guest.format_attach_command())
            }
            Change::Address => {
                format!("netpipe detach netns:{}; {}", guest.name, guest.format_attach_command())
            }
            _ => {
                let (name, network) = (&guest.name, NETWORKS[guest.network]);
                let lists = guest.lists.format_options(|key| format!("--{key} "));
                format!("netpipe attach netns:{name} net:{network}{lists}")
            }
        };
        eprintln!("h{}: {line}", guest.host + 1);
        self.until(guest.host, &line);
        // A list is in force when its command returns. Names and addresses have to reach the other hosts.
        if matches!(change, Change::Names | Change::Address) {
            self.on_all("netpipe check");
        }
    }
}
