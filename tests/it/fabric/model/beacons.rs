//! Background traffic: all containers keep sending datagrams to every address that any container
//! has had, and record what arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};

use super::judge::{Arrival, Arrivals, ContainerTag};
use super::lists::{CLOSED_PORT, GROUP_PORT, OPEN_PORT, PEER_PORT};
use super::services;
use super::step::ContainerNumber;
use crate::support::Namespaces;

const INTERVAL: Duration = Duration::from_millis(100);

const PORTS: [u16; 4] = [OPEN_PORT, GROUP_PORT, CLOSED_PORT, PEER_PORT];

/// This many new flows miss one of four backends in one check of a hundred, and checks are retried.
const FLOWS: usize = 20;

fn text(ContainerTag { name, tenant, host }: ContainerTag, to: IpAddr) -> String {
    format!("{name} {tenant} {host} {to}")
}

/// Sends datagrams from new ports. They arrive like all others.
pub fn send_from_new_ports(from: ContainerTag, place: &Namespaces, targets: &[SocketAddr]) {
    place.run(|| {
        for to in targets.iter().flat_map(|to| [to; FLOWS]) {
            let socket = UdpSocket::bind(("::", 0)).unwrap();
            let _ = socket.send_to(text(from, to.ip()).as_bytes(), to);
        }
    });
}

/// The sending thread stops on drop.
pub struct BackgroundTraffic(Arc<Mutex<Air>>);

#[derive(Default)]
struct Air {
    /// One socket per port. The last sends to its own port, and the first to the others, where a
    /// datagram is never a reply.
    sockets: BTreeMap<ContainerNumber, (ContainerTag, [UdpSocket; 4])>,
    /// The sockets of the lasting flows to the service. From the port of a direct flow to the same backend, NAT would
    /// have to choose another low port, and could take one of the four.
    callers: BTreeMap<ContainerNumber, (ContainerTag, UdpSocket)>,
    /// The sockets of the lasting flows from the outside to the ports on every host.
    outside: Vec<(ContainerTag, UdpSocket, SocketAddr)>,
    addresses: BTreeSet<IpAddr>,
    arrivals: Arrivals,
}

impl Air {
    fn send(&self, port: u16) {
        for (tag, socket) in self.callers.values() {
            for ip in services::ADDRESSES {
                let _ = socket.send_to(text(*tag, ip).as_bytes(), (ip, port));
            }
        }
        for (tag, socket, to) in self.outside.iter().filter(|_| port == OPEN_PORT) {
            let _ = socket.send_to(text(*tag, to.ip()).as_bytes(), to);
        }
        for (tag, [first, .., last]) in self.sockets.values() {
            let socket = if port == PEER_PORT { last } else { first };
            for ip in &self.addresses {
                // Most addresses are not there, and a container may have no link.
                let _ = socket.send_to(text(*tag, *ip).as_bytes(), (*ip, port));
            }
        }
    }

    fn receive(&mut self) {
        let mut bytes = [0; 64];
        let all = self.sockets.values();
        let all = all.flat_map(|(to, own)| own.iter().zip(PORTS).map(move |it| (to, it)));
        for (to, (socket, port)) in all {
            while let Ok((length, sender)) = socket.recv_from(&mut bytes) {
                let words: Vec<_> = str::from_utf8(&bytes[..length]).unwrap().split(' ').collect();
                let from = ContainerTag {
                    name: words[0].parse().unwrap(),
                    tenant: words[1].parse().unwrap(),
                    host: words[2].parse().unwrap(),
                };
                let (to, at) = (*to, words[3].parse().unwrap());
                self.arrivals.insert(Arrival {
                    from,
                    to,
                    by: sender.ip().to_canonical(),
                    at,
                    port,
                });
            }
        }
    }
}

impl BackgroundTraffic {
    pub fn start() -> Self {
        // A broadcast shows a leak in one direction, in which no ARP request would be answered.
        let addresses = [IpAddr::from([10, 2, 0, 15])].into();
        let air = Arc::new(Mutex::new(Air { addresses, ..Air::default() }));
        let weak = Arc::downgrade(&air);
        thread::spawn(move || {
            // One port at a time keeps the load low.
            for port in [OPEN_PORT, GROUP_PORT, PEER_PORT, CLOSED_PORT].into_iter().cycle() {
                let Some(air) = weak.upgrade() else {
                    break;
                };
                let mut air = air.lock().unwrap();
                air.receive();
                air.send(port);
                drop(air);
                thread::sleep(INTERVAL);
            }
        });
        Self(air)
    }

    fn air(&self) -> MutexGuard<'_, Air> {
        self.0.lock().unwrap()
    }

    pub fn add_container(&self, tag: ContainerTag, place: &Namespaces) {
        let sockets = place.run(|| PORTS.map(|port| UdpSocket::bind(("::", port)).unwrap()));
        let caller = place.run(|| UdpSocket::bind(("::", 0)).unwrap());
        for socket in sockets.iter().chain([&caller]) {
            socket.set_nonblocking(true).unwrap();
            socket.set_broadcast(true).unwrap();
            // Datagrams that wait for a neighbour's answer count against the sender.
            setsockopt(socket, sockopt::SndBufForce, &(4 << 20)).unwrap();
            setsockopt(socket, sockopt::RcvBufForce, &(4 << 20)).unwrap();
        }
        let mut air = self.air();
        air.sockets.insert(tag.name, (tag, sockets));
        air.callers.insert(tag.name, (tag, caller));
    }

    /// Keeps sending from the outside to a host's port.
    pub fn add_external_sender(&self, from: ContainerTag, place: &Namespaces, to: SocketAddr) {
        let socket = place.run(|| UdpSocket::bind(("0.0.0.0", 0)).unwrap());
        socket.set_nonblocking(true).unwrap();
        self.air().outside.push((from, socket, to));
    }

    pub fn remove_container(&self, name: ContainerNumber) {
        let mut air = self.air();
        air.receive();
        air.sockets.remove(&name);
        air.callers.remove(&name);
    }

    pub fn add_destinations(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.air().addresses.extend(addresses);
    }

    /// All that has arrived since the last call.
    pub fn take_arrivals(&self) -> Arrivals {
        let mut air = self.air();
        air.receive();
        std::mem::take(&mut air.arrivals)
    }

    /// Like `take_arrivals`, after each container has sent to each address and port once more.
    pub fn send_round_and_collect(&self) -> Arrivals {
        for port in &PORTS {
            self.air().send(*port);
        }
        thread::sleep(INTERVAL);
        self.take_arrivals()
    }
}
