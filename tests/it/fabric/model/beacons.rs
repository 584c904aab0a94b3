//! All containers keep sending datagrams to every address that any container has had, and note what arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};

use super::judge::{Arrival, Arrivals, Tag};
use super::lists::{CLOSED, NAMED, OPEN};
use super::services;
use super::step::Name;
use crate::support::Namespaces;

const INTERVAL: Duration = Duration::from_millis(100);

const PORTS: [u16; 3] = [OPEN, NAMED, CLOSED];

/// So many new flows miss one of four backends once in a hundred looks, and a look is repeated.
const FLOWS: usize = 20;

fn text(Tag { name, tenant, host }: Tag, to: IpAddr) -> String {
    format!("{name} {tenant} {host} {to}")
}

/// Sends datagrams from new ports. They arrive like all others.
pub fn begin_flows(from: Tag, place: &Namespaces, targets: &[SocketAddr]) {
    place.run(|| {
        for to in targets.iter().flat_map(|to| [to; FLOWS]) {
            let socket = UdpSocket::bind(("::", 0)).unwrap();
            let _ = socket.send_to(text(from, to.ip()).as_bytes(), to);
        }
    });
}

/// Its thread ends with the value.
pub struct Beacons(Arc<Mutex<Air>>);

#[derive(Default)]
struct Air {
    /// One for each port. Only the first sends, so a datagram to another port is never the answer to one.
    sockets: BTreeMap<Name, (Tag, [UdpSocket; 3])>,
    /// The sockets of the lasting flows to the service. From the port of a direct flow to the same backend, NAT would
    /// have to choose another low port, and could take one of the three.
    callers: BTreeMap<Name, (Tag, UdpSocket)>,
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
        for (tag, [socket, ..]) in self.sockets.values() {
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
            while let Ok(length) = socket.recv(&mut bytes) {
                let words: Vec<_> = str::from_utf8(&bytes[..length])
                    .unwrap()
                    .split(' ')
                    .collect();
                let from = Tag {
                    name: words[0].parse().unwrap(),
                    tenant: words[1].parse().unwrap(),
                    host: words[2].parse().unwrap(),
                };
                let (to, at) = (*to, words[3].parse().unwrap());
                self.arrivals.insert(Arrival { from, to, at, port });
            }
        }
    }
}

impl Beacons {
    pub fn start() -> Self {
        // A broadcast shows a leak in one direction, in which no ARP request would be answered.
        let addresses = [IpAddr::from([10, 2, 0, 255])].into();
        let air = Arc::new(Mutex::new(Air {
            addresses,
            ..Air::default()
        }));
        let weak = Arc::downgrade(&air);
        thread::spawn(move || {
            // One port at a time keeps the load low. `NAMED` is judged only in a fabric that is whole.
            for port in [OPEN, OPEN, CLOSED].into_iter().cycle() {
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

    pub fn add(&self, tag: Tag, place: &Namespaces) {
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

    pub fn remove(&self, name: Name) {
        let mut air = self.air();
        air.receive();
        air.sockets.remove(&name);
        air.callers.remove(&name);
    }

    pub fn aim_at(&self, addresses: impl IntoIterator<Item = IpAddr>) {
        self.air().addresses.extend(addresses);
    }

    /// All that has arrived since the last call.
    pub fn take(&self) -> Arrivals {
        let mut air = self.air();
        air.receive();
        std::mem::take(&mut air.arrivals)
    }

    /// The same after each container has sent to each address and port once more.
    pub fn sound(&self) -> Arrivals {
        PORTS.iter().for_each(|port| self.air().send(*port));
        thread::sleep(INTERVAL);
        self.take()
    }
}
