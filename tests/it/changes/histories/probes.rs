//! Datagrams that a guard must stop, sent throughout a step to expose a guard that lapses for a moment.

use std::net::{SocketAddrV4, UdpSocket};
use std::os::fd::AsRawFd;
use std::sync::mpsc::{self, RecvTimeoutError};
use std::thread;
use std::time::Duration;

use nix::sys::socket::{
    AddressFamily, SockFlag, SockType, SockaddrIn, bind, setsockopt, socket, sockopt,
};

use super::model::HostModel;
use super::objects::OFF;
use crate::support::{Container, Host};

const INTERVAL: Duration = Duration::from_millis(3);

pub struct GuardProbe {
    pub guard: &'static str,
    /// The attachment and the network that may have the guard.
    attachment: &'static str,
    network: &'static str,
    /// Each a container and an address.
    from: (&'static str, [u8; 4]),
    to: (&'static str, [u8; 4]),
}

pub const PROBE_COUNT: usize = 3;

static PROBES: [GuardProbe; PROBE_COUNT] = [
    GuardProbe {
        guard: "in",
        attachment: "web",
        network: "shop",
        from: ("client", [0; 4]),
        to: ("web", [10, 0, 0, 5]),
    },
    GuardProbe {
        guard: "out",
        attachment: "web",
        network: "shop",
        from: ("web", [0; 4]),
        to: ("outside", [192, 0, 2, 254]),
    },
    GuardProbe {
        guard: "port-security",
        attachment: "app",
        network: "lan",
        from: ("app", [10, 1, 0, 77]),
        to: ("peer", [10, 1, 0, 9]),
    },
];

impl GuardProbe {
    /// Whether one and the same guard stops the probe on all these hosts.
    pub fn is_stopped_by_all(&self, hosts: &[HostModel]) -> bool {
        let attached =
            Vec::from_iter(hosts.iter().filter(|host| host.settings.contains_key(self.attachment)));
        let is_exempt =
            |host: &HostModel| host.settings[self.attachment].get(self.guard) == Some(&OFF);

        attached.iter().all(|host| host.has_guard(self.attachment, self.guard))
            || hosts.iter().all(|host| host.has_guard(self.network, self.guard))
                && !attached.iter().any(|host| is_exempt(host))
    }

    /// Each datagram has its own socket, so that it is a new connection. Sending fails while a link is missing.
    fn send(&self, port: u16, text: &str) {
        let socket =
            socket(AddressFamily::Inet, SockType::Datagram, SockFlag::SOCK_CLOEXEC, None).unwrap();
        setsockopt(&socket, sockopt::IpTransparent, &true).unwrap();
        let source = SockaddrIn::from(SocketAddrV4::new(self.from.1.into(), 0));
        bind(socket.as_raw_fd(), &source).unwrap();
        let _ = UdpSocket::from(socket)
            .send_to(text.as_bytes(), SocketAddrV4::new(self.to.1.into(), port));
    }
}

/// Each probe with its sender and its receiver.
pub struct GuardProbes([(&'static GuardProbe, Container, UdpSocket); PROBE_COUNT]);

impl GuardProbes {
    pub fn new(host: &Host) -> Self {
        Self(PROBES.each_ref().map(|probe| {
            let receiver = host
                .get_container(probe.to.0)
                .namespaces()
                .run(|| UdpSocket::bind("0.0.0.0:0"))
                .unwrap();
            receiver.set_nonblocking(true).unwrap();
            (probe, host.get_container(probe.from.0), receiver)
        }))
    }

    /// Runs `work`, and also returns the probes that arrived meanwhile. `label` distinguishes them
    /// from an earlier step's.
    pub fn send_during<T>(
        self,
        label: &str,
        work: impl FnOnce() -> T,
    ) -> (T, Vec<&'static GuardProbe>) {
        let result = thread::scope(|scope| {
            let mut stops = Vec::new();
            for (probe, sender, receiver) in &self.0 {
                let port = receiver.local_addr().unwrap().port();
                let (stop, stopped) = mpsc::channel::<()>();
                stops.push(stop);
                let send_until_stopped = move || {
                    while stopped.recv_timeout(INTERVAL) == Err(RecvTimeoutError::Timeout) {
                        probe.send(port, label);
                    }
                };
                scope.spawn(move || sender.namespaces().run(send_until_stopped));
            }
            work()
        });

        let mut arrived = Vec::new();
        for (probe, _, receiver) in self.0 {
            let mut bytes = [0; 32];
            while let Ok(length) = receiver.recv(&mut bytes) {
                if bytes[..length] == *label.as_bytes() {
                    arrived.push(probe);
                    break;
                }
            }
        }
        (result, arrived)
    }
}
