//! A DHCPv6 client (RFC 8415) based on the mozim crate. It requests one non-temporary address.
//!
//! It runs in the container's network namespace. Requesting, renewing and releasing can happen in
//! different processes, hours apart, so the caller keeps a `Dhcp6Binding`, from which mozim's state
//! is rebuilt. A *DUID* is the id of a DHCPv6 client or server.

use std::net::Ipv6Addr;
use std::time::Duration;

use mozim::{
    DhcpError, DhcpV6Client, DhcpV6Config, DhcpV6Duid, DhcpV6IaType, DhcpV6Lease as MozimLease,
    DhcpV6Mode, DhcpV6State,
};
use tokio::time::{Instant, sleep, sleep_until};

use crate::dhcp::renewal::DhcpClientEvent;
use crate::dhcp::{RETRY_DELAY, SERVER_SILENCE_TIMEOUT, wait_for_interrupt};
use crate::signal::Interrupt;
use crate::watch::new_current_thread_runtime;
use netpipe_base::{Error, Result};
use netpipe_spec::IfName;

/// The code of the DHCPv6 option that holds the server's DUID (RFC 8415 section 21.3).
const OPTION_SERVERID: u16 = 2;

#[derive(Debug, Clone)]
pub struct Dhcp6ClientConfig<'a> {
    pub dev: &'a IfName,
    pub link: u32,
    /// The link-local address from which the client sends.
    pub source: Ipv6Addr,
    /// The id by which servers identify the client: a DUID of type 4, a UUID (RFC 6355).
    pub duid: u128,
    /// The identity association id, which distinguishes the leases of one client (RFC 8415 section
    /// 12).
    pub iaid: u32,
}

/// The part of a lease that the client needs to renew or release it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dhcp6Binding {
    pub address: Ipv6Addr,
    /// The server's DUID.
    pub server: Vec<u8>,
    /// The seconds remaining until renewal (T1), rebinding (T2) and expiry.
    pub remaining_secs: (u32, u32, u32),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dhcp6Lease {
    pub address: Ipv6Addr,
    /// The server's DUID.
    pub server: Vec<u8>,
    /// The address's valid lifetime, in seconds.
    pub seconds: u32,
    /// The address's preferred lifetime, in seconds.
    pub preferred: u32,
    /// The seconds until renewal (T1).
    pub renew: u32,
    /// The seconds until rebinding (T2).
    pub rebind: u32,
    pub dns: Vec<Ipv6Addr>,
    pub search: Vec<String>,
}

/// Returns the DUID of the server that granted `lease`, or an empty vector if the option is
/// missing.
fn server_duid(lease: &MozimLease) -> Vec<u8> {
    /// mozim returns raw options, which start with their code and length.
    const OPTION_HEADER_BYTES: usize = 4;

    let options = lease.get_option_raw(OPTION_SERVERID).unwrap_or_default();
    let Some(option) = options.first() else {
        return Vec::new();
    };
    option.get(OPTION_HEADER_BYTES..).unwrap_or_default().to_vec()
}

impl From<&MozimLease> for Dhcp6Lease {
    fn from(lease: &MozimLease) -> Self {
        Self {
            address: lease.address,
            server: server_duid(lease),
            seconds: lease.valid_time_sec,
            preferred: lease.preferred_time_sec,
            renew: lease.t1_sec,
            rebind: lease.t2_sec,
            dns: lease.dns_srvs.clone(),
            search: lease.domain_list.clone(),
        }
    }
}

/// Requests a DHCPv6 lease. Returns `None` only if `stop_on_silence` is set and no server has
/// granted a lease within `SERVER_SILENCE_TIMEOUT`, or within `timeout` if that is shorter.
pub fn request_lease(
    client_config: &Dhcp6ClientConfig<'_>,
    timeout: Duration,
    stop_on_silence: bool,
    interrupt: &Interrupt,
) -> Result<Option<Dhcp6Lease>> {
    interrupt.fail_if_interrupted()?;

    let silence_timeout = timeout.min(SERVER_SILENCE_TIMEOUT);
    new_current_thread_runtime()?.block_on(async {
        tokio::select! {
            biased;
            error = wait_for_interrupt(interrupt) => Err(error),
            // The silence timeout is listed before the overall timeout, so that the result is
            // `None` instead of an error when both are equal.
            () = sleep(silence_timeout), if stop_on_silence => Ok(None),
            () = sleep(timeout) => Err(no_lease_error(client_config, timeout)),
            result = request_lease_async(client_config) => result.map(Some),
        }
    })
}

fn no_lease_error(client_config: &Dhcp6ClientConfig<'_>, timeout: Duration) -> Error {
    Error::failed(format!(
        "no DHCPv6 server gave `{}` an address in {} s",
        client_config.dev,
        timeout.as_secs()
    ))
    .with_hint(
        "check that there is a server on that link and that no firewall blocks it, or pass \
         --dhcp-timeout to wait longer",
    )
}

async fn request_lease_async(client_config: &Dhcp6ClientConfig<'_>) -> Result<Dhcp6Lease> {
    let mut client = init_mozim_client(client_config).await?;
    loop {
        if let DhcpV6State::Done(lease) = client.run().await.map_err(dhcp_client_error)? {
            return Ok(Dhcp6Lease::from(&*lease));
        }
    }
}

async fn init_mozim_client(client_config: &Dhcp6ClientConfig<'_>) -> Result<DhcpV6Client> {
    let mode = DhcpV6Mode::NonTemporaryAddresses;
    let mut config = DhcpV6Config::new(client_config.dev.as_str(), mode);
    config.set_iface_index(client_config.link);
    config.set_link_local_ip(client_config.source);
    config.set_duid(configured_uuid_to_duid(client_config));
    config.set_iaid(client_config.iaid);
    DhcpV6Client::init(config, None).await.map_err(dhcp_client_error)
}

fn dhcp_client_error(error: DhcpError) -> Error {
    Error::failed("the DHCP client failed").with_cause(error)
}

fn configured_uuid_to_duid(client_config: &Dhcp6ClientConfig<'_>) -> DhcpV6Duid {
    DhcpV6Duid::UUID(mozim::DhcpV6DuidUuid::new(client_config.duid))
}

fn build_mozim_lease(client_config: &Dhcp6ClientConfig<'_>, binding: &Dhcp6Binding) -> MozimLease {
    // The remaining times may have run down to 0. Raise them so that 0 < T1 <= T2 <= expiry.
    let (renew, rebind, expiry) = binding.remaining_secs;
    let renew = renew.max(1);
    let rebind = rebind.max(renew);
    let expiry = expiry.max(rebind);

    let mut lease = MozimLease::default();
    lease.address = binding.address;
    lease.iaid = client_config.iaid;
    lease.ia_type = Some(DhcpV6IaType::NonTemporaryAddresses);
    lease.cli_duid = configured_uuid_to_duid(client_config);
    lease.srv_duid = DhcpV6Duid::Raw(binding.server.clone());
    lease.t1_sec = renew;
    lease.t2_sec = rebind;
    lease.valid_time_sec = expiry;
    lease.preferred_time_sec = lease.valid_time_sec;
    lease
}

pub fn send_release(client_config: &Dhcp6ClientConfig<'_>, binding: &Dhcp6Binding) -> Result<()> {
    new_current_thread_runtime()?.block_on(async {
        let mut client = init_mozim_client(client_config).await?;
        let lease = build_mozim_lease(client_config, binding);
        client.release(&lease).await.map_err(dhcp_client_error)
    })
}

pub(super) struct Dhcp6RenewalClient {
    client: DhcpV6Client,
    has_lease: bool,
    /// The earliest time at which the client may run again after an error.
    not_before: Instant,
}

impl Dhcp6RenewalClient {
    /// Creates a client that goes on renewing `binding`. With `None`, the client starts by looking
    /// for a server.
    pub(super) async fn start(
        client_config: &Dhcp6ClientConfig<'_>,
        binding: Option<&Dhcp6Binding>,
    ) -> Result<Self> {
        let mut client = init_mozim_client(client_config).await?;
        if let Some(binding) = binding {
            client.done(build_mozim_lease(client_config, binding)).map_err(dhcp_client_error)?;
        }

        Ok(Self { client, has_lease: binding.is_some(), not_before: Instant::now() })
    }

    /// Runs the client until it obtains, renews or loses a lease.
    pub(super) async fn run_until_event(&mut self) -> DhcpClientEvent {
        loop {
            sleep_until(self.not_before).await;
            match self.client.run().await {
                Ok(DhcpV6State::Done(lease)) => {
                    self.has_lease = true;
                    return DhcpClientEvent::Leased6(Dhcp6Lease::from(&*lease));
                }
                Ok(DhcpV6State::Solicit) => {}
                Ok(_) => continue,
                // The client failed, for example because the link is down or has lost its address.
                // Give up the lease, and retry after a delay.
                Err(_) => {
                    self.client.clean_up();
                    self.not_before = Instant::now() + RETRY_DELAY;
                }
            }

            // The client has no lease now.
            if self.has_lease {
                self.has_lease = false;
                return DhcpClientEvent::Lost6;
            }
        }
    }
}
