//! The TCP listener on which a host's controller receives requests from other hosts, such as that
//! of `netpipe fabric join`.
//!
//! Anyone who can reach the port can connect, and each connection costs a thread and a TLS
//! handshake before the caller is known. Connections are therefore limited first, both per client
//! and in total, so that a flood from one address does not keep other hosts out.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};

use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison};
use netpipe_spec::default_route_prefix;

/// The limits per client address on open connections, and on new connections per second.
const PER_CLIENT_LIMIT: ConnectionLimit = ConnectionLimit { open: 8, rate: 10 };
/// The limits across all clients on open connections, and on new connections per second.
const TOTAL_LIMIT: ConnectionLimit = ConnectionLimit { open: 128, rate: 200 };

/// The maximum TCP segment size of controllers and store members. It fits IPv6's minimum MTU, so
/// that their connections work on paths that silently drop larger packets.
pub const TCP_MSS_BYTES: u32 = 1200;

const RATE_WINDOW: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct ConnectionLimit {
    open: usize,
    rate: usize,
}

/// Counts connections by client address. The limits also bound the size of its maps.
#[derive(Default)]
struct ConnectionLimiter {
    open: HashMap<IpAddr, usize>,
    recent: HashMap<IpAddr, usize>,
    /// The start of the one-second window that `recent` counts.
    since: Option<Instant>,
}

/// Returns the address under which a client is counted: its /64 for IPv6, because a client controls
/// that whole prefix.
fn rate_limit_key(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

impl ConnectionLimiter {
    /// Counts a new connection from `client`. Returns `false`, and counts nothing, if that would
    /// exceed a limit.
    fn try_acquire(&mut self, client: IpAddr, now: Instant) -> bool {
        if self.since.is_none_or(|since| now - since >= RATE_WINDOW) {
            self.recent.clear();
            self.since = Some(now);
        }

        let has_room = |counts: &HashMap<IpAddr, usize>, limit, total| {
            counts.get(&client).is_none_or(|count| *count < limit)
                && counts.values().sum::<usize>() < total
        };
        let is_allowed = has_room(&self.open, PER_CLIENT_LIMIT.open, TOTAL_LIMIT.open)
            && has_room(&self.recent, PER_CLIENT_LIMIT.rate, TOTAL_LIMIT.rate);
        if is_allowed {
            for counts in [&mut self.open, &mut self.recent] {
                *counts.entry(client).or_default() += 1;
            }
        }
        is_allowed
    }

    fn release(&mut self, client: IpAddr) {
        self.open.entry(client).and_modify(|count| *count -= 1);
        self.open.retain(|_, count| *count > 0);
    }
}

/// Listens on the wildcard address of `local`'s family, because the host's address may change.
pub fn bind_control_port(local: IpAddr, port: u16) -> Result<TcpListener> {
    let hint = "stop the program that uses it (`ss -ltnp`), or pass another --control-port to \
                `fabric init`";
    let listener = TcpListener::bind(SocketAddr::new(default_route_prefix(local).ip(), port))
        .or_fail_with(|| format!("cannot listen on TCP port {port}"))
        .map_err(|error| error.with_hint(hint))?;
    let _ = setsockopt(&listener, sockopt::TcpMaxSeg, &TCP_MSS_BYTES);
    Ok(listener)
}

/// Accepts connections within the limits, one thread each, until the process exits.
pub fn spawn_rate_limited_accept_loop(
    listener: TcpListener,
    handle_connection: impl Fn(TcpStream) + Send + Sync + 'static,
) {
    let limiter = Arc::new(Mutex::new(ConnectionLimiter::default()));
    let handle_connection = Arc::new(handle_connection);
    let accept = move || loop {
        let Ok((stream, client)) = listener.accept() else {
            // Pause instead of spinning: the process may be out of file descriptors.
            std::thread::sleep(RATE_WINDOW / 10);
            continue;
        };

        let client = rate_limit_key(client.ip());
        let is_allowed = lock_ignoring_poison(&limiter).try_acquire(client, Instant::now());
        if !is_allowed {
            continue;
        }

        let thread_limiter = limiter.clone();
        let handle_connection = handle_connection.clone();
        let thread = std::thread::Builder::new().spawn(move || {
            handle_connection(stream);
            lock_ignoring_poison(&thread_limiter).release(client);
        });
        if thread.is_err() {
            lock_ignoring_poison(&limiter).release(client);
        }
    };
    std::thread::spawn(accept);
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::*;

    #[test]
    fn one_caller_takes_nothing_from_another() {
        let mut limiter = ConnectionLimiter::default();
        let now = Instant::now();
        let [flood, other] =
            ["2001:db8::1", "192.0.2.1"].map(|ip| rate_limit_key(ip.parse().unwrap()));
        assert_eq!(rate_limit_key("2001:db8::2:3".parse().unwrap()), flood);

        // A flood fills only its own quota of open connections.
        assert_eq!(
            (0..999).filter(|_| limiter.try_acquire(flood, now)).count(),
            PER_CLIENT_LIMIT.open
        );
        assert!(limiter.try_acquire(other, now));
        // Short connections are limited by the rate, which starts afresh in the next window.
        for _ in 0..PER_CLIENT_LIMIT.open {
            limiter.release(flood);
        }
        let mut connect_briefly =
            |at| limiter.try_acquire(flood, at).then(|| limiter.release(flood)).is_some();
        assert_eq!(
            (0..999).filter(|_| connect_briefly(now)).count(),
            PER_CLIENT_LIMIT.rate - PER_CLIENT_LIMIT.open
        );
        assert_eq!(
            (0..999).filter(|_| connect_briefly(now + RATE_WINDOW)).count(),
            PER_CLIENT_LIMIT.rate
        );
    }

    #[test]
    fn many_callers_are_bounded_together() {
        let mut limiter = ConnectionLimiter::default();
        let now = Instant::now();
        let clients = (0..100_000).map(|index| IpAddr::from(Ipv4Addr::from_bits(index)));

        assert_eq!(
            clients.filter(|client| limiter.try_acquire(*client, now)).count(),
            TOTAL_LIMIT.open
        );
        assert_eq!(
            (limiter.open.len(), limiter.recent.len()),
            (TOTAL_LIMIT.open, TOTAL_LIMIT.open)
        );
    }
}
