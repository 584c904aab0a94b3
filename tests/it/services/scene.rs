//! Helpers that probe a service's backends, on the hosts of `access::scene` or `fabric::scene`.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::support::Namespaces;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::tenants::sockets::{EchoClient, EchoReply, PROTOCOLS, Protocol};

/// The timeout for one reply.
const WAIT: Duration = Duration::from_secs(3);

/// This many connections per protocol miss one of four backends once in a million times.
const TRIES: usize = 52;

/// Sends one request on a new connection.
pub fn query_backend(
    place: &Namespaces,
    protocol: Protocol,
    to: SocketAddr,
) -> io::Result<EchoReply> {
    EchoClient::connect(place, protocol, None, to, WAIT)?.round_trip("who")
}

/// The names of the backends that answer new connections, sorted and separated by spaces. A
/// failure, such as `refused`, replaces the whole result.
pub fn probe_backend_names(place: &Namespaces, protocol: Protocol, to: SocketAddr) -> String {
    let mut names = BTreeSet::new();
    for _ in 0..TRIES {
        match query_backend(place, protocol, to) {
            Ok((name, _)) => names.insert(name),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused && names.is_empty() => {
                return "refused".into();
            }
            Err(error) => return format!("{error}, after answers of {names:?}"),
        };
    }
    Vec::from_iter(names).join(" ")
}

/// Whether the [`probe_backend_names`] at a port of these addresses is `wanted`, by TCP and by UDP.
pub fn check_backends(
    place: &Namespaces,
    ips: &[IpAddr],
    port: u16,
    wanted: &str,
) -> Result<(), String> {
    for to in ips.iter().map(|ip| SocketAddr::new(*ip, port)) {
        for protocol in PROTOCOLS {
            let found = probe_backend_names(place, protocol, to);
            if found != wanted {
                return Err(format!("{to} by {protocol:?}: `{found}`, and not `{wanted}`"));
            }
        }
    }
    Ok(())
}

/// Waits until [`check_backends`] succeeds.
#[track_caller]
pub fn await_backends(place: &Namespaces, ips: &[IpAddr], port: u16, wanted: &str) {
    until_within(RECONNECT_TIMEOUT, "other backends answer", || {
        check_backends(place, ips, port, wanted)
    });
}
