//! Questions to a service. The hosts and containers are those of `access::scene` or `fabric::scene`.

use std::collections::BTreeSet;
use std::io::{self, ErrorKind};
use std::net::{IpAddr, SocketAddr};
use std::time::Duration;

use crate::support::Namespaces;
use crate::support::poll::{RECONNECT, until_within};
use crate::tenants::sockets::{Answer, Client, PROTOCOLS, Protocol};

/// The wait for one answer.
const WAIT: Duration = Duration::from_secs(3);

/// So many connections of each protocol miss one of four backends once in a million times.
const TRIES: usize = 52;

/// Asks once, on a new connection.
pub fn ask(place: &Namespaces, protocol: Protocol, to: SocketAddr) -> io::Result<Answer> {
    Client::open(place, protocol, None, to, WAIT)?.ask("who")
}

/// The names of those who answer new connections, in order and with spaces between them. Any failure is the whole
/// result, such as `refused`.
pub fn spread(place: &Namespaces, protocol: Protocol, to: SocketAddr) -> String {
    let mut names = BTreeSet::new();
    for _ in 0..TRIES {
        match ask(place, protocol, to) {
            Ok((name, _)) => names.insert(name),
            Err(error) if error.kind() == ErrorKind::ConnectionRefused && names.is_empty() => {
                return "refused".into();
            }
            Err(error) => return format!("{error}, after answers of {names:?}"),
        };
    }
    Vec::from_iter(names).join(" ")
}

/// Whether the [`spread`] at a port of these addresses is `wanted`, by TCP and by UDP.
pub fn is_spread(
    place: &Namespaces,
    ips: &[IpAddr],
    port: u16,
    wanted: &str,
) -> Result<(), String> {
    for to in ips.iter().map(|ip| SocketAddr::new(*ip, port)) {
        for protocol in PROTOCOLS {
            let found = spread(place, protocol, to);
            if found != wanted {
                return Err(format!(
                    "{to} by {protocol:?}: `{found}`, and not `{wanted}`"
                ));
            }
        }
    }
    Ok(())
}

/// Waits until that is so.
#[track_caller]
pub fn spreads(place: &Namespaces, ips: &[IpAddr], port: u16, wanted: &str) {
    until_within(RECONNECT, "other backends answer", || {
        is_spread(place, ips, port, wanted)
    });
}
