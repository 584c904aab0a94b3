//! `netpipe kv lease`

use std::time::{Duration, Instant};

use clap::Subcommand;

use super::json::{self, header_to_json};
use super::prelude::*;
use super::store::{LocalOrRemoteStore, StoreReadOrWriteMode};
use super::value_format::{format_go_quoted, parse_lease_id};

/// The pause before a server that did not answer is asked again.
pub const RETRY_INTERVAL: Duration = Duration::from_millis(500);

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
    /// Whether it changes something.
    pub fn required_open_mode(&self) -> StoreReadOrWriteMode {
        match self {
            Self::TimeToLive { .. } | Self::List => StoreReadOrWriteMode::Read,
            _ => StoreReadOrWriteMode::Write,
        }
    }

    pub fn run(self, store: LocalOrRemoteStore, printer: ResponsePrinter<'_>) -> Result<()> {
        match self {
            Self::Grant { ttl } => {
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
                .connect_and_run(|remote| async move {
                    run_keep_alive_loop(&remote, lease, |answer| {
                        printer.print_stream_item(&answer)
                    })
                    .await?;
                    if printer.is_simple_format() {
                        let text = format!("lease {lease:016x} expired or revoked.");
                        printer.out.print_line(&text);
                    }
                    Ok(())
                }),
        }
    }
}

/// Renews a lease three times in its time, and hands each answer on; returns when the lease has
/// ended. A server that does not answer is asked again while the lease can still be alive.
pub async fn run_keep_alive_loop(
    remote: &KvServerConnection,
    lease: i64,
    mut heard: impl FnMut(pb::LeaseKeepAliveResponse) -> Result<()>,
) -> Result<()> {
    let mut ends: Option<Instant> = None;
    let mut patience = remote.request_timeout();
    loop {
        let asked = Instant::now();
        let renewed = remote.renew_lease_with_failover(lease, patience);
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
            Err(_) if ends.is_some_and(|ends| Instant::now() < ends) => RETRY_INTERVAL,
            Err(error) => return Err(error),
        };
        tokio::time::sleep(pause).await;
    }
}

impl KvServerConnection {
    /// Renews a lease once; each member has the given time to answer. Repeating it is harmless.
    pub async fn renew_lease_with_failover(
        &self,
        id: i64,
        each: Duration,
    ) -> Result<pb::LeaseKeepAliveResponse> {
        self.call_with_failover(|| self.renew_lease(id, each)).await
    }
}

/// A lease as netpipe's JSON has it.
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

/// The remaining time of a lease, and whether its keys were requested.
struct TimeToLiveOutput {
    response: pb::LeaseTimeToLiveResponse,
    keys: bool,
}

impl PrintableResponse for TimeToLiveOutput {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        let pb::LeaseTimeToLiveResponse {
            id,
            ttl,
            granted_ttl: granted,
            keys,
            ..
        } = &self.response;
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
        let found = &self.response;
        push_lease_fields(output, found.header, found.id, found.ttl);
        output.push_field("GrantedTTL", found.granted_ttl);
        let keys = found.keys.iter();
        keys.for_each(|key| output.push_field("Key", format_go_quoted(key)));
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let found = &self.response;
        let keys = found.keys.iter().map(|key| json::encode_base64(key));
        let keys = (!found.keys.is_empty()).then(|| OrderedJson::from_items(keys));
        header_to_json(found.header).with_fields(json_object! {
            "id": found.id, "ttl": found.ttl, "granted-ttl": found.granted_ttl, "keys": keys,
        })
    }

    fn to_json(&self) -> OrderedJson {
        let found = &self.response;
        let lease = lease_id_and_ttl_to_json(found.id, found.ttl)
            .with_fields(json_object! { "granted_ttl": found.granted_ttl });
        let keys = found.keys.iter();
        let keys = keys.map(|key| OrderedJson::text_or_base64_field("key", "key_base64", key));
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
        let leases = self.leases.iter();
        leases.for_each(|lease| output.push_line(format!("{:016x}", lease.id)));
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        let leases = self.leases.iter();
        leases.for_each(|lease| output.push_lease_field("ID", lease.id));
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let leases = self
            .leases
            .iter()
            .map(|lease| json_object! { "id": lease.id });
        header_to_json(self.header)
            .with_fields(json_object! { "leases": OrderedJson::from_items(leases) })
    }

    fn to_json(&self) -> OrderedJson {
        let leases = self
            .leases
            .iter()
            .map(|lease| json::lease_id_to_hex_or_null_json(lease.id));
        json_object! { "leases": OrderedJson::from_items(leases) }
    }
}
