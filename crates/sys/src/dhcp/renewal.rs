//! Keeps an interface's DHCP leases alive: renews each before it expires, and requests a new one when
//! it is lost. The client does not configure the interface. It reports each new, renewed or lost lease
//! as an event, and the caller changes the addresses. Start at `DhcpRenewalClient::run_until_event`.

use std::future::pending;
use std::os::fd::BorrowedFd;
use std::time::Duration;

use futures_util::future::select_all;
use tokio::runtime::Runtime;

use super::acquisition::{Acquisition, LeaseRequest};
use super::exchange::{
    AcquisitionOutcome, Renewal, acquire_lease, new_delayed_lease_acquisition,
    require_permission_to_bind_dhcp_port,
};
use super::socket::ClientSocket;
use super::{
    Dhcp4Binding, Dhcp4ClientConfig, Dhcp4Lease, RETRY_DELAY, run_dhcp_exchange_on_new_socket,
    wait_for_interrupt,
};
use crate::addr;
use crate::dhcp6::{Dhcp6Binding, Dhcp6ClientConfig, Dhcp6Lease, Dhcp6RenewalClient};
use crate::netlink::NetlinkSocket;
use crate::signal::Interrupt;
use crate::watch::{new_current_thread_runtime, register_async_fd};
use netpipe_base::{Error, Result};

/// The request for a new lease after one was lost. It is repeated when its time is over, because a
/// server may be down for any length of time.
const REACQUIRE_REQUEST: LeaseRequest = LeaseRequest {
    previous_address: None,
    timeout: Duration::from_hours(1),
    stop_on_silence: false,
};

#[derive(Debug)]
pub enum DhcpClientEvent {
    Leased4(Dhcp4Lease),
    Leased6(Dhcp6Lease),
    /// The DHCPv4 lease was refused or has expired, or its address was removed, so the address must
    /// no longer be used. The client goes on to request a new lease.
    Lost4,
    Lost6,
    /// One of the watched file descriptors became readable.
    Woken,
}

pub struct DhcpRenewalClient {
    runtime: Runtime,
    v4: Option<Dhcp4RenewalClient>,
    v6: Option<Dhcp6RenewalClient>,
}

impl DhcpRenewalClient {
    /// Starts a client for each family that is `Some`. A client without a binding, that is, without
    /// a current lease, first requests a new lease. It takes no address that `host` lists.
    pub fn start(
        v4: Option<(Dhcp4ClientConfig, Option<Dhcp4Binding>)>,
        v6: Option<(Dhcp6ClientConfig<'_>, Option<Dhcp6Binding>)>,
        host: Option<NetlinkSocket>,
    ) -> Result<Self> {
        let runtime = new_current_thread_runtime()?;
        let (v4, v6) = runtime.block_on(async {
            let v4 = v4
                .map(|(config, binding)| Dhcp4RenewalClient::start(config, binding, host))
                .transpose()?;
            let v6 = match v6 {
                Some((client_config, binding)) => {
                    Some(Dhcp6RenewalClient::start(&client_config, binding.as_ref()).await?)
                }
                None => None,
            };
            Ok::<_, Error>((v4, v6))
        })?;
        Ok(Self { runtime, v4, v6 })
    }

    /// Replaces the DHCPv4 lease to renew. With `None`, the client requests a new lease after a
    /// delay.
    pub fn set_v4_lease_to_renew(&mut self, binding: Option<Dhcp4Binding>) -> Result<()> {
        if let Some(client) = &mut self.v4 {
            client.state = Dhcp4ClientState::new(binding, RETRY_DELAY)?;
        }
        Ok(())
    }

    /// Runs the clients until a lease is obtained, renewed or lost, or until one of the `watched`
    /// descriptors is readable.
    pub fn run_until_event(
        &mut self,
        watched: &[BorrowedFd<'_>],
        interrupt: &Interrupt,
    ) -> Result<DhcpClientEvent> {
        interrupt.fail_if_interrupted()?;
        let Self { runtime, v4, v6 } = self;
        runtime.block_on(async {
            tokio::select! {
                biased;
                error = wait_for_interrupt(interrupt) => Err(error),
                () = await_any_fd_readable(watched) => Ok(DhcpClientEvent::Woken),
                event = next_v4_event(v4.as_mut()) => event,
                event = next_v6_event(v6.as_mut()) => Ok(event),
            }
        })
    }
}

async fn next_v4_event(client: Option<&mut Dhcp4RenewalClient>) -> Result<DhcpClientEvent> {
    match client {
        Some(client) => client.run_until_event().await,
        None => pending().await,
    }
}

async fn next_v6_event(client: Option<&mut Dhcp6RenewalClient>) -> DhcpClientEvent {
    match client {
        Some(client) => client.run_until_event().await,
        None => pending().await,
    }
}

/// Waits until one of `watched` is readable, or forever if it is empty.
async fn await_any_fd_readable(watched: &[BorrowedFd<'_>]) {
    if watched.is_empty() {
        return pending().await;
    }
    let waits = watched.iter().map(|fd| Box::pin(await_fd_readable(*fd)));
    let _ = select_all(waits).await;
}

/// Waits until `fd` is readable, or forever if it cannot be watched.
async fn await_fd_readable(fd: BorrowedFd<'_>) {
    let Ok(async_fd) = register_async_fd(fd) else {
        return pending().await;
    };
    let _ = async_fd.readable().await;
}

/// An exchange is kept in `state`, so that it continues after another event has woken the caller.
struct Dhcp4RenewalClient {
    client_config: Dhcp4ClientConfig,
    socket: ClientSocket,
    state: Dhcp4ClientState,
    host: Option<NetlinkSocket>,
}

enum Dhcp4ClientState {
    Bound(Renewal),
    Acquiring(Acquisition),
}

impl Dhcp4ClientState {
    /// Without a binding, the client asks for a lease after `delay`.
    fn new(binding: Option<Dhcp4Binding>, delay: Duration) -> Result<Self> {
        match binding {
            Some(binding) => Renewal::new(&binding).map(Self::Bound),
            None => new_delayed_lease_acquisition(REACQUIRE_REQUEST, delay).map(Self::Acquiring),
        }
    }
}

impl Dhcp4RenewalClient {
    fn start(
        client_config: Dhcp4ClientConfig,
        binding: Option<Dhcp4Binding>,
        host: Option<NetlinkSocket>,
    ) -> Result<Self> {
        // Now the error can still be reported to the user.
        require_permission_to_bind_dhcp_port(&client_config)?;
        Ok(Self {
            socket: ClientSocket::open(&client_config)?,
            client_config,
            state: Dhcp4ClientState::new(binding, Duration::ZERO)?,
            host,
        })
    }

    async fn run_until_event(&mut self) -> Result<DhcpClientEvent> {
        let Self { client_config, socket, state, host } = self;
        let lease = loop {
            match state {
                Dhcp4ClientState::Bound(renewal) => {
                    break renewal.renew_when_due(client_config, socket).await?;
                }
                Dhcp4ClientState::Acquiring(acquisition) => {
                    let taken = || host.as_mut().map_or(Ok(Vec::new()), addr::list_ips);
                    let outcome = acquire_lease(acquisition, client_config, socket, taken).await?;
                    if let AcquisitionOutcome::Leased(lease) = outcome {
                        break Some(lease);
                    }
                    *state = Dhcp4ClientState::new(None, RETRY_DELAY)?;
                }
            }
        };

        *state = Dhcp4ClientState::new(lease.as_ref().map(Dhcp4Binding::from), Duration::ZERO)?;
        Ok(lease.map_or(DhcpClientEvent::Lost4, DhcpClientEvent::Leased4))
    }
}

/// Renews a lease immediately: first by unicast to its server, then by broadcast. Returns `None` on
/// a NAK, if the address is no longer on the link, or if no server confirms the lease within 4 s.
pub fn renew_lease_now(
    client_config: &Dhcp4ClientConfig,
    binding: &Dhcp4Binding,
    interrupt: &Interrupt,
) -> Result<Option<Dhcp4Lease>> {
    // Pretend that the lease is due now and expires in a few seconds, so that the ordinary schedule
    // sends one unicast request and then one broadcast.
    let renew_secs = 0;
    let rebind_secs = 2;
    let give_up_secs = 4;
    let binding =
        Dhcp4Binding { remaining_secs: (renew_secs, rebind_secs, give_up_secs), ..*binding };

    let mut renewal = Renewal::new(&binding)?;
    run_dhcp_exchange_on_new_socket(client_config, interrupt, async |socket| {
        renewal.renew_when_due(client_config, socket).await
    })
}
