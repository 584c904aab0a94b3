//! DHCPv6 (RFC 8415), by the crate mozim: one address that is not temporary.

use std::net::Ipv6Addr;
use std::time::Duration;

use mozim::{
    DhcpV6Client, DhcpV6Config, DhcpV6Duid, DhcpV6IaType, DhcpV6Lease, DhcpV6Mode, DhcpV6State,
};
use tokio::time::{Instant, sleep_until};

use crate::dhcp::{BRIEF, PAUSE, failed, stopped};
use crate::dhcp_keep::Event;
use crate::signal::Interrupt;
use crate::watch::runtime;
use netpipe_base::{Error, Result};
use netpipe_spec::IfName;

/// The option with a server's DUID (RFC 8415 section 21.3).
const SERVER_ID: u16 = 2;

#[derive(Debug, Clone)]
pub struct Asking6<'a> {
    pub dev: &'a IfName,
    pub link: u32,
    pub source: Ipv6Addr,
    /// The client's identity for servers: a DUID of type 4, an UUID (RFC 6355).
    pub duid: u128,
    pub iaid: u32,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Held6 {
    pub address: Ipv6Addr,
    pub server: Vec<u8>,
    /// Until it is to be renewed, rebound, and over.
    pub left: (u32, u32, u32),
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Given6 {
    pub address: Ipv6Addr,
    pub server: Vec<u8>,
    pub seconds: u32,
    pub preferred: u32,
    pub renew: u32,
    pub rebind: u32,
    pub dns: Vec<Ipv6Addr>,
    pub search: Vec<String>,
}

impl From<&DhcpV6Lease> for Given6 {
    fn from(lease: &DhcpV6Lease) -> Self {
        let server = lease.get_option_raw(SERVER_ID).unwrap_or_default();
        // The library gives the option's code and length along with it.
        let server = server.into_iter().next().unwrap_or_default();
        Self {
            address: lease.address,
            server: server.get(4..).unwrap_or_default().to_vec(),
            seconds: lease.valid_time_sec,
            preferred: lease.preferred_time_sec,
            renew: lease.t1_sec,
            rebind: lease.t2_sec,
            dns: lease.dns_srvs.clone(),
            search: lease.domain_list.clone(),
        }
    }
}

async fn client(asking: &Asking6<'_>) -> Result<DhcpV6Client> {
    let mode = DhcpV6Mode::NonTemporaryAddresses;
    let mut config = DhcpV6Config::new(asking.dev.as_str(), mode);
    config.set_iface_index(asking.link);
    config.set_link_local_ip(asking.source);
    config.set_duid(duid(asking));
    config.set_iaid(asking.iaid);
    DhcpV6Client::init(config, None).await.map_err(failed)
}

fn duid(asking: &Asking6<'_>) -> DhcpV6Duid {
    DhcpV6Duid::UUID(mozim::DhcpV6DuidUuid::new(asking.duid))
}

fn lease(asking: &Asking6<'_>, held: &Held6) -> DhcpV6Lease {
    let (renew, rebind, over) = held.left;
    let renew = renew.max(1);
    let rebind = rebind.max(renew);
    let mut lease = DhcpV6Lease::default();
    lease.address = held.address;
    lease.iaid = asking.iaid;
    lease.ia_type = Some(DhcpV6IaType::NonTemporaryAddresses);
    lease.cli_duid = duid(asking);
    lease.srv_duid = DhcpV6Duid::Raw(held.server.clone());
    lease.t1_sec = renew;
    lease.t2_sec = rebind;
    lease.valid_time_sec = over.max(rebind);
    lease.preferred_time_sec = lease.valid_time_sec;
    lease
}

/// Asks for a lease. Gives none only if `is_brief`, when no server has given one in [`BRIEF`].
pub fn ask(
    asking: &Asking6<'_>,
    patience: Duration,
    is_brief: bool,
    interrupt: &Interrupt,
) -> Result<Option<Given6>> {
    interrupt.check()?;
    runtime()?.block_on(async {
        tokio::select! {
            biased;
            error = stopped(interrupt) => Err(error),
            () = tokio::time::sleep(patience.min(BRIEF)), if is_brief => Ok(None),
            () = tokio::time::sleep(patience) => Err(Error::failed(format!(
                "no DHCPv6 server gave `{}` an address in {} s",
                asking.dev,
                patience.as_secs()
            ))
            .hint("check that a server serves that link, or pass --dhcp-timeout to wait longer")),
            given = asked(asking) => given.map(Some),
        }
    })
}

async fn asked(asking: &Asking6<'_>) -> Result<Given6> {
    let mut client = client(asking).await?;
    loop {
        if let DhcpV6State::Done(lease) = client.run().await.map_err(failed)? {
            return Ok(Given6::from(&*lease));
        }
    }
}

pub fn release(asking: &Asking6<'_>, held: &Held6) -> Result<()> {
    runtime()?.block_on(async {
        let mut client = client(asking).await?;
        let lease = lease(asking, held);
        client.release(&lease).await.map_err(failed)
    })
}

pub(super) struct Keep6 {
    client: DhcpV6Client,
    holds: bool,
    not_before: Instant,
}

impl Keep6 {
    pub(super) async fn start(asking: &Asking6<'_>, held: Option<&Held6>) -> Result<Self> {
        let mut client = client(asking).await?;
        if let Some(held) = held {
            client.done(lease(asking, held)).map_err(failed)?;
        }
        Ok(Self {
            client,
            holds: held.is_some(),
            not_before: Instant::now(),
        })
    }

    pub(super) async fn next(&mut self) -> Event {
        loop {
            sleep_until(self.not_before).await;
            match self.client.run().await {
                Ok(DhcpV6State::Done(lease)) => {
                    self.holds = true;
                    return Event::Given6(Given6::from(&*lease));
                }
                Ok(DhcpV6State::Solicit) if std::mem::take(&mut self.holds) => {
                    return Event::Lost6;
                }
                Ok(_) => {}
                // A link that is down, or an address that somebody took off it.
                Err(_) => {
                    self.client.clean_up();
                    self.not_before = Instant::now() + PAUSE;
                    if std::mem::take(&mut self.holds) {
                        return Event::Lost6;
                    }
                }
            }
        }
    }
}
