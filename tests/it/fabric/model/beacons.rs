//! All containers keep sending datagrams to every address that any container has had, and note what arrives.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{setsockopt, sockopt};

use super::judge::{Arrival, Arrivals, Tag};
use super::step::Name;
use crate::support::Namespaces;

const INTERVAL: Duration = Duration::from_millis(100);

const PORT: u16 = 7;

/// Its thread ends with the value.
pub struct Beacons(Arc<Mutex<Air>>);

#[derive(Default)]
struct Air {
    sockets: BTreeMap<Name, (Tag, UdpSocket)>,
    addresses: BTreeSet<IpAddr>,
    arrivals: Arrivals,
}

impl Air {
    fn send(&self) {
        for (Tag { name, tenant, host }, socket) in self.sockets.values() {
            for ip in &self.addresses {
                // Most addresses are not there, and a container may have no link.
                let text = format!("{name} {tenant} {host} {ip}");
                let _ = socket.send_to(text.as_bytes(), (*ip, PORT));
            }
        }
    }

    fn receive(&mut self) {
        let mut bytes = [0; 64];
        for (to, socket) in self.sockets.values() {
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
                self.arrivals.insert(Arrival { from, to, at });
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
            while let Some(air) = weak.upgrade() {
                let mut air = air.lock().unwrap();
                air.receive();
                air.send();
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
        let socket = place.run(|| UdpSocket::bind(("::", PORT))).unwrap();
        socket.set_nonblocking(true).unwrap();
        socket.set_broadcast(true).unwrap();
        // Datagrams that wait for a neighbour's answer count against the sender.
        setsockopt(&socket, sockopt::SndBufForce, &(4 << 20)).unwrap();
        setsockopt(&socket, sockopt::RcvBufForce, &(4 << 20)).unwrap();
        self.air().sockets.insert(tag.name, (tag, socket));
    }

    pub fn remove(&self, name: Name) {
        let mut air = self.air();
        air.receive();
        air.sockets.remove(&name);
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

    /// The same after each container has sent to each address once more.
    pub fn sound(&self) -> Arrivals {
        self.air().send();
        thread::sleep(INTERVAL);
        self.take()
    }
}
