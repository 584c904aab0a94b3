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

use crate::arp_probe::{self, ProbeSourceInterface, open_packet_socket, send_raw_ethernet_frame};
use crate::dhcp_message::{
    DHCPDECLINE, DHCPRELEASE, OPTION_REQUESTED_IP, OPTION_SERVER_ID, build_client_message,
    build_ethernet_frame,
};
use crate::dhcp_sniffer::OwnDhcpReplySniffer;
use crate::dhcp6::Dhcp6Lease;
use crate::process::close_sockets_in_background;
use crate::signal::Interrupt;
use crate::watch::{new_current_thread_runtime, register_async_fd};
use netpipe_base::{Error, Result, ResultExt};
use netpipe_spec::{DhcpClientId, IfName, Mac};

/// How long a server that knows the address may take to confirm it before any other is
/// asked for.
const INIT_REBOOT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a client with a valid lease waits for any sign of a server. After a third of it, it asks
/// for any address: a server that has lost its leases may answer only that, after a ping of 3 s.
pub const SERVER_SILENCE_TIMEOUT: Duration = Duration::from_secs(6);

const SELECTING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client that was refused, or that could not send, waits before it asks again:
/// as long as udhcpc does, so that nobody has it ask without end.
pub const RETRY_DELAY: Duration = Duration::from_secs(3);

/// How long the next hop to a server may take to answer to ARP.
const NEXT_HOP_ARP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone)]
pub struct Dhcp4ClientConfig {
    pub dev: IfName,
    pub link: u32,
    pub mac: Mac,
    pub id: DhcpClientId,
    pub hostname: Option<String>,
}

impl Dhcp4ClientConfig {
    pub const fn probe_source_interface(&self) -> ProbeSourceInterface {
        ProbeSourceInterface::new(self.link, self.mac)
    }
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dhcp4Binding {
    pub address: Ipv4Addr,
    pub server: Ipv4Addr,
    /// Until it is to be renewed, rebound, and over.
    pub left: (u32, u32, u32),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dhcp4Lease {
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

impl From<&DhcpV4Lease> for Dhcp4Lease {
    fn from(lease: &DhcpV4Lease) -> Self {
        let routes = lease.classless_routes.as_ref();
        Self {
            address: lease.yiaddr,
            mask: lease.subnet_mask,
            server: if lease.srv_id.is_unspecified() {
                lease.siaddr
            } else {
                lease.srv_id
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

impl From<&Dhcp4Lease> for Dhcp4Binding {
    fn from(given: &Dhcp4Lease) -> Self {
        Self {
            address: given.address,
            server: given.server,
            left: (given.renew, given.rebind, given.seconds),
        }
    }
}

/// The library's form of a lease to confirm. Its times must be in order.
fn build_init_reboot_lease(address: Ipv4Addr) -> DhcpV4Lease {
    let mut lease = DhcpV4Lease::default();
    lease.yiaddr = address;
    (lease.t1_sec, lease.t2_sec, lease.lease_time_sec) = (1, 2, 3);
    lease
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DhcpOrSlaacResult {
    V4(Dhcp4Lease),
    V6(Dhcp6Lease),
    Routers(Vec<crate::slaac::SlaacAddress>),
}

fn build_mozim_config(client_config: &Dhcp4ClientConfig) -> Result<DhcpV4Config> {
    let mut config = DhcpV4Config::new(client_config.dev.as_str());
    config.set_iface_index(client_config.link);
    config
        .set_iface_mac_raw(&client_config.mac.0)
        .map_err(dhcp_client_error)?;
    config.set_client_id(client_config.id.type_byte(), client_config.id.value());
    if let Some(name) = &client_config.hostname {
        config.set_host_name(name);
    }
    Ok(config)
}

pub(super) fn dhcp_client_error(error: DhcpError) -> Error {
    Error::failed("the DHCP client failed").with_cause(error)
}

pub(super) async fn wait_for_interrupt(interrupt: &Interrupt) -> Error {
    let Some(stream) = interrupt.wakeup_socket() else {
        return pending().await;
    };
    let Ok(watched) = register_async_fd(stream.as_fd()) else {
        return pending().await;
    };
    loop {
        if let Err(error) = interrupt.fail_if_interrupted() {
            return error;
        }
        let Ok(mut ready) = watched.readable().await else {
            return pending().await;
        };
        // The byte of a cleared signal is still there.
        if interrupt.fail_if_interrupted().is_ok() {
            ready.clear_ready();
        }
    }
}

/// Asks for a lease. Gives none only if `is_brief`, when no server has sent anything in [`SERVER_SILENCE_TIMEOUT`].
pub fn request_lease(
    client_config: &Dhcp4ClientConfig,
    before: Option<Ipv4Addr>,
    timeout: Duration,
    is_brief: bool,
    interrupt: &Interrupt,
) -> Result<Option<Dhcp4Lease>> {
    interrupt.fail_if_interrupted()?;
    new_current_thread_runtime()?.block_on(async {
        tokio::select! {
            biased;
            error = wait_for_interrupt(interrupt) => Err(error),
            given = request_lease_async(client_config, before, timeout, is_brief, 0) => given,
        }
    })
}

/// Asks until there is an answer. From the second time on that servers refuse, with pauses;
/// `refusals` counts those of before.
pub(super) async fn request_lease_async(
    client_config: &Dhcp4ClientConfig,
    before: Option<Ipv4Addr>,
    timeout: Duration,
    is_brief: bool,
    mut refusals: u32,
) -> Result<Option<Dhcp4Lease>> {
    let end = Instant::now() + timeout;
    let brief_end = end.min(Instant::now() + SERVER_SILENCE_TIMEOUT);
    let tap = OwnDhcpReplySniffer::open(client_config.link);
    let mut tap = tap.or_fail_with(|| format!("cannot watch `{}`", client_config.dev))?;
    let known = before.map(build_init_reboot_lease);
    let confirm = if is_brief {
        SERVER_SILENCE_TIMEOUT / 3
    } else {
        INIT_REBOOT_TIMEOUT
    };
    let mut phase = known.is_some().then(|| Instant::now() + confirm);
    let mut client = DhcpV4Client::init(build_mozim_config(client_config)?, known).await;
    loop {
        let mut running = client.map_err(dhcp_client_error)?;
        let state = tokio::select! {
            biased;
            () = sleep_until(brief_end), if is_brief && tap.flaw.is_none() => match tap.flaw {
                None => return Ok(None),
                Some(_) => None,
            },
            () = sleep_until(end) => return Err(no_lease_error(client_config, &tap, timeout)),
            () = tap.wait_for_nak() => {
                refusals += 1;
                None
            }
            () = sleep_until(phase.unwrap_or(end)) => None,
            state = running.run() => Some(state.map_err(dhcp_client_error)?),
        };
        let selects = matches!(state, Some(DhcpV4State::Selecting));
        phase = selects.then(|| Instant::now() + SELECTING_TIMEOUT);
        match state {
            Some(DhcpV4State::Done(lease)) => return Ok(Some(Dhcp4Lease::from(&*lease))),
            Some(_) => client = Ok(running),
            // Refused, or forgotten: any address will do.
            None => {
                if refusals > 1 {
                    sleep_until(end.min(Instant::now() + RETRY_DELAY)).await;
                }
                client = DhcpV4Client::init(build_mozim_config(client_config)?, None).await;
            }
        }
    }
}

fn no_lease_error(
    client_config: &Dhcp4ClientConfig,
    tap: &OwnDhcpReplySniffer,
    timeout: Duration,
) -> Error {
    let dev = &client_config.dev;
    let seconds = timeout.as_secs_f64().round();
    match &tap.flaw {
        Some(flaw) => Error::failed(format!(
            "no DHCP server gave `{dev}` a usable address in {seconds} s: {flaw}"
        ))
        .with_hint(
            "check the server's configuration, and whether another server answers on that link",
        ),
        None => Error::failed(format!("no DHCP server answered on `{dev}` in {seconds} s"))
            .with_hint(
                "check that a server serves that link, or pass --dhcp-timeout to wait longer",
            ),
    }
}

/// Gives an address back: one message, that nobody confirms (RFC 2131 section 4.4.6). It is sent
/// to the server by way of `next`, the server itself or a router: only frames to that one are
/// forwarded. They are netpipe's own, so the address need not be on the link, and who sends them
/// knows that they have left.
pub fn send_release(
    client_config: &Dhcp4ClientConfig,
    held: &Dhcp4Binding,
    next: Ipv4Addr,
) -> Result<()> {
    let question = arp_probe::NeighbourQuery {
        neighbour: next.into(),
        source: held.address.into(),
    };
    // Also while what a signal stopped is taken back.
    let uninterrupted = Interrupt::default();
    let end = Instant::now().into_std() + NEXT_HOP_ARP_TIMEOUT;
    let answers = arp_probe::probe_neighbours_by_arp_or_ndp(
        client_config.probe_source_interface(),
        &[question],
        end,
        &uninterrupted,
    )?;
    close_sockets_in_background(answers.spent);
    let next = answers.macs.first().copied().unwrap_or(BROADCAST_MAC);
    let options = [(OPTION_SERVER_ID, held.server)];
    let message = build_client_message(
        client_config,
        DHCPRELEASE,
        random_xid(),
        held.address,
        &options,
    );
    send_message_as_raw_frame(client_config, next, held.address, held.server, &message)
}

/// Tells a server that somebody else has the address that it gave (RFC 2131 section 4.4.4), so
/// that it gives another.
pub fn send_decline(client_config: &Dhcp4ClientConfig, given: &Dhcp4Lease) -> Result<()> {
    let nobody = Ipv4Addr::UNSPECIFIED;
    let options = [
        (OPTION_REQUESTED_IP, given.address),
        (OPTION_SERVER_ID, given.server),
    ];
    let message = build_client_message(client_config, DHCPDECLINE, random_xid(), nobody, &options);
    send_message_as_raw_frame(
        client_config,
        BROADCAST_MAC,
        nobody,
        Ipv4Addr::BROADCAST,
        &message,
    )
}

const BROADCAST_MAC: Mac = Mac([0xff; 6]);

/// A number for a question, by which its answer is known. Keys of hashes are random bytes.
pub(super) fn random_xid() -> u32 {
    RandomState::new().hash_one(()) as u32
}

fn send_message_as_raw_frame(
    client_config: &Dhcp4ClientConfig,
    next: Mac,
    from: Ipv4Addr,
    to: Ipv4Addr,
    message: &[u8],
) -> Result<()> {
    let frame = build_ethernet_frame(client_config.mac, next, from, to, message);
    // With protocol 0, the socket receives no frames.
    let sent = open_packet_socket(client_config.link, 0, None).and_then(|socket| {
        send_raw_ethernet_frame(&socket, client_config.link, &frame)?;
        close_sockets_in_background(vec![socket]);
        Ok(())
    });
    sent.or_fail_with(|| format!("cannot send to a DHCP server by `{}`", client_config.dev))
}
