//! `netpipe kv lease`: grants, renews, lists and revokes leases.
//!
//! These are etcd's leases, which have nothing to do with DHCP.

use std::time::{Duration, Instant};

use clap::Subcommand;

use super::json::{self, header_to_json};
use super::lease_deadlines::read_time_since_boot;
use super::prelude::*;
use super::store::{KvCommandStore, KvStoreAccessMode};
use super::value_format::{format_go_quoted, parse_lease_id};

pub const RETRY_INTERVAL: Duration = Duration::from_millis(500);

pub const ETCDCTL_RENEWALS_PER_TTL: u32 = 3;

/// Manage leases, which delete their keys when they expire
///
/// A lease expires if it is not renewed within its TTL. Its keys (`put --lease`) are deleted with
/// it. Lease ids are hexadecimal.
#[derive(Debug, Subcommand)]
pub enum LeaseSubcommand {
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
        #[arg(value_parser = parse_lease_id)]
        lease: i64,
    },
    /// Show the remaining time of a lease
    #[command(name = "timetolive", alias = "time-to-live")]
    #[command(after_long_help = "\
Example:
  netpipe kv lease timetolive 694d77aa9e38260f --keys")]
    TimeToLive {
        /// The id of the lease
        #[arg(value_parser = parse_lease_id)]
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
        #[arg(value_parser = parse_lease_id)]
        lease: i64,
        /// Renew the lease only once
        #[arg(long)]
        once: bool,
    },
}

impl LeaseSubcommand {
    pub fn required_open_mode(&self) -> KvStoreAccessMode {
        match self {
            Self::TimeToLive { .. } | Self::List => KvStoreAccessMode::Read,
            _ => KvStoreAccessMode::Write,
        }
    }

    pub fn run(self, store: KvCommandStore, printer: ResponsePrinter<'_>) -> Result<()> {
        match self {
            Self::Grant { ttl } => {
                // The id 0 lets the server choose one.
                let response = store.lease_grant(pb::LeaseGrantRequest { ttl, id: 0 })?;
                printer.print(&response)
            }
            Self::Revoke { lease } => {
                let response = store.lease_revoke(pb::LeaseRevokeRequest { id: lease })?;
                printer.print(&SuccessMessage::new(
                    response.header,
                    format!("lease {lease:016x} revoked"),
                    json_object! { "lease": json::lease_id_to_hex_or_null_json(lease) },
                ))
            }
            Self::TimeToLive { lease, keys } => {
                let request = pb::LeaseTimeToLiveRequest { id: lease, keys };
                let response = store.lease_time_to_live(request)?;
                printer.print(&TimeToLiveOutput { response, keys })
            }
            Self::List => printer.print(&store.list_leases()?),
            Self::KeepAlive { lease, once: true } => {
                let response = store.lease_keep_alive(lease)?;
                match response.ttl {
                    ..=0 => Err(Error::not_found("etcdserver: requested lease not found")),
                    _ => printer.print(&response),
                }
            }
            Self::KeepAlive { lease, once: false } => store
                .into_server("lease keep-alive")?
                .connect_and_run(|remote| renew_and_print_until_expiry(remote, lease, printer)),
        }
    }
}

async fn renew_and_print_until_expiry(
    remote: KvServerConnection,
    lease: i64,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    run_keep_alive_loop(&remote, lease, ETCDCTL_RENEWALS_PER_TTL, |response, _| {
        printer.print_stream_item(&response)
    })
    .await?;
    if printer.is_simple_format() {
        let text = format!("lease {lease:016x} expired or revoked.");
        printer.out.print_line(&text);
    }
    Ok(())
}

/// Renews a lease, and passes each response to `on_renewal`, with the time since the boot at which
/// the request was sent. Returns once the lease has expired or been revoked.
///
/// After the first success, a failed renewal is retried for as long as the lease can still be
/// alive.
pub async fn run_keep_alive_loop(
    remote: &KvServerConnection,
    lease: i64,
    renewals_per_ttl: u32,
    mut on_renewal: impl FnMut(pb::LeaseKeepAliveResponse, Duration) -> Result<()>,
) -> Result<()> {
    let mut expiry: Option<Instant> = None;
    let mut timeout = remote.request_timeout();
    loop {
        let sent_at = Instant::now();
        let sent_since_boot = read_time_since_boot();
        let renewal = remote.renew_lease_with_failover(lease, timeout);
        let renewal = match expiry {
            // Give up when the lease expires, because a later response would be useless.
            Some(expiry) => tokio::time::timeout_at(expiry.into(), renewal)
                .await
                .unwrap_or_else(|_| Err(Error::unreachable("no server renewed the lease in time"))),
            None => renewal.await,
        };

        let pause = match renewal {
            Ok(response) => {
                let ttl = Duration::from_secs(u64::try_from(response.ttl).unwrap_or(0));
                // The server reports a lease that no longer exists as one with no time left.
                if ttl.is_zero() {
                    return Ok(());
                }
                on_renewal(response, sent_since_boot)?;
                expiry = Some(sent_at + ttl);
                // If one member hangs, the next must answer before a lock's holder gives up.
                timeout = ttl / 4;
                ttl / renewals_per_ttl
            }
            Err(_) if expiry.is_some_and(|expiry| Instant::now() < expiry) => RETRY_INTERVAL,
            Err(error) => return Err(error),
        };

        tokio::time::sleep(pause).await;
    }
}

impl KvServerConnection {
    /// Renews a lease once, giving each member `timeout` to answer. Repeating a renewal is
    /// harmless.
    pub async fn renew_lease_with_failover(
        &self,
        id: i64,
        timeout: Duration,
    ) -> Result<pb::LeaseKeepAliveResponse> {
        self.call_with_failover(|| self.renew_lease(id, timeout)).await
    }
}

fn lease_id_and_ttl_to_json(id: i64, ttl: i64) -> OrderedJson {
    json_object! { "lease": format!("{id:016x}"), "ttl": ttl }
}

fn push_lease_fields(
    output: &mut OutputBuffer,
    header: Option<pb::ResponseHeader>,
    id: i64,
    ttl: i64,
) {
    output.push_header_fields(header);
    output.push_lease_field("ID", id);
    output.push_field("TTL", ttl);
}

impl PrintableResponse for pb::LeaseGrantResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let Self { id, ttl, .. } = self;
        output.push_line(format!("lease {id:016x} granted with TTL({ttl}s)"));
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        push_lease_fields(output, self.header, self.id, self.ttl);
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let lease = json_object! { "ID": self.id, "TTL": self.ttl, "Error": &self.error };
        header_to_json(self.header).with_fields(lease)
    }

    fn to_json(&self) -> OrderedJson {
        lease_id_and_ttl_to_json(self.id, self.ttl)
    }
}

impl PrintableResponse for pb::LeaseKeepAliveResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let Self { id, ttl, .. } = self;
        output.push_line(format!("lease {id:016x} keepalived with TTL({ttl})"));
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        push_lease_fields(output, self.header, self.id, self.ttl);
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        header_to_json(self.header).with_fields(json_object! { "ID": self.id, "TTL": self.ttl })
    }

    fn to_json(&self) -> OrderedJson {
        lease_id_and_ttl_to_json(self.id, self.ttl)
    }
}

struct TimeToLiveOutput {
    response: pb::LeaseTimeToLiveResponse,
    keys: bool,
}

impl PrintableResponse for TimeToLiveOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let pb::LeaseTimeToLiveResponse { id, ttl, granted_ttl: granted, keys, .. } =
            &self.response;
        if *granted == 0 && *ttl == -1 {
            return output.push_line(format!("lease {id:016x} already expired"));
        }

        let mut line =
            format!("lease {id:016x} granted with TTL({granted}s), remaining({ttl}s)").into_bytes();
        if self.keys {
            line.extend_from_slice(b", attached keys([");
            line.extend_from_slice(&keys.join(&b' '));
            line.extend_from_slice(b"])");
        }
        output.push_line(line);
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        let response = &self.response;
        push_lease_fields(output, response.header, response.id, response.ttl);
        output.push_field("GrantedTTL", response.granted_ttl);
        for key in &response.keys {
            output.push_field("Key", format_go_quoted(key));
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let response = &self.response;
        let keys = response.keys.iter().map(|key| json::encode_base64(key));
        let keys = (!response.keys.is_empty()).then(|| OrderedJson::from_items(keys));
        header_to_json(response.header).with_fields(json_object! {
            "id": response.id, "ttl": response.ttl, "granted-ttl": response.granted_ttl, "keys": keys,
        })
    }

    fn to_json(&self) -> OrderedJson {
        let response = &self.response;
        let lease = lease_id_and_ttl_to_json(response.id, response.ttl)
            .with_fields(json_object! { "granted_ttl": response.granted_ttl });
        let keys = response
            .keys
            .iter()
            .map(|key| OrderedJson::text_or_base64_field("key", "key_base64", key));
        if self.keys {
            lease.with_fields(json_object! { "keys": OrderedJson::from_items(keys) })
        } else {
            lease
        }
    }
}

impl PrintableResponse for pb::LeaseLeasesResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        output.push_line(format!("found {} leases", self.leases.len()));
        for lease in &self.leases {
            output.push_line(format!("{:016x}", lease.id));
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        for lease in &self.leases {
            output.push_lease_field("ID", lease.id);
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let leases = self.leases.iter().map(|lease| json_object! { "id": lease.id });
        header_to_json(self.header)
            .with_fields(json_object! { "leases": OrderedJson::from_items(leases) })
    }

    fn to_json(&self) -> OrderedJson {
        let leases = self.leases.iter().map(|lease| json::lease_id_to_hex_or_null_json(lease.id));
        json_object! { "leases": OrderedJson::from_items(leases) }
    }
}
