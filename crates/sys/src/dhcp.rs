//! DHCPv4 (RFC 2131): asking for an address, by the crate mozim, refusing it and giving it back.
//! All of it happens in the calling thread's namespace. The answers of servers are passed on
//! without a check.

use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::time::Duration;

use mozim::{DhcpError, DhcpV4Client, DhcpV4Config, DhcpV4Lease, DhcpV4State};
use tokio::time::{Instant, sleep_until};

use crate::dhcp_message::{DECLINE, RELEASE, REQUESTED, SERVER, build, frame};
use crate::dhcp_tap::Tap;
use crate::dhcp6::Given6;
use crate::neighbour::{self, AskingLink, packet_socket, transmit};
use crate::process::close_in_background;
use crate::signal::Interrupt;
use crate::watch::{readable, runtime};
use netpipe_base::{Context, Error, Result};
use netpipe_spec::{DhcpClientId, IfName, Mac};

/// How long a server that knows the address may take to confirm it before any other is
/// asked for.
const CONFIRM: Duration = Duration::from_secs(4);

/// How long a client with a valid lease waits for any sign of a server. After a third of it, it asks
/// for any address: a server that has lost its leases may answer only that, after a ping of 3 s.
pub const BRIEF: Duration = Duration::from_secs(6);

const SELECT: Duration = Duration::from_secs(5);

/// How long a client that was refused, or that could not send, waits before it asks again:
/// as long as udhcpc does, so that nobody has it ask without end.
pub const PAUSE: Duration = Duration::from_secs(3);

/// How long the next hop to a server may take to answer to ARP.
const ANSWERED: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct Asking {
    pub dev: IfName,
    pub link: u32,
    pub mac: Mac,
    pub id: DhcpClientId,
    pub hostname: Option<String>,
}

impl Asking {
    pub const fn by(&self) -> AskingLink {
        AskingLink::new(self.link, self.mac)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Held4 {
    pub address: Ipv4Addr,
    pub server: Ipv4Addr,
    /// Until it is to be renewed, rebound, and over.
    pub left: (u32, u32, u32),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Given4 {
    pub address: Ipv4Addr,
    pub mask: Ipv4Addr,
    pub server: Ipv4Addr,
    pub seconds: u32,
    pub renew: u32,
    pub rebind: u32,
    pub routers: Vec<Ipv4Addr>,
    pub routes: Option<Vec<(Ipv4Addr, u8, Ipv4Addr)>>,
    pub mtu: Option<u16>,
    pub dns: Vec<Ipv4Addr>,
    pub search: Vec<String>,
    pub domain: Option<String>,
}

impl From<&DhcpV4Lease> for Given4 {
    fn from(lease: &DhcpV4Lease) -> Self {
        let routes = lease.classless_routes.as_ref();
        Self {
            address: lease.yiaddr,
            mask: lease.subnet_mask,
            server: match lease.srv_id.is_unspecified() {
                true => lease.siaddr,
                false => lease.srv_id,
            },
            seconds: lease.lease_time_sec,
            renew: lease.t1_sec,
            rebind: lease.t2_sec,
            routers: lease.gateways.clone().unwrap_or_default(),
            routes: routes.map(|all| {
                let each = all.iter();
                each.map(|one| (one.destination, one.prefix_length, one.router))
                    .collect()
            }),
            mtu: lease.mtu,
            dns: lease.dns_srvs.clone().unwrap_or_default(),
            search: lease.domain_search.clone().unwrap_or_default(),
            domain: lease.domain_name.clone(),
        }
    }
}

impl From<&Given4> for Held4 {
    fn from(given: &Given4) -> Self {
        Self {
            address: given.address,
            server: given.server,
            left: (given.renew, given.rebind, given.seconds),
        }
    }
}

/// The library's form of a lease to confirm. Its times must be in order.
fn known(address: Ipv4Addr) -> DhcpV4Lease {
    let mut lease = DhcpV4Lease::default();
    lease.yiaddr = address;
    (lease.t1_sec, lease.t2_sec, lease.lease_time_sec) = (1, 2, 3);
    lease
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Given {
    V4(Given4),
    V6(Given6),
    Routers(Vec<crate::router::Made>),
}

fn config(asking: &Asking) -> Result<DhcpV4Config> {
    let mut config = DhcpV4Config::new(asking.dev.as_str());
    config.set_iface_index(asking.link);
    config.set_iface_mac_raw(&asking.mac.0).map_err(failed)?;
    config.set_client_id(asking.id.kind(), asking.id.value());
    if let Some(name) = &asking.hostname {
        config.set_host_name(name);
    }
    Ok(config)
}

pub(super) fn failed(error: DhcpError) -> Error {
    Error::failed("the DHCP client failed").because(error)
}

pub(super) async fn stopped(interrupt: &Interrupt) -> Error {
    let Some(stream) = interrupt.stream() else {
        return pending().await;
    };
    let Ok(watched) = readable(stream.as_fd()) else {
        return pending().await;
    };
    loop {
        if let Err(error) = interrupt.check() {
            return error;
        }
        let Ok(mut ready) = watched.readable().await else {
            return pending().await;
        };
        // The byte of a cleared signal is still there.
        if interrupt.check().is_ok() {
            ready.clear_ready();
        }
    }
}

/// Asks for a lease. Gives none only if `is_brief`, when no server has sent anything in [`BRIEF`].
pub fn ask(
    asking: &Asking,
    before: Option<Ipv4Addr>,
    patience: Duration,
    is_brief: bool,
    interrupt: &Interrupt,
) -> Result<Option<Given4>> {
    interrupt.check()?;
    runtime()?.block_on(async {
        tokio::select! {
            biased;
            error = stopped(interrupt) => Err(error),
            given = asked(asking, before, patience, is_brief, 0) => given,
        }
    })
}

/// Asks until there is an answer. From the second time on that servers refuse, with pauses;
/// `refusals` counts those of before.
pub(super) async fn asked(
    asking: &Asking,
    before: Option<Ipv4Addr>,
    patience: Duration,
    is_brief: bool,
    mut refusals: u32,
) -> Result<Option<Given4>> {
    let end = Instant::now() + patience;
    let brief_end = end.min(Instant::now() + BRIEF);
    let tap = Tap::open(asking.link);
    let mut tap = tap.or_failed(|| format!("cannot watch `{}`", asking.dev))?;
    let known = before.map(known);
    let confirm = if is_brief { BRIEF / 3 } else { CONFIRM };
    let mut phase = known.is_some().then(|| Instant::now() + confirm);
    let mut client = DhcpV4Client::init(config(asking)?, known).await;
    loop {
        let mut running = client.map_err(failed)?;
        let state = tokio::select! {
            biased;
            () = sleep_until(brief_end), if is_brief && tap.flaw.is_none() => match tap.flaw {
                None => return Ok(None),
                Some(_) => None,
            },
            () = sleep_until(end) => return Err(silence(asking, &tap, patience)),
            () = tap.refusal() => {
                refusals += 1;
                None
            }
            () = sleep_until(phase.unwrap_or(end)) => None,
            state = running.run() => Some(state.map_err(failed)?),
        };
        let selects = matches!(state, Some(DhcpV4State::Selecting));
        phase = selects.then(|| Instant::now() + SELECT);
        match state {
            Some(DhcpV4State::Done(lease)) => return Ok(Some(Given4::from(&*lease))),
            Some(_) => client = Ok(running),
            // Refused, or forgotten: any address will do.
            None => {
                if refusals > 1 {
                    sleep_until(end.min(Instant::now() + PAUSE)).await;
                }
                client = DhcpV4Client::init(config(asking)?, None).await;
            }
        }
    }
}

fn silence(asking: &Asking, tap: &Tap, patience: Duration) -> Error {
    let (dev, seconds) = (&asking.dev, patience.as_secs_f64().round());
    match &tap.flaw {
        Some(flaw) => Error::failed(format!(
            "no DHCP server gave `{dev}` a usable address in {seconds} s: {flaw}"
        ))
        .hint("check the server's configuration, and whether another server answers on that link"),
        None => Error::failed(format!("no DHCP server answered on `{dev}` in {seconds} s"))
            .hint("check that a server serves that link, or pass --dhcp-timeout to wait longer"),
    }
}

/// Gives an address back: one message, that nobody confirms (RFC 2131 section 4.4.6). It is sent
/// to the server by way of `next`, the server itself or a router: only frames to that one are
/// forwarded. They are netpipe's own, so the address need not be on the link, and who sends them
/// knows that they have left.
pub fn release(asking: &Asking, held: &Held4, next: Ipv4Addr) -> Result<()> {
    let question = neighbour::Question {
        neighbour: next.into(),
        source: held.address.into(),
    };
    // Also while what a signal stopped is taken back.
    let uninterrupted = Interrupt::default();
    let end = Instant::now().into_std() + ANSWERED;
    let answers = neighbour::ask(asking.by(), &[question], end, &uninterrupted)?;
    close_in_background(answers.spent);
    let next = answers.macs.first().copied().unwrap_or(EVERYBODY);
    let options = [(SERVER, held.server)];
    let message = build(asking, RELEASE, number(), held.address, &options);
    send(asking, next, held.address, held.server, &message)
}

/// Tells a server that somebody else has the address that it gave (RFC 2131 section 4.4.4), so
/// that it gives another.
pub fn decline(asking: &Asking, given: &Given4) -> Result<()> {
    let nobody = Ipv4Addr::UNSPECIFIED;
    let options = [(REQUESTED, given.address), (SERVER, given.server)];
    let message = build(asking, DECLINE, number(), nobody, &options);
    send(asking, EVERYBODY, nobody, Ipv4Addr::BROADCAST, &message)
}

const EVERYBODY: Mac = Mac([0xff; 6]);

/// A number for a question, by which its answer is known. Keys of hashes are random bytes.
pub(super) fn number() -> u32 {
    RandomState::new().hash_one(()) as u32
}

fn send(asking: &Asking, next: Mac, from: Ipv4Addr, to: Ipv4Addr, message: &[u8]) -> Result<()> {
    let frame = frame(asking.mac, next, from, to, message);
    // With protocol 0, the socket receives no frames.
    let sent = packet_socket(asking.link, 0, None).and_then(|socket| {
        transmit(&socket, asking.link, &frame)?;
        close_in_background(vec![socket]);
        Ok(())
    });
    sent.or_failed(|| format!("cannot send to a DHCP server by `{}`", asking.dev))
}
