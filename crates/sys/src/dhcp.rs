//! A DHCPv4 client (RFC 2131), which runs in the calling thread's namespace. It requests, declines
//! and releases a lease; `renewal` keeps one alive. `acquisition` and `renewal_schedule` decide,
//! and `exchange` sends and waits. The caller validates the addresses in a lease.

mod acquisition;
mod exchange;
mod lease;
mod message;
mod options;
#[cfg(test)]
mod properties;
pub mod renewal;
mod renewal_schedule;
mod socket;

use std::future::pending;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, Ipv4Addr};
use std::os::fd::AsFd;
use std::time::{Duration, Instant};

use crate::arp_probe::{self, open_packet_socket, send_raw_ethernet_frame};
use crate::dhcp6::Dhcp6Lease;
use crate::process::close_sockets_in_background;
use crate::signal::Interrupt;
use crate::watch::{new_current_thread_runtime, register_async_fd};
use acquisition::LeaseRequest;
use exchange::{AcquisitionOutcome, acquire_lease, new_delayed_lease_acquisition};
use message::{ClientMessage, Purpose};
use netpipe_base::{Error, Result, ResultExt};
use socket::{ClientSocket, FramePath, build_ethernet_frame};

pub use acquisition::{RETRY_DELAY, SERVER_SILENCE_TIMEOUT};
pub use lease::{Dhcp4Binding, Dhcp4ClientConfig, Dhcp4Lease};

/// How long to wait for an ARP reply from the next hop towards the DHCP server.
const NEXT_HOP_ARP_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DynamicAddressResponse {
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
    host_addresses: &[IpAddr],
    timeout: Duration,
    stop_on_silence: bool,
    interrupt: &Interrupt,
) -> Result<Option<Dhcp4Lease>> {
    let previous_address = previous_address.filter(|ip| !host_addresses.contains(&(*ip).into()));
    let request = LeaseRequest { previous_address, timeout, stop_on_silence };
    let mut acquisition = new_delayed_lease_acquisition(request, Duration::ZERO)?;
    let outcome = run_dhcp_exchange_on_new_socket(client_config, interrupt, async |socket| {
        acquire_lease(&mut acquisition, client_config, socket, || Ok(host_addresses.into())).await
    })?;

    match outcome {
        AcquisitionOutcome::Leased(lease) => Ok(Some(lease)),
        AcquisitionOutcome::ServersSilent => Ok(None),
        AcquisitionOutcome::OutOfTime { last_problem } => {
            Err(no_lease_error(client_config, last_problem, timeout))
        }
    }
}

fn run_dhcp_exchange_on_new_socket<T>(
    client_config: &Dhcp4ClientConfig,
    interrupt: &Interrupt,
    exchange: impl AsyncFnOnce(&ClientSocket) -> Result<T>,
) -> Result<T> {
    interrupt.fail_if_interrupted()?;
    new_current_thread_runtime()?.block_on(async {
        let socket = ClientSocket::open(client_config)?;
        let result = tokio::select! {
            biased;
            error = wait_for_interrupt(interrupt) => Err(error),
            result = exchange(&socket) => result,
        };
        socket.close_in_background();
        result
    })
}

fn no_lease_error(
    client_config: &Dhcp4ClientConfig,
    last_problem: Option<String>,
    timeout: Duration,
) -> Error {
    let dev = &client_config.dev;
    let seconds = timeout.as_secs_f64().round();
    match last_problem {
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

/// Waits for an interrupting signal, and returns its error. Never completes if signals cannot be
/// watched.
pub(super) async fn wait_for_interrupt(interrupt: &Interrupt) -> Error {
    match watch_for_interrupt(interrupt).await {
        Some(error) => error,
        None => pending().await,
    }
}

async fn watch_for_interrupt(interrupt: &Interrupt) -> Option<Error> {
    let stream = interrupt.wakeup_socket()?;
    let async_fd = register_async_fd(stream.as_fd()).ok()?;

    loop {
        if let Err(error) = interrupt.fail_if_interrupted() {
            return Some(error);
        }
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
    let query =
        arp_probe::NeighbourQuery { neighbour: next_hop.into(), source: binding.address.into() };
    // Ignore signals: the release must also be sent while rolling back an interrupted command.
    let uninterrupted = Interrupt::default();
    let deadline = Instant::now() + NEXT_HOP_ARP_TIMEOUT;
    let replies = arp_probe::probe_neighbours_by_arp_or_ndp(
        client_config.to_arp_probe_interface(),
        &[query],
        deadline,
        &uninterrupted,
    )?;
    close_sockets_in_background(replies.used_sockets);

    let Dhcp4Binding { address, server, .. } = *binding;
    let path = FramePath {
        source: address,
        destination: server,
        next_hop: *replies.macs.first().unwrap_or(&FramePath::BROADCAST.next_hop),
    };
    send_dhcp_message_without_awaiting_reply(
        client_config,
        path,
        Purpose::Release { address, server },
    )
}

/// Sends a DHCPDECLINE, which reports that the leased address is already in use (RFC 2131 section
/// 4.4.4), so that the server offers a different address.
pub fn send_decline(client_config: &Dhcp4ClientConfig, lease: &Dhcp4Lease) -> Result<()> {
    let address = lease.address;
    let server = lease.server;
    send_dhcp_message_without_awaiting_reply(
        client_config,
        FramePath::BROADCAST,
        Purpose::Decline { address, server },
    )
}

fn send_dhcp_message_without_awaiting_reply(
    client_config: &Dhcp4ClientConfig,
    path: FramePath,
    purpose: Purpose,
) -> Result<()> {
    let message = ClientMessage { purpose, xid: random_u32(), secs: 0 };
    let frame = build_ethernet_frame(client_config.mac, path, &message.encode(client_config));
    // A packet socket with protocol 0 receives no frames.
    let result = open_packet_socket(client_config.link, 0, None).and_then(|socket| {
        send_raw_ethernet_frame(&socket, client_config.link, &frame)?;
        close_sockets_in_background(vec![socket]);
        Ok(())
    });
    result.or_fail_with(|| format!("cannot send to a DHCP server by `{}`", client_config.dev))
}

/// `RandomState`'s keys are the source of randomness.
pub(super) fn random_u32() -> u32 {
    RandomState::new().hash_one(()) as u32
}
