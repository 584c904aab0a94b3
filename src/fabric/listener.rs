//! The controller's port. Anybody can reach it, so callers are counted before they cost anything.

use std::collections::HashMap;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use nix::sys::socket::{setsockopt, sockopt};

use crate::error::{Context as _, Result};

/// The connections that may be open, and those that may begin in a second: from one address, and in all.
const OF_ONE: Limit = Limit { open: 8, rate: 10 };
const OF_ALL: Limit = Limit {
    open: 128,
    rate: 200,
};

/// The most data in a TCP segment of controllers and members. It fits IPv6's least MTU, so they work on a
/// path that drops larger packets in silence.
pub const SEGMENT: u32 = 1200;

const SECOND: Duration = Duration::from_secs(1);

#[derive(Clone, Copy)]
struct Limit {
    open: usize,
    rate: usize,
}

/// Counts callers. It holds no more addresses than its limits let in.
#[derive(Default)]
struct Gate {
    open: HashMap<IpAddr, usize>,
    begun: HashMap<IpAddr, usize>,
    /// The start of the second in which those have begun.
    since: Option<Instant>,
}

/// Whoever has an address of IPv6 has its whole /64.
fn caller(ip: IpAddr) -> IpAddr {
    match ip.to_canonical() {
        IpAddr::V6(v6) => Ipv6Addr::from_bits(v6.to_bits() >> 64 << 64).into(),
        v4 => v4,
    }
}

impl Gate {
    fn enter(&mut self, from: IpAddr, now: Instant) -> bool {
        if self.since.is_none_or(|since| now - since >= SECOND) {
            self.begun.clear();
            self.since = Some(now);
        }
        let has_room = |all: &HashMap<IpAddr, usize>, one, total| {
            all.get(&from).is_none_or(|own| *own < one) && all.values().sum::<usize>() < total
        };
        let is_let_in = has_room(&self.open, OF_ONE.open, OF_ALL.open)
            && has_room(&self.begun, OF_ONE.rate, OF_ALL.rate);
        for all in [&mut self.open, &mut self.begun]
            .into_iter()
            .filter(|_| is_let_in)
        {
            *all.entry(from).or_default() += 1;
        }
        is_let_in
    }

    fn leave(&mut self, from: IpAddr) {
        self.open.entry(from).and_modify(|count| *count -= 1);
        self.open.retain(|_, count| *count > 0);
    }
}

/// All addresses of that family, for the host's own may change.
pub fn everywhere(like: IpAddr) -> IpAddr {
    match like {
        IpAddr::V4(_) => Ipv4Addr::UNSPECIFIED.into(),
        IpAddr::V6(_) => Ipv6Addr::UNSPECIFIED.into(),
    }
}

pub fn bind(like: IpAddr, port: u16) -> Result<TcpListener> {
    let bound = TcpListener::bind(SocketAddr::new(everywhere(like), port));
    let bound = bound.inspect(|tcp| _ = setsockopt(tcp, sockopt::TcpMaxSeg, &SEGMENT));
    bound.or_failed(|| format!("cannot listen on TCP port {port}")).map_err(|error| {
        error.hint("end the program that has it (`ss -ltnp`), or give `fabric init` another --control-port")
    })
}

/// Has each caller that is let in answered on a thread of its own, for as long as the process runs.
pub fn serve(listener: TcpListener, answer: impl Fn(TcpStream) + Send + Sync + 'static) {
    let (gate, answer) = (Arc::new(Mutex::new(Gate::default())), Arc::new(answer));
    let accept = move || loop {
        let Ok((stream, from)) = listener.accept() else {
            // There may be no descriptors.
            std::thread::sleep(SECOND / 10);
            continue;
        };
        let (from, counted, answer) = (caller(from.ip()), gate.clone(), answer.clone());
        let leave = move || {
            counted
                .lock()
                .unwrap_or_else(PoisonError::into_inner)
                .leave(from);
        };
        if !gate
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .enter(from, Instant::now())
        {
            continue;
        }
        let (at_end, builder) = (leave.clone(), std::thread::Builder::new());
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
    use super::*;

    #[test]
    fn one_caller_takes_nothing_from_another() {
        let (mut gate, now) = (Gate::default(), Instant::now());
        let [flood, other] = ["2001:db8::1", "192.0.2.1"].map(|it| caller(it.parse().unwrap()));
        assert_eq!(caller("2001:db8::2:3".parse().unwrap()), flood);
        assert_eq!(
            (0..999).filter(|_| gate.enter(flood, now)).count(),
            OF_ONE.open
        );
        assert!(gate.enter(other, now));
        (0..OF_ONE.open).for_each(|_| gate.leave(flood));
        let mut quick = |at| gate.enter(flood, at).then(|| gate.leave(flood)).is_some();
        assert_eq!(
            (0..999).filter(|_| quick(now)).count(),
            OF_ONE.rate - OF_ONE.open
        );
        assert_eq!(
            (0..999).filter(|_| quick(now + SECOND)).count(),
            OF_ONE.rate
        );
    }

    #[test]
    fn many_callers_are_bounded_together() {
        let (mut gate, now) = (Gate::default(), Instant::now());
        let all = (0..100_000).map(|nth| IpAddr::from(Ipv4Addr::from_bits(nth)));
        assert_eq!(
            all.filter(|from| gate.enter(*from, now)).count(),
            OF_ALL.open
        );
        assert_eq!(
            (gate.open.len(), gate.begun.len()),
            (OF_ALL.open, OF_ALL.open)
        );
    }
}
