//! `netpipe kv lease`

use std::time::{Duration, Instant};

use clap::Subcommand;

use super::json::{self, header_fields};
use super::prelude::*;
use super::store::{Need, Store};
use super::value::{lease_id, quoted};

/// The pause before a server that did not answer is asked again.
pub const AGAIN: Duration = Duration::from_millis(500);

/// Manage leases, which delete their keys when they expire
///
/// A lease expires if it is not renewed within its TTL. Its keys (`put --lease`) are deleted with
/// it. Lease ids are hexadecimal.
#[derive(Debug, Subcommand)]
pub enum Lease {
    /// Create a lease
    #[command(after_long_help = "\
Example:
  netpipe kv lease grant 60")]
    Grant {
        /// The time after which the lease expires unless it is renewed, in seconds
        ttl: i64,
    },
    /// Revoke a lease, and delete its keys
    #[command(after_long_help = "\
Example:
  netpipe kv lease revoke 694d77aa9e38260f")]
    Revoke {
        /// The id of the lease
        #[arg(value_parser = lease_id)]
        lease: i64,
    },
    /// Show the remaining time of a lease
    #[command(name = "timetolive", alias = "time-to-live")]
    #[command(after_long_help = "\
Example:
  netpipe kv lease timetolive 694d77aa9e38260f --keys")]
    TimeToLive {
        /// The id of the lease
        #[arg(value_parser = lease_id)]
        lease: i64,
        /// Also show the keys that are attached to the lease
        #[arg(long)]
        keys: bool,
    },
    /// List the leases
    List,
    /// Renew a lease continuously, until it expires or a signal arrives
    #[command(after_long_help = "\
Example:
  netpipe kv lease keep-alive 694d77aa9e38260f --once")]
    KeepAlive {
        /// The id of the lease
        #[arg(value_parser = lease_id)]
        lease: i64,
        /// Renew the lease only once
        #[arg(long)]
        once: bool,
    },
}

impl Lease {
    /// Whether it changes something.
    pub fn need(&self) -> Need {
        match self {
            Self::TimeToLive { .. } | Self::List => Need::Read,
            _ => Need::Write,
        }
    }

    pub fn run(self, store: Store, printer: Printer<'_>) -> Result<()> {
        match self {
            Self::Grant { ttl } => {
                let response = store.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })?;
                printer.print(&response)
            }
            Self::Revoke { lease } => {
                let response = store.lease_revoke(pb::LeaseRevokeRequest { id: lease })?;
                printer.print(&Done::new(
                    response.header,
                    format!("lease {lease:016x} revoked"),
                    object! { "lease": json::lease(lease) },
                ))
            }
            Self::TimeToLive { lease, keys } => {
                let request = pb::LeaseTimeToLiveRequest { id: lease, keys };
                let response = store.lease_time_to_live(request)?;
                printer.print(&Left { response, keys })
            }
            Self::List => printer.print(&store.leases()?),
            Self::KeepAlive { lease, once: true } => {
                let response = store.lease_keep_alive(lease)?;
                match response.ttl {
                    ..=0 => Err(Error::not_found("etcdserver: requested lease not found")),
                    _ => printer.print(&response),
                }
            }
            Self::KeepAlive { lease, once: false } => {
                store.server("lease keep-alive")?.run(|remote| async move {
                    keep_alive(&remote, lease, |answer| printer.print_next(&answer)).await?;
                    if printer.is_simple() {
                        let text = format!("lease {lease:016x} expired or revoked.");
                        printer.out.line(&text);
                    }
                    Ok(())
                })
            }
        }
    }
}

/// Renews a lease three times in its time, and hands each answer on; returns when the lease has
/// ended. A server that does not answer is asked again while the lease can still be alive.
pub async fn keep_alive(
    remote: &Remote,
    lease: i64,
    mut heard: impl FnMut(pb::LeaseKeepAliveResponse) -> Result<()>,
) -> Result<()> {
    let mut ends: Option<Instant> = None;
    let mut patience = remote.patience();
    loop {
        let asked = Instant::now();
        let renewed = remote.renew_lease(lease, patience);
        let renewed = match ends {
            // A later answer is too late.
            Some(ends) => tokio::time::timeout_at(ends.into(), renewed)
                .await
                .unwrap_or_else(|_| Err(Error::unreachable("no server renewed the lease in time"))),
            None => renewed.await,
        };
        let pause = match renewed {
            Ok(answer) => {
                let time = Duration::from_secs(u64::try_from(answer.ttl).unwrap_or(0));
                if time.is_zero() {
                    return Ok(());
                }
                heard(answer)?;
                ends = Some(asked + time);
                patience = time / 3;
                patience
            }
            Err(_) if ends.is_some_and(|ends| Instant::now() < ends) => AGAIN,
            Err(error) => return Err(error),
        };
        tokio::time::sleep(pause).await;
    }
}

impl Remote {
    /// Renews a lease once; each member has the given time to answer. Repeating it is harmless.
    pub async fn renew_lease(&self, id: i64, each: Duration) -> Result<pb::LeaseKeepAliveResponse> {
        self.ask(|| self.keep_alive(id, each)).await
    }
}

/// A lease as netpipe's JSON has it.
fn own(id: i64, ttl: i64) -> Json {
    object! { "lease": format!("{id:016x}"), "ttl": ttl }
}

fn head(page: &mut Page, header: Option<pb::ResponseHeader>, id: i64, ttl: i64) {
    page.header(header);
    page.lease("ID", id);
    page.field("TTL", ttl);
}

impl Answer for pb::LeaseGrantResponse {
    fn simple(&self, page: &mut Page) {
        let Self { id, ttl, .. } = self;
        page.line(format!("lease {id:016x} granted with TTL({ttl}s)"));
    }

    fn fields(&self, page: &mut Page) {
        head(page, self.header, self.id, self.ttl);
    }

    fn etcd(&self, _hex: bool) -> Json {
        let lease = object! { "ID": self.id, "TTL": self.ttl, "Error": &self.error };
        header_fields(self.header).and(lease)
    }

    fn json(&self) -> Json {
        own(self.id, self.ttl)
    }
}

impl Answer for pb::LeaseKeepAliveResponse {
    fn simple(&self, page: &mut Page) {
        let Self { id, ttl, .. } = self;
        page.line(format!("lease {id:016x} keepalived with TTL({ttl})"));
    }

    fn fields(&self, page: &mut Page) {
        head(page, self.header, self.id, self.ttl);
    }

    fn etcd(&self, _hex: bool) -> Json {
        header_fields(self.header).and(object! { "ID": self.id, "TTL": self.ttl })
    }

    fn json(&self) -> Json {
        own(self.id, self.ttl)
    }
}

/// The remaining time of a lease, and whether its keys were requested.
struct Left {
    response: pb::LeaseTimeToLiveResponse,
    keys: bool,
}

impl Answer for Left {
    fn simple(&self, page: &mut Page) {
        let pb::LeaseTimeToLiveResponse {
            id,
            ttl,
            granted_ttl: granted,
            keys,
            ..
        } = &self.response;
        if *granted == 0 && *ttl == -1 {
            return page.line(format!("lease {id:016x} already expired"));
        }
        let mut line =
            format!("lease {id:016x} granted with TTL({granted}s), remaining({ttl}s)").into_bytes();
        if self.keys {
            line.extend_from_slice(b", attached keys([");
            line.extend_from_slice(&keys.join(&b' '));
            line.extend_from_slice(b"])");
        }
        page.line(line);
    }

    fn fields(&self, page: &mut Page) {
        let found = &self.response;
        head(page, found.header, found.id, found.ttl);
        page.field("GrantedTTL", found.granted_ttl);
        let keys = found.keys.iter();
        keys.for_each(|key| page.field("Key", quoted(key)));
    }

    fn etcd(&self, _hex: bool) -> Json {
        let found = &self.response;
        let keys = found.keys.iter().map(|key| json::base64(key));
        let keys = (!found.keys.is_empty()).then(|| Json::list(keys));
        header_fields(found.header).and(object! {
            "id": found.id, "ttl": found.ttl, "granted-ttl": found.granted_ttl, "keys": keys,
        })
    }

    fn json(&self) -> Json {
        let found = &self.response;
        let lease = own(found.id, found.ttl).and(object! { "granted_ttl": found.granted_ttl });
        let keys = found.keys.iter();
        let keys = keys.map(|key| Json::bytes("key", "key_base64", key));
        match self.keys {
            true => lease.and(object! { "keys": Json::list(keys) }),
            false => lease,
        }
    }
}

impl Answer for pb::LeaseLeasesResponse {
    fn simple(&self, page: &mut Page) {
        page.line(format!("found {} leases", self.leases.len()));
        let leases = self.leases.iter();
        leases.for_each(|lease| page.line(format!("{:016x}", lease.id)));
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        let leases = self.leases.iter();
        leases.for_each(|lease| page.lease("ID", lease.id));
    }

    fn etcd(&self, _hex: bool) -> Json {
        let leases = self.leases.iter().map(|lease| object! { "id": lease.id });
        header_fields(self.header).and(object! { "leases": Json::list(leases) })
    }

    fn json(&self) -> Json {
        let leases = self.leases.iter().map(|lease| json::lease(lease.id));
        object! { "leases": Json::list(leases) }
    }
}
