//! Background lookups: all containers keep resolving their tenant's current and former names,
//! beside a public server that answers every name. A response may be late or missing, but never
//! wrong.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use simple_dns::rdata::RData;
use simple_dns::{CLASS, Packet, PacketFlag, Question, RCODE, ResourceRecord, TYPE};

use super::judge::{ContainerTag, Verdict, require_no_violations};
use super::services;
use super::state::AddressesByContainer;
use super::step::ContainerNumber;
use crate::support::Namespaces;

pub const CORRECT_DNS_RULE: &str = "no answer of the DNS server is wrong";

/// The public server, on the router, and the address that it gives for every name.
pub const PUBLIC_SERVER: Ipv4Addr = Ipv4Addr::new(192, 0, 1, 1);
const STAND_IN: Ipv4Addr = Ipv4Addr::new(203, 0, 113, 1);

const INTERVAL: Duration = Duration::from_millis(200);

/// The ID of a query for a name that the host had answered before. A forwarded query may be
/// overtaken, so the time of its response cannot show that.
const KNOWN: u16 = 1;

pub fn build_dns_query(id: u16, name: &str) -> Vec<u8> {
    let (name, mut query) = (simple_dns::Name::new_unchecked(name), Packet::new_query(id));
    let question = Question::new(name, TYPE::A.into(), CLASS::IN.into(), false);
    query.questions.push(question);
    query.set_flags(PacketFlag::RECURSION_DESIRED);
    query.build_bytes_vec().unwrap()
}

pub fn extract_a_records(response: &Packet<'_>) -> Vec<IpAddr> {
    let ips = response.answers.iter().filter_map(|it| match &it.rdata {
        RData::A(it) => Some(it.address.to_be_bytes().into()),
        _ => None,
    });
    ips.collect()
}

/// `right` is the name's address, if that is beyond doubt.
fn is_wrong(name: &str, was_known: bool, right: Option<IpAddr>, told: &[IpAddr]) -> bool {
    let is_own = was_known || name.starts_with("tasks.") || name.ends_with(".netpipe.internal");
    is_own && told.contains(&STAND_IN.into()) || right.is_some_and(|ip| told != [ip])
}

/// The lookup thread stops on drop.
pub struct BackgroundLookups(Arc<Mutex<Askers>>);

#[derive(Default)]
struct Askers {
    sockets: BTreeMap<ContainerNumber, (ContainerTag, UdpSocket)>,
    gateways: BTreeMap<ContainerNumber, Ipv4Addr>,
    names: BTreeMap<char, BTreeSet<String>>,
    /// The names that each host has answered in each tenant.
    known: BTreeSet<(usize, char, String)>,
    /// The containers that all hosts know of, with their tenants and addresses.
    settled: BTreeMap<String, (char, IpAddr)>,
    offences: Vec<String>,
    /// How many responses came from netpipe, and how many from the public server.
    counts: [usize; 2],
}

impl Askers {
    fn send(&self) {
        for (asker, gateway) in &self.gateways {
            let (tag, socket) = &self.sockets[asker];
            let name = fastrand::choice(&self.names[&tag.tenant]).unwrap();
            let is_known = self.known.contains(&(tag.host, tag.tenant, name.clone()));
            let id = if is_known { KNOWN } else { !KNOWN };
            let _ = socket.send_to(&build_dns_query(id, name), (*gateway, 53));
        }
    }

    fn receive(&mut self) {
        let mut bytes = [0; 1024];
        for (asker, (ContainerTag { tenant, host, .. }, socket)) in &self.sockets {
            while let Ok(length) = socket.recv(&mut bytes) {
                let response = Packet::parse(&bytes[..length]).unwrap();
                // After any other code, a client asks again.
                if !matches!(response.rcode(), RCODE::NoError | RCODE::NameError) {
                    continue;
                }
                let (name, told) =
                    (response.questions[0].qname.to_string(), extract_a_records(&response));
                let settled = |name: &str| self.settled.get(name).filter(|it| it.0 == *tenant);
                let right = settled(&format!("c{asker}")).and(settled(&name));
                if is_wrong(&name, response.id() == KNOWN, right.map(|it| it.1), &told) {
                    let offence = format!("c{asker} on h{host} is told {told:?} for {name}");
                    self.offences.push(offence);
                }
                let is_public = told.contains(&STAND_IN.into());
                self.counts[usize::from(is_public)] += 1;
                if !is_public && !told.is_empty() {
                    self.known.insert((*host, *tenant, name));
                }
            }
        }
    }
}

fn answer_every_name(server: &UdpSocket) {
    let mut bytes = [0; 1024];
    while let Ok((length, client)) = server.recv_from(&mut bytes) {
        let mut response = Packet::parse(&bytes[..length]).unwrap().into_reply();
        let (name, address) = (response.questions[0].qname.clone(), RData::A(STAND_IN.into()));
        response.answers.push(ResourceRecord::new(name, CLASS::IN, 0, address));
        response.set_flags(PacketFlag::RECURSION_AVAILABLE);
        let _ = server.send_to(&response.build_bytes_vec().unwrap(), client);
    }
}

impl BackgroundLookups {
    pub fn start(router: &Namespaces) -> Self {
        let server = router.run(|| UdpSocket::bind((PUBLIC_SERVER, 53))).unwrap();
        server.set_nonblocking(true).unwrap();
        let askers = Arc::<Mutex<Askers>>::default();
        let weak = Arc::downgrade(&askers);
        thread::spawn(move || {
            while let Some(askers) = weak.upgrade() {
                answer_every_name(&server);
                let mut askers = askers.lock().unwrap();
                askers.receive();
                askers.send();
                drop(askers);
                thread::sleep(INTERVAL);
            }
        });
        Self(askers)
    }

    /// First checks the responses so far against what was true when they arrived.
    fn askers(&self) -> MutexGuard<'_, Askers> {
        let mut askers = self.0.lock().unwrap();
        askers.receive();
        askers
    }

    pub fn add_container(&self, tag: ContainerTag, place: &Namespaces) {
        let socket = place.run(|| UdpSocket::bind("0.0.0.0:0")).unwrap();
        socket.set_nonblocking(true).unwrap();
        let (mut askers, service) = (self.askers(), services::NAME);
        askers.sockets.insert(tag.name, (tag, socket));
        askers.names.entry(tag.tenant).or_default().extend([
            format!("c{}", tag.name),
            service.into(),
            format!("tasks.{service}"),
            format!("tasks.{service}.netpipe.internal"),
            "example.org".into(),
        ]);
    }

    pub fn remove_container(&self, name: ContainerNumber) {
        let mut askers = self.askers();
        askers.sockets.remove(&name);
        askers.gateways.remove(&name);
    }

    /// Makes each container that has an address query its gateway.
    pub fn set_nameservers(&self, addresses: &AddressesByContainer) {
        let gateways = addresses.iter().filter_map(|(name, ips)| match ips.first()? {
            IpAddr::V4(ip) => Some((*name, Ipv4Addr::new(10, ip.octets()[1], 0, 1))),
            IpAddr::V6(_) => None,
        });
        self.askers().gateways = gateways.collect();
    }

    /// From now on, these containers must resolve exactly to each other's addresses. Others are not
    /// checked.
    pub fn set_expected_addresses(
        &self,
        containers: impl IntoIterator<Item = (ContainerNumber, char, IpAddr)>,
    ) {
        let all = containers.into_iter();
        let all = all.map(|(name, tenant, ip)| (format!("c{name}"), (tenant, ip)));
        self.askers().settled = all.collect();
    }

    pub fn clear_expected_address(&self, name: ContainerNumber) {
        self.askers().settled.remove(&format!("c{name}"));
    }

    /// A host has lost the disk on which it remembers its answers.
    pub fn clear_known_names_of_host(&self, host: usize) {
        self.askers().known.retain(|it| it.0 != host);
    }

    pub fn take_verdict(&self) -> Verdict {
        require_no_violations(CORRECT_DNS_RULE, std::mem::take(&mut self.askers().offences))
    }

    /// How many responses came from netpipe, and how many from the public server.
    pub fn response_counts(&self) -> [usize; 2] {
        self.askers().counts
    }
}

#[test]
fn judge_detects_a_leaked_query_and_a_wrongly_empty_answer() {
    let (public, own) = ([STAND_IN.into()], IpAddr::from([10, 1, 0, 2]));
    assert!(!is_wrong("c1", false, None, &public));
    assert!(!is_wrong("c1", true, None, &[]));
    assert!(!is_wrong("c1", true, Some(own), &[own]));
    assert!(is_wrong("c1", true, None, &public));
    assert!(is_wrong("tasks.api", false, None, &public));
    assert!(is_wrong("c1", false, Some(own), &[]));
}
