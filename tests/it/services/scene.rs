//! Questions to a service. The hosts and containers are those of `access::scene` or `fabric::scene`.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::support::Namespaces;
use crate::support::poll::{RECONNECT_TIMEOUT, until_within};
use crate::tenants::sockets::{EchoClient, EchoReply, PROTOCOLS, Protocol};

/// The wait for one answer.
const WAIT: Duration = Duration::from_secs(3);

/// So many connections of each protocol miss one of four backends once in a million times.
const TRIES: usize = 52;

/// Asks once, on a new connection.
pub fn query_backend(
    place: &Namespaces,
    protocol: Protocol,
    to: SocketAddr,
) -> io::Result<EchoReply> {
    EchoClient::connect(place, protocol, None, to, WAIT)?.round_trip("who")
}

/// The names of those who answer new connections, in order and with spaces between them. Any failure is the whole
/// result, such as `refused`.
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

/// Waits until that is so.
#[track_caller]
pub fn await_backends(place: &Namespaces, ips: &[IpAddr], port: u16, wanted: &str) {
    until_within(RECONNECT_TIMEOUT, "other backends answer", || {
        check_backends(place, ips, port, wanted)
    });
}
