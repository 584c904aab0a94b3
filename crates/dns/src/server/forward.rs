//! Questions that the DNS server passes on to other servers.

use std::collections::HashMap;
use std::hash::{BuildHasher as _, RandomState};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use ipnetwork::IpNetwork;
use tokio::sync::OnceCell;
use tokio::time::{Instant, timeout, timeout_at};

use super::exchange::{Peer, Told};
use super::limits;
use crate::quota::Quota;
use crate::sandbox::Sandbox;
use crate::{Account, Message, Upstream, Verdict};
use netpipe_base::locked;

const PORT: u16 = 53;

/// The time in which Docker answers for a name of its own. Clients wait 5 s for netpipe's answer after it.
const DOCKERS_OWN: Duration = Duration::from_secs(2);

/// The same for a name that netpipe knows too. Docker asks outside servers about one that only other hosts have.
const DOCKERS_TOO: Duration = Duration::from_millis(500);

/// The longest time for which a server is asked alone.
const HEAD_START: Duration = Duration::from_secs(1);

/// How long a server that was waited for in vain gets no more than a [`GLANCE`].
const SILENT: Duration = Duration::from_secs(30);
const GLANCE: Duration = Duration::from_millis(200);

/// A client whose question is passed on.
#[derive(Clone)]
pub struct Client {
    pub address: IpAddr,
    /// The host's address on its bridge, where another server may listen too.
    pub server: Option<IpAddr>,
    pub is_tenants: bool,
    pub account: Account,
    /// Where its engine's server, or its own, answer for it.
    pub sandbox: Option<Sandbox>,
    /// Whether the host's servers are for it: it has none of its own, and a way outside through this host.
    pub asks_host: bool,
    /// The router from which the host's servers are asked, if its tenant has an exit.
    pub router: Option<Sandbox>,
}

/// The servers that get a question; Docker's comes first.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Route {
    docker: bool,
    host: bool,
}

/// A question that is with other servers. A client that asks it again waits for the same answer. So
/// a forger has one id to hit (RFC 5452 section 5), and a loop through other servers ends here.
struct Flight {
    /// Tenants have the same addresses, but not the same accounts.
    client: (Account, IpAddr),
    is_tenants: bool,
    route: Route,
    /// The id under which it was sent.
    id: u16,
    told: OnceCell<Option<Told>>,
}

/// The flights by [`Message::key`].
type Flights = Mutex<HashMap<Vec<u8>, Vec<Arc<Flight>>>>;

/// One of those who wait for a flight.
struct Waiting<'f> {
    flights: &'f Flights,
    key: Vec<u8>,
    flight: Arc<Flight>,
}

impl Drop for Waiting<'_> {
    fn drop(&mut self) {
        let mut flights = locked(self.flights);
        // The map has the other reference.
        let is_over = self.flight.told.initialized() || Arc::strong_count(&self.flight) <= 2;
        if is_over && let Some(alike) = flights.get_mut(&self.key) {
            alike.retain(|other| !Arc::ptr_eq(other, &self.flight));
            if alike.is_empty() {
                flights.remove(&self.key);
            }
        }
    }
}

pub struct Forwarder {
    sockets: Quota<Account>,
    flights: Flights,
    /// The host's servers that were waited for in vain, and when.
    silent: Mutex<HashMap<SocketAddr, Instant>>,
}

impl Forwarder {
    pub fn new() -> Self {
        Self {
            sockets: limits::sockets(),
            flights: Mutex::default(),
            silent: Mutex::default(),
        }
    }

    /// The answer of Docker's server in the client's sandbox, or else of the host's servers.
    pub async fn forward(&self, query: &Message<'_>, client: &Client) -> Option<Vec<u8>> {
        let told = self.fly(query, client, client.asks_host).await;
        told.map(|(_, answer)| answer)
    }

    /// Docker's answer, if the name is one of its own.
    pub async fn known_to_docker(&self, query: &Message<'_>, client: &Client) -> Option<Vec<u8>> {
        let asked = async {
            let (verdict, answer) = self.fly(query, client, false).await?;
            if verdict == Verdict::Found {
                return Some(answer);
            }
            // It has no IPv6 address of most of its names, and may say the same of unknown ones.
            let for_ipv4 = crate::for_ipv4(query)?;
            let (verdict, _) = self.fly(&Message::parse(&for_ipv4)?, client, false).await?;
            (verdict == Verdict::Found).then_some(answer)
        };
        timeout(DOCKERS_OWN, asked).await.ok()?
    }

    /// Docker's answer, if the name has an IPv4 address in one of these subnets there.
    pub async fn dockers_in(
        &self,
        subnets: &[IpNetwork],
        query: &Message<'_>,
        client: &Client,
    ) -> Option<Vec<u8>> {
        let asked = async {
            let for_ipv4 = crate::for_ipv4(query);
            let first = Message::parse(for_ipv4.as_deref().unwrap_or(query.bytes()))?;
            let (_, answer) = self.fly(&first, client, false).await?;
            let is_inside = |ip: &IpAddr| subnets.iter().any(|subnet| subnet.contains(*ip));
            crate::addresses(&answer).into_iter().find(is_inside)?;
            match for_ipv4 {
                Some(_) => Some(self.fly(query, client, false).await?.1),
                None => Some(answer),
            }
        };
        timeout(DOCKERS_TOO, asked).await.ok()?
    }

    async fn fly(&self, query: &Message<'_>, client: &Client, host: bool) -> Option<Told> {
        let docker = client.sandbox.is_some();
        let waiting = self.join(query, client, Route { docker, host })?;
        let flight = &waiting.flight;
        let told = flight.told.get_or_init(|| async {
            let (sent, router) = (query.with_id(flight.id), client.router.as_ref());
            let options = router.map_or_else(Upstream::read, |_| Upstream::beyond_host());
            let sandbox = client.sandbox.as_ref().filter(|_| flight.route.docker);
            let dockers = sandbox.into_iter().flat_map(|it| &it.servers);
            let dockers = dockers.map(|ip| (SocketAddr::new(*ip, PORT), sandbox));
            let hosts = options.servers.iter().filter(|_| flight.route.host);
            let peers = dockers.chain(hosts.map(|at| (*at, router)));
            let peers = peers.map(|(address, sandbox)| Peer { address, sandbox });
            let peers: Vec<_> = peers.collect();
            let round = Round {
                forwarder: self,
                account: client.account,
                query: Message::parse(&sent)?,
                due: Instant::now() + options.timeout * 9 / 10,
                is_docker_cut_off: flight.is_tenants
                    && flight.route.host
                    && sandbox.is_some()
                    && options.servers.first().is_some_and(is_closed_to_tenants),
                is_by_exit: router.is_some() && flight.route.host,
                options,
            };
            let told = round.in_turn(&peers).await;
            if flight.route.host
                && client.account != Account::Host
                && let Some(server) = client.server
            {
                return round.or_beside(told, server).await;
            }
            told
        });
        told.await.clone()
    }

    /// Whether a question is one that netpipe has passed on for a tenant.
    pub fn is_tenants(&self, question: &[u8]) -> bool {
        self.has_sent(question, |flight| flight.is_tenants)
    }

    /// Whether a question is one that netpipe has passed on.
    pub fn is_own(&self, question: &[u8]) -> bool {
        self.has_sent(question, |_| true)
    }

    fn has_sent(&self, question: &[u8], is_meant: impl Fn(&Flight) -> bool) -> bool {
        Message::parse(question).is_some_and(|query| {
            let flights = locked(&self.flights);
            let mut alike = flights.get(&query.key()).into_iter().flatten();
            alike.any(|flight| is_meant(flight) && flight.id == query.id())
        })
    }

    /// The flight that answers a question; none if no server is left for it.
    fn join(&self, query: &Message<'_>, client: &Client, mut route: Route) -> Option<Waiting<'_>> {
        let (is_tenants, client) = (client.is_tenants, (client.account, client.address));
        let (key, mut flights) = (query.key(), locked(&self.flights));
        let alike = flights.get(&key).map_or(&[][..], Vec::as_slice);
        // With the id of a flight it is netpipe's own question. Docker passes that back if netpipe
        // is its server; otherwise the host names netpipe as one of its own.
        if let Some(own) = alike.iter().find(|flight| flight.id == query.id()) {
            route.docker = false;
            route.host &= own.route.docker;
        }
        if !route.docker && !route.host {
            return None;
        }
        let is_same = |it: &&Arc<Flight>| it.client == client && it.route == route;
        let flight = alike.iter().find(is_same).cloned().unwrap_or_else(|| {
            let flight = Arc::new(Flight {
                client,
                is_tenants,
                route,
                // Its keys are the kernel's random bytes.
                id: RandomState::new().hash_one(()) as u16,
                told: OnceCell::new(),
            });
            let alike = flights.entry(key.clone()).or_default();
            alike.push(Arc::clone(&flight));
            flight
        });
        Some(Waiting {
            flights: &self.flights,
            key,
            flight,
        })
    }

    fn is_silent(&self, peer: Peer<'_>) -> bool {
        let mut silent = locked(&self.silent);
        silent.retain(|_, since| since.elapsed() < SILENT);
        peer.sandbox.is_none() && silent.contains_key(&peer.address)
    }

    /// Each container has its own server of Docker's, so these are not remembered.
    fn set_silent(&self, peer: Peer<'_>, is_silent: bool) {
        let mut silent = locked(&self.silent);
        match (peer.sandbox, is_silent) {
            (Some(_), _) => {}
            (None, true) => {
                silent.entry(peer.address).or_insert_with(Instant::now);
            }
            (None, false) => {
                silent.remove(&peer.address);
            }
        }
    }
}

/// One question on its way through the servers.
struct Round<'r> {
    forwarder: &'r Forwarder,
    account: Account,
    query: Message<'r>,
    options: Upstream,
    /// Shortly before a client with the host's options gives up.
    due: Instant,
    /// Whether Docker's server waits in vain for any name but its own.
    is_docker_cut_off: bool,
    /// Whether the query takes a tenant's exit, which may not lead to the host's first server.
    is_by_exit: bool,
}

/// Whether a server is link-local, as in some clouds, or the host itself. Docker asks it from the
/// container's namespace, unless it is on the loopback, and a tenant's packets for it are dropped.
fn is_closed_to_tenants(server: &SocketAddr) -> bool {
    let ip = server.ip();
    let is_link_local = match ip {
        IpAddr::V4(ip) => ip.is_link_local(),
        IpAddr::V6(ip) => ip.is_unicast_link_local(),
    };
    is_link_local || !ip.is_loopback() && UdpSocket::bind((ip, 0)).is_ok()
}

type Answer<'a> = Pin<Box<dyn Future<Output = Option<Told>> + Send + 'a>>;

fn verdict(told: Option<&Told>) -> Option<Verdict> {
    told.map(|(verdict, _)| *verdict)
}

/// Whether libc asks no further server after it.
fn settles(told: Option<&Told>) -> bool {
    verdict(told) >= Some(Verdict::Absent)
}

/// The answer of the earlier server, unless it leaves the question to the later ones.
fn better(earlier: Option<Told>, later: Option<Told>) -> Option<Told> {
    match settles(earlier.as_ref()) || verdict(earlier.as_ref()) >= verdict(later.as_ref()) {
        true => earlier,
        false => later,
    }
}

impl Round<'_> {
    async fn ask(&self, peer: Peer<'_>) -> Option<Told> {
        let place = self.forwarder.sockets.take(self.account).await;
        let told = place.hold(peer.ask(&self.query, &self.options)).await??;
        self.forwarder.set_silent(peer, false);
        Some(told)
    }

    /// The answer of the host's servers, unless only a server that shares netpipe's address has the
    /// name: without netpipe, the client would have asked that one. It knows its own names at once.
    async fn or_beside(&self, told: Option<Told>, server: IpAddr) -> Option<Told> {
        if verdict(told.as_ref()) == Some(Verdict::Found) || !crate::is_shared(server) {
            return told;
        }
        let (address, sandbox) = (SocketAddr::new(server, PORT), None);
        let patience = if settles(told.as_ref()) {
            GLANCE
        } else {
            HEAD_START
        };
        let other = timeout(patience, self.ask(Peer { address, sandbox })).await;
        let other = other.ok().flatten();
        match verdict(other.as_ref()) {
            Some(Verdict::Found) => other,
            _ => better(told, other),
        }
    }

    /// Asks the first server, and the others once it has failed or had its head start. A client waits
    /// no longer for netpipe than the host waits for one server, so these times have to overlap.
    fn in_turn<'a>(&'a self, peers: &'a [Peer<'a>]) -> Answer<'a> {
        Box::pin(async move {
            let (&first, others) = peers.split_first()?;
            let is_cut_off = self.is_by_exit || self.is_docker_cut_off && first.sandbox.is_some();
            let (head_start, due) = match is_cut_off || self.forwarder.is_silent(first) {
                true => (GLANCE, Instant::now()),
                false => (HEAD_START.min(self.options.timeout / 5), self.due),
            };
            let mut own = pin!(self.ask(first));
            let mut later = self.in_turn(others);
            let told = match timeout(head_start, &mut own).await {
                Ok(told) => told,
                Err(_) => tokio::select! {
                    biased;
                    told = &mut own => told,
                    later = &mut later => return match verdict(later.as_ref()) {
                        Some(Verdict::Found) => later,
                        None => own.await,
                        // The first may be slow, and the only one that knows the name.
                        Some(_) => match timeout_at(due, own).await {
                            Ok(told) => better(told, later),
                            Err(_) => {
                                self.forwarder.set_silent(first, true);
                                later
                            }
                        },
                    },
                },
            };
            match settles(told.as_ref()) {
                true => told,
                false => better(told, later.await),
            }
        })
    }
}
