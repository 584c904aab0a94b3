//! The controller's TCP listener. Anybody can reach it, so connections are rate-limited before the handshake.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};

use netpipe_base::{Result, ResultExt as _, lock_ignoring_poison};
use netpipe_spec::default_route_prefix;

/// The limits on open connections and on new connections per second: per client address, and in total.
const PER_CLIENT_LIMIT: ConnectionLimit = ConnectionLimit { open: 8, rate: 10 };
const TOTAL_LIMIT: ConnectionLimit = ConnectionLimit {
    open: 128,
    rate: 200,
};

/// The maximum TCP segment size of controllers and members. It fits IPv6's minimum MTU, so they work on paths that
/// silently drop larger packets.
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
    /// The start of the second that `recent` counts.
    since: Option<Instant>,
}

/// The address by which a client is counted. An IPv6 client controls its whole /64.
fn rate_limit_key(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

impl ConnectionLimiter {
    fn try_acquire(&mut self, from: IpAddr, now: Instant) -> bool {
        if self.since.is_none_or(|since| now - since >= RATE_WINDOW) {
            self.recent.clear();
            self.since = Some(now);
        }
        let has_room = |all: &HashMap<IpAddr, usize>, limit, total| {
            all.get(&from).is_none_or(|own| *own < limit) && all.values().sum::<usize>() < total
        };
        let is_allowed = has_room(&self.open, PER_CLIENT_LIMIT.open, TOTAL_LIMIT.open)
            && has_room(&self.recent, PER_CLIENT_LIMIT.rate, TOTAL_LIMIT.rate);
        for all in [&mut self.open, &mut self.recent]
            .into_iter()
            .filter(|_| is_allowed)
        {
            *all.entry(from).or_default() += 1;
        }
        is_allowed
    }

    fn release(&mut self, from: IpAddr) {
        self.open.entry(from).and_modify(|count| *count -= 1);
        self.open.retain(|_, count| *count > 0);
    }
}

/// Listens on the wildcard address of the same family, because the host's address may change.
pub fn bind_control_port(like: IpAddr, port: u16) -> Result<TcpListener> {
    let bound = TcpListener::bind(SocketAddr::new(default_route_prefix(like).ip(), port));
    let bound = bound.inspect(|tcp| _ = setsockopt(tcp, sockopt::TcpMaxSeg, &TCP_MSS_BYTES));
    bound.or_fail_with(|| format!("cannot listen on TCP port {port}")).map_err(|error| {
        error.with_hint("stop the program that uses it (`ss -ltnp`), or pass another --control-port to `fabric init`")
    })
}

/// Accepts connections within the limits, one thread each, until the process exits.
pub fn spawn_rate_limited_accept_loop(
    listener: TcpListener,
    answer: impl Fn(TcpStream) + Send + Sync + 'static,
) {
    let limiter = Arc::new(Mutex::new(ConnectionLimiter::default()));
    let answer = Arc::new(answer);
    let accept = move || loop {
        let Ok((stream, from)) = listener.accept() else {
            // The process may be out of file descriptors.
            std::thread::sleep(RATE_WINDOW / 10);
            continue;
        };
        let from = rate_limit_key(from.ip());
        let counted = limiter.clone();
        let answer = answer.clone();
        let leave = move || lock_ignoring_poison(&counted).release(from);
        if !lock_ignoring_poison(&limiter).try_acquire(from, Instant::now()) {
            continue;
        }
        let at_end = leave.clone();
        let builder = std::thread::Builder::new();
        let work = move || {
            answer(stream);
            at_end();
        };
        if builder.spawn(work).is_err() {
            leave();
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
        assert_eq!(
            (0..999).filter(|_| limiter.try_acquire(flood, now)).count(),
            PER_CLIENT_LIMIT.open
        );
        assert!(limiter.try_acquire(other, now));
        (0..PER_CLIENT_LIMIT.open).for_each(|_| limiter.release(flood));
        let mut quick = |at| {
            limiter
                .try_acquire(flood, at)
                .then(|| limiter.release(flood))
                .is_some()
        };
        assert_eq!(
            (0..999).filter(|_| quick(now)).count(),
            PER_CLIENT_LIMIT.rate - PER_CLIENT_LIMIT.open
        );
        assert_eq!(
            (0..999).filter(|_| quick(now + RATE_WINDOW)).count(),
            PER_CLIENT_LIMIT.rate
        );
    }

    #[test]
    fn many_callers_are_bounded_together() {
        let mut limiter = ConnectionLimiter::default();
        let now = Instant::now();
        let all = (0..100_000).map(|nth| IpAddr::from(Ipv4Addr::from_bits(nth)));
        assert_eq!(
            all.filter(|from| limiter.try_acquire(*from, now)).count(),
            TOTAL_LIMIT.open
        );
        assert_eq!(
            (limiter.open.len(), limiter.recent.len()),
            (TOTAL_LIMIT.open, TOTAL_LIMIT.open)
        );
    }
}
