//! A DHCPv4 client (RFC 2131): requests an address using the mozim crate, and declines or releases
//! it. Everything runs in the calling thread's namespace. Server replies are returned without
//! validation.
//!
//! After `netpipe attach web br0 dhcp`, netpipe asks for the container's address itself, so the
//! container needs no DHCP client. If the interface had an address before, the first *attempt* asks
//! for that address again. If a server refuses with a NAK, or nobody confirms the address in time,
//! the next attempt starts with a new mozim client and accepts any address.
//!
//! mozim ignores most NAKs and unusable replies, and would simply keep waiting. So a packet socket,
//! the *sniffer* of `dhcp_sniffer`, watches the same link. It lets a request start over after a
//! NAK, and lets the error say what a server offered.
//!
//! A caller that still has a valid lease need not fail just because the server is down. Such a
//! caller sets `stop_on_silence`, gets `None` after a few seconds without any reply, and can go on
//! with the old lease.
//!
//! Start at `request_lease`. `dhcp_renewal` keeps a lease alive afterwards.

use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::net::Ipv4Addr;
use std::os::fd::AsFd;
use std::time::Duration;

use mozim::{DhcpError, DhcpV4Client, DhcpV4Config, DhcpV4Lease as MozimLease, DhcpV4State};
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

/// How long to wait for a server to confirm the previous address, before requesting any address.
const INIT_REBOOT_TIMEOUT: Duration = Duration::from_secs(4);

/// How long a client with a valid lease waits for any reply from a server. After a third of this
/// time, the client asks for any address instead of its previous one. A server that has lost its
/// leases may answer only such a request, and only after a 3 s ping check.
pub const SERVER_SILENCE_TIMEOUT: Duration = Duration::from_secs(6);

/// How long to wait for a server to confirm its offer, before starting again.
const SELECTING_TIMEOUT: Duration = Duration::from_secs(5);

/// How long a client waits before retrying after a NAK or a send failure. The delay matches
/// udhcpc's, and keeps a server from forcing the client into a busy loop.
pub const RETRY_DELAY: Duration = Duration::from_secs(3);

/// How long to wait for an ARP reply from the next hop towards the DHCP server.
const NEXT_HOP_ARP_TIMEOUT: Duration = Duration::from_secs(1);

/// The interface on which a client runs, and how it identifies itself to servers.
#[derive(Debug, Clone)]
pub struct Dhcp4ClientConfig {
    pub dev: IfName,
    /// The interface index of `dev`.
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

/// The part of a lease that the client needs to renew or release it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct Dhcp4Binding {
    pub address: Ipv4Addr,
    pub server: Ipv4Addr,
    /// The seconds remaining until renewal (T1), rebinding (T2) and expiry.
    pub remaining_secs: (u32, u32, u32),
}

/// A lease as the server granted it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dhcp4Lease {
    pub address: Ipv4Addr,
    pub mask: Ipv4Addr,
    pub server: Ipv4Addr,
    /// The lease time, in seconds.
    pub seconds: u32,
    /// The seconds until renewal (T1).
    pub renew: u32,
    /// The seconds until rebinding (T2).
    pub rebind: u32,
    pub routers: Vec<Ipv4Addr>,
    /// The classless static routes (RFC 3442), each as destination, prefix length and router.
    pub routes: Option<Vec<(Ipv4Addr, u8, Ipv4Addr)>>,
    pub mtu: Option<u16>,
    pub dns: Vec<Ipv4Addr>,
    /// The DNS search domains (RFC 3397).
    pub search: Vec<String>,
    pub domain: Option<String>,
}

impl From<&MozimLease> for Dhcp4Lease {
    fn from(lease: &MozimLease) -> Self {
        let routes = lease.classless_routes.as_ref();
        Self {
            address: lease.yiaddr,
            mask: lease.subnet_mask,
            // If the reply has no server identifier option, the message's `siaddr` field stands in
            // for the server's address.
            server: if lease.srv_id.is_unspecified() {
                lease.siaddr
            } else {
                lease.srv_id
            },
            seconds: lease.lease_time_sec,
            renew: lease.t1_sec,
            rebind: lease.t2_sec,
            routers: lease.gateways.clone().unwrap_or_default(),
            routes: routes.map(|routes| {
                routes
                    .iter()
                    .map(|route| (route.destination, route.prefix_length, route.router))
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
    fn from(lease: &Dhcp4Lease) -> Self {
        Self {
            address: lease.address,
            server: lease.server,
            remaining_secs: (lease.renew, lease.rebind, lease.seconds),
        }
    }
}

/// What an interface has obtained from one of the three ways of automatic configuration.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DhcpOrSlaacResult {
    V4(Dhcp4Lease),
    V6(Dhcp6Lease),
    Slaac(Vec<crate::slaac::SlaacAddress>),
}

/// Requests a DHCPv4 lease, asking for `previous_address` first. Returns `None` only if
/// `stop_on_silence` is set and no server has replied within `SERVER_SILENCE_TIMEOUT`, or within
/// `timeout` if that is shorter.
pub fn request_lease(
    client_config: &Dhcp4ClientConfig,
    previous_address: Option<Ipv4Addr>,
    timeout: Duration,
    stop_on_silence: bool,
    interrupt: &Interrupt,
) -> Result<Option<Dhcp4Lease>> {
    interrupt.fail_if_interrupted()?;
    let request = LeaseRequest {
        previous_address,
        timeout,
        stop_on_silence,
        earlier_naks: 0,
    };
    // Run the request and the wait for a signal side by side. `biased` checks the signal first.
    new_current_thread_runtime()?.block_on(async {
        tokio::select! {
            biased;
            error = wait_for_interrupt(interrupt) => Err(error),
            result = request_lease_async(client_config, request) => result,
        }
    })
}

/// What to ask the servers for, and how long to keep trying.
#[derive(Clone, Copy)]
pub(super) struct LeaseRequest {
    /// The address that the first attempt asks for.
    pub(super) previous_address: Option<Ipv4Addr>,
    pub(super) timeout: Duration,
    /// Whether to give up, without an error, if no server replies within `SERVER_SILENCE_TIMEOUT`.
    pub(super) stop_on_silence: bool,
    /// The number of NAKs already received. From the second NAK on, each retry is delayed.
    pub(super) earlier_naks: u32,
}

impl LeaseRequest {
    /// Returns how long to wait for a server to confirm `previous_address`.
    fn confirm_timeout(&self) -> Duration {
        if self.stop_on_silence {
            SERVER_SILENCE_TIMEOUT / 3
        } else {
            INIT_REBOOT_TIMEOUT
        }
    }
}

/// The deadlines that all attempts of a request share.
struct RequestDeadlines {
    /// When the request fails.
    overall: Instant,
    /// When to give up if no server has replied yet.
    silence: Instant,
    /// Whether `silence` applies.
    stop_on_silence: bool,
}

/// How one attempt to get a lease ended.
enum AttemptOutcome {
    Leased(Dhcp4Lease),
    /// A server sent a NAK.
    Refused,
    /// No server gave or confirmed an address in time, but another attempt may follow.
    Stalled,
    /// No server has replied at all by the silence deadline.
    ServersSilent,
    /// The overall deadline has passed.
    OutOfTime,
}

/// Requests a DHCPv4 lease like `request_lease`, but does not watch for signals.
pub(super) async fn request_lease_async(
    client_config: &Dhcp4ClientConfig,
    request: LeaseRequest,
) -> Result<Option<Dhcp4Lease>> {
    let overall = Instant::now() + request.timeout;
    let deadlines = RequestDeadlines {
        overall,
        silence: overall.min(Instant::now() + SERVER_SILENCE_TIMEOUT),
        stop_on_silence: request.stop_on_silence,
    };
    let mut sniffer = OwnDhcpReplySniffer::open(client_config.link)
        .or_fail_with(|| format!("cannot watch `{}`", client_config.dev))?;

    // The first attempt asks for the previous address, if there is one, for a limited time.
    let previous_lease = request.previous_address.map(build_init_reboot_lease);
    let mut first_step_deadline = if previous_lease.is_some() {
        Instant::now() + request.confirm_timeout()
    } else {
        overall
    };
    let mut client = init_mozim_client(client_config, previous_lease).await?;

    let mut nak_count = request.earlier_naks;
    loop {
        match run_attempt(&mut client, &mut sniffer, &deadlines, first_step_deadline).await? {
            AttemptOutcome::Leased(lease) => return Ok(Some(lease)),
            AttemptOutcome::ServersSilent => return Ok(None),
            AttemptOutcome::OutOfTime => {
                return Err(no_lease_error(client_config, &sniffer, request.timeout));
            }
            AttemptOutcome::Refused => nak_count += 1,
            AttemptOutcome::Stalled => {}
        }

        // The attempt has failed, so the next one asks for any address. One NAK is normal when the
        // previous address is no longer valid, but a server that keeps refusing gets a pause
        // between attempts.
        if nak_count > 1 {
            sleep_until(overall.min(Instant::now() + RETRY_DELAY)).await;
        }
        // `None` means that there is no previous lease to confirm.
        client = init_mozim_client(client_config, None).await?;
        first_step_deadline = overall;
    }
}

/// Advances `client` step by step, until it has a lease, a NAK arrives or a deadline passes.
///
/// A *step* is one call of mozim's `run`. Three deadlines apply, and if several have passed, the
/// first of these wins:
///
/// - The silence deadline, for a caller with `stop_on_silence` that has heard from no server. That
///   caller then keeps its old lease.
/// - The overall deadline, at which the request fails.
/// - The step's own deadline, as when nobody confirms the previous address or an offer. Another
///   attempt then follows.
async fn run_attempt(
    client: &mut DhcpV4Client,
    sniffer: &mut OwnDhcpReplySniffer,
    deadlines: &RequestDeadlines,
    first_step_deadline: Instant,
) -> Result<AttemptOutcome> {
    let mut step_deadline = first_step_deadline;
    loop {
        // The silence deadline applies until the first reply. Any reply, even an unusable one,
        // shows that a server is there and is worth waiting for.
        let watches_silence = deadlines.stop_on_silence && sniffer.last_reply_summary.is_none();
        let state = tokio::select! {
            biased;
            () = sleep_until(deadlines.silence), if watches_silence => {
                // A reply that mozim could not use may have arrived during the wait.
                return Ok(match sniffer.last_reply_summary {
                    None => AttemptOutcome::ServersSilent,
                    Some(_) => AttemptOutcome::Stalled,
                });
            }
            () = sleep_until(deadlines.overall) => return Ok(AttemptOutcome::OutOfTime),
            () = sniffer.wait_for_nak() => return Ok(AttemptOutcome::Refused),
            () = sleep_until(step_deadline) => return Ok(AttemptOutcome::Stalled),
            state = client.run() => state.map_err(dhcp_client_error)?,
        };

        // The step has finished in time. Its new state decides how long the next step may take.
        step_deadline = match state {
            DhcpV4State::Done(lease) => {
                return Ok(AttemptOutcome::Leased(Dhcp4Lease::from(&*lease)));
            }
            // After an offer, give the server a limited time to confirm it.
            DhcpV4State::Selecting => Instant::now() + SELECTING_TIMEOUT,
            _ => deadlines.overall,
        };
    }
}

/// Builds the error for a request that has run out of time. The message says whether a server
/// answered badly, or no server answered at all.
fn no_lease_error(
    client_config: &Dhcp4ClientConfig,
    sniffer: &OwnDhcpReplySniffer,
    timeout: Duration,
) -> Error {
    let dev = &client_config.dev;
    let seconds = timeout.as_secs_f64().round();
    match &sniffer.last_reply_summary {
        Some(problem) => Error::failed(format!(
            "no DHCP server gave `{dev}` a usable address in {seconds} s: {problem}"
        ))
        .with_hint(
            "check the server's configuration, and whether another server answers on that link",
        ),
        None => Error::failed(format!("no DHCP server answered on `{dev}` in {seconds} s"))
            .with_hint(
                "check that there is a server on that link and that no firewall blocks it, or pass \
                 --dhcp-timeout to wait longer",
            ),
    }
}

/// Builds the mozim lease for confirming a previous address (INIT-REBOOT). The times are
/// placeholders, but must be in ascending order.
fn build_init_reboot_lease(address: Ipv4Addr) -> MozimLease {
    let mut lease = MozimLease::default();
    lease.yiaddr = address;
    (lease.t1_sec, lease.t2_sec, lease.lease_time_sec) = (1, 2, 3);
    lease
}

/// Creates a mozim client, which asks for the address of `previous_lease` or else for any address.
async fn init_mozim_client(
    client_config: &Dhcp4ClientConfig,
    previous_lease: Option<MozimLease>,
) -> Result<DhcpV4Client> {
    let config = build_mozim_config(client_config)?;
    DhcpV4Client::init(config, previous_lease)
        .await
        .map_err(dhcp_client_error)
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

/// Waits for an interrupting signal, and returns its error. Never completes if signals cannot be
/// watched.
pub(super) async fn wait_for_interrupt(interrupt: &Interrupt) -> Error {
    match watch_for_interrupt(interrupt).await {
        Some(error) => error,
        None => pending().await,
    }
}

/// Waits for an interrupting signal, and returns its error, or `None` if signals cannot be watched.
async fn watch_for_interrupt(interrupt: &Interrupt) -> Option<Error> {
    let stream = interrupt.wakeup_socket()?;
    let async_fd = register_async_fd(stream.as_fd()).ok()?;

    loop {
        if let Err(error) = interrupt.fail_if_interrupted() {
            return Some(error);
        }
        // Sleep until a signal makes the wakeup socket readable. The next round then returns its
        // error.
        let mut ready = async_fd.readable().await.ok()?;
        // The wakeup socket stays readable after a signal has been cleared, so reset the readiness
        // to avoid a busy loop.
        if interrupt.fail_if_interrupted().is_ok() {
            ready.clear_ready();
        }
    }
}

/// Sends a single DHCPRELEASE, which servers do not acknowledge (RFC 2131 section 4.4.6). The frame
/// is addressed to `next_hop`, the server itself or a router, because a router forwards only frames
/// sent to its MAC. It is broadcast if `next_hop` does not answer ARP. Sending a raw frame works
/// even if the address is no longer on the link, and does not leave the message waiting for the
/// kernel's ARP.
pub fn send_release(
    client_config: &Dhcp4ClientConfig,
    binding: &Dhcp4Binding,
    next_hop: Ipv4Addr,
) -> Result<()> {
    // First find the MAC of the next hop, by asking from the leased address.
    let query = arp_probe::NeighbourQuery {
        neighbour: next_hop.into(),
        source: binding.address.into(),
    };
    // Ignore signals: the release must also be sent while rolling back an interrupted command.
    let uninterrupted = Interrupt::default();
    let deadline = Instant::now().into_std() + NEXT_HOP_ARP_TIMEOUT;
    let replies = arp_probe::probe_neighbours_by_arp_or_ndp(
        client_config.probe_source_interface(),
        &[query],
        deadline,
        &uninterrupted,
    )?;
    close_sockets_in_background(replies.used_sockets);
    let next_hop_mac = replies.macs.first().copied().unwrap_or(BROADCAST_MAC);

    // Then build the release, which names the server, and has the leased address as the client's.
    let options = [(OPTION_SERVER_ID, binding.server)];
    let message = build_client_message(
        client_config,
        DHCPRELEASE,
        random_xid(),
        binding.address,
        &options,
    );
    send_message_as_raw_frame(
        client_config,
        next_hop_mac,
        binding.address,
        binding.server,
        &message,
    )
}

/// Sends a DHCPDECLINE, which reports that the leased address is already in use (RFC 2131 section
/// 4.4.4), so that the server offers a different address.
pub fn send_decline(client_config: &Dhcp4ClientConfig, lease: &Dhcp4Lease) -> Result<()> {
    // The client may not use the declined address, so the message is broadcast from `0.0.0.0`, and
    // names the address in an option.
    let unspecified = Ipv4Addr::UNSPECIFIED;
    let options = [
        (OPTION_REQUESTED_IP, lease.address),
        (OPTION_SERVER_ID, lease.server),
    ];
    let message = build_client_message(
        client_config,
        DHCPDECLINE,
        random_xid(),
        unspecified,
        &options,
    );
    send_message_as_raw_frame(
        client_config,
        BROADCAST_MAC,
        unspecified,
        Ipv4Addr::BROADCAST,
        &message,
    )
}

const BROADCAST_MAC: Mac = Mac([0xff; 6]);

/// Returns a random DHCP transaction id, which matches a reply to its request. `RandomState`'s keys
/// are the source of randomness.
pub(super) fn random_xid() -> u32 {
    RandomState::new().hash_one(()) as u32
}

/// Wraps a DHCP `message` in UDP, IP and Ethernet headers, and sends it to `next_hop_mac` through a
/// packet socket.
fn send_message_as_raw_frame(
    client_config: &Dhcp4ClientConfig,
    next_hop_mac: Mac,
    source: Ipv4Addr,
    destination: Ipv4Addr,
    message: &[u8],
) -> Result<()> {
    let frame = build_ethernet_frame(
        client_config.mac,
        next_hop_mac,
        source,
        destination,
        message,
    );
    // A packet socket with protocol 0 receives no frames.
    let result = open_packet_socket(client_config.link, 0, None).and_then(|socket| {
        send_raw_ethernet_frame(&socket, client_config.link, &frame)?;
        close_sockets_in_background(vec![socket]);
        Ok(())
    });
    result.or_fail_with(|| format!("cannot send to a DHCP server by `{}`", client_config.dev))
}
