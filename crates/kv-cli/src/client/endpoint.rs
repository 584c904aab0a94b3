//! `netpipe kv endpoint`: shows the health, status or key hash of each endpoint.
//!
//! Each server is asked separately. A failure at one endpoint is reported along with the others'
//! answers, and the command fails at the end.

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use super::json;
use super::prelude::*;
use super::remote::EndpointConnectResult;
use super::value_format::{format_byte_size, format_go_duration, format_go_quoted};

#[derive(Debug, Args)]
pub struct ClusterWideFlagArgs {
    /// Query all members of the cluster
    #[arg(long)]
    cluster: bool,
}

/// Show the health and status of each endpoint
///
/// The endpoints are those of --endpoints, or of all members with --cluster.
#[derive(Debug, Subcommand)]
pub enum EndpointSubcommand {
    /// Check that each endpoint answers a linearizable read
    ///
    /// The exit status is 1 if an endpoint does not answer.
    #[command(after_long_help = "\
Example:
  netpipe kv endpoint health --cluster")]
    Health(ClusterWideFlagArgs),
    /// Show the version, the database size and the Raft state of each endpoint
    ///
    /// The columns are endpoint, id, version, database size, whether it is the leader, whether it
    /// is a learner, Raft term, Raft index, applied index, and errors.
    #[command(after_long_help = "\
Example:
  netpipe kv endpoint status --cluster --write-out table")]
    Status(ClusterWideFlagArgs),
    /// Show the hash of each endpoint's keys, which is the same on all members
    #[command(after_long_help = "\
Example:
  netpipe kv endpoint hashkv --cluster --rev 1200")]
    Hashkv {
        #[command(flatten)]
        scope: ClusterWideFlagArgs,
        /// The revision to hash; 0 means the latest
        #[arg(long, value_name = "REVISION", default_value_t = 0)]
        rev: i64,
    },
}

impl EndpointSubcommand {
    pub fn run(self, server: KvServerConnector, printer: ResponsePrinter<'_>) -> Result<()> {
        match self {
            Self::Health(scope) => {
                server.run_with_all_endpoints(scope.cluster, |endpoints| async move {
                    let checks = endpoints.into_iter().map(measure_endpoint_health);
                    print_health_report(&futures_util::future::join_all(checks).await, printer)
                })
            }
            Self::Status(scope) => {
                server.run_with_all_endpoints(scope.cluster, |endpoints| async move {
                    let query = async |remote: KvServerConnection| {
                        call_rpc!(
                            remote.call_with_failover(maintenance.status(pb::StatusRequest {}))
                        )
                    };
                    query_and_print_endpoints(endpoints, "status", query, printer).await
                })
            }
            Self::Hashkv { scope, rev } => {
                server.run_with_all_endpoints(scope.cluster, |endpoints| async move {
                    let request = pb::HashKvRequest { revision: rev };
                    let query = async |remote: KvServerConnection| {
                        call_rpc!(remote.call_with_failover(maintenance.hash_kv(request)))
                    };
                    query_and_print_endpoints(endpoints, "hash", query, printer).await
                })
            }
        }
    }
}

/// Queries each endpoint, and prints all answers together. Warns about each endpoint that fails,
/// and then returns an error. `subject` names the query in those warnings.
async fn query_and_print_endpoints<T>(
    endpoints: Vec<EndpointConnectResult>,
    subject: &str,
    query: impl AsyncFn(KvServerConnection) -> Result<T>,
    printer: ResponsePrinter<'_>,
) -> Result<()>
where
    Vec<(String, T)>: PrintableResponse,
{
    let mut responses = Vec::new();
    let mut failed = 0;
    for EndpointConnectResult { name, remote } in endpoints {
        let result = match remote {
            Ok(remote) => query(remote).await,
            Err(error) => Err(error),
        };
        match result {
            Ok(response) => responses.push((name, response)),
            Err(error) => {
                failed += 1;
                let text = format!("cannot get the {subject} of endpoint {name}: {error}");
                printer.out.print_warning(&text);
            }
        }
    }

    printer.print(&responses)?;
    match failed {
        0 => Ok(()),
        1 => Err(Error::failed("one endpoint did not respond")),
        failed => Err(Error::failed(format!("{failed} endpoints did not respond"))),
    }
}

struct EndpointHealth {
    endpoint: String,
    took: Duration,
    error: Option<String>,
}

async fn measure_endpoint_health(endpoint: EndpointConnectResult) -> EndpointHealth {
    let start = Instant::now();
    let error = check_read_and_alarms(endpoint.remote).await.err();
    EndpointHealth {
        endpoint: endpoint.name,
        took: start.elapsed(),
        error: error.map(|error| error.to_string()),
    }
}

/// Fails if an endpoint does not answer a linearizable read, or has an alarm. A "permission denied"
/// reply counts as an answer.
async fn check_read_and_alarms(remote: Result<KvServerConnection>) -> Result<()> {
    let remote = remote?;
    let request = pb::RangeRequest::from(RangeRequest::for_key(b"health".to_vec()));
    if let Err(error) = call_rpc!(remote.call_with_failover(kv.range(request)))
        && !error.to_string().contains("permission denied")
    {
        return Err(error);
    }

    let alarms =
        call_rpc!(remote.call_with_failover(maintenance.alarm(pb::AlarmRequest::default())))?
            .alarms;
    let names: Vec<_> = alarms
        .iter()
        .map(|alarm| match alarm.alarm() {
            pb::AlarmType::Nospace => "NOSPACE",
            pb::AlarmType::Corrupt => "CORRUPT",
            pb::AlarmType::None => "UNKNOWN",
        })
        .collect();
    if names.is_empty() {
        Ok(())
    } else {
        Err(Error::failed(format!("Active Alarm(s): {}", names.join(" "))))
    }
}

fn print_health_report(healths: &Vec<EndpointHealth>, printer: ResponsePrinter<'_>) -> Result<()> {
    if printer.is_simple_format() {
        for health in healths {
            if let Some(error) = &health.error {
                let problem = "is unhealthy: failed to commit proposal";
                printer.out.print_warning(&format!("{} {problem}: {error}", health.endpoint));
            }
        }
    }

    let is_unhealthy = healths.iter().any(|health| health.error.is_some());
    printer.print(healths)?;
    if is_unhealthy { Err(Error::failed("the cluster is unhealthy")) } else { Ok(()) }
}

impl PrintableResponse for Vec<EndpointHealth> {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for health in self.iter().filter(|health| health.error.is_none()) {
            output.push_line(format!(
                "{} is healthy: successfully committed proposal: took = {}",
                health.endpoint,
                format_go_duration(health.took)
            ));
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        for health in self {
            output.push_field("Endpoint", format_go_quoted(health.endpoint.as_bytes()));
            output.push_field("Health", health.error.is_none());
            output.push_field("Took", format_go_duration(health.took));
            output.push_field("Error", health.error.as_deref().unwrap_or_default());
            output.push_line("");
        }
    }

    fn to_table(&self) -> Option<ResponseTable> {
        let rows = self.iter().map(|health| {
            vec![
                health.endpoint.clone(),
                health.error.is_none().to_string(),
                format_go_duration(health.took),
                health.error.clone().unwrap_or_default(),
            ]
        });
        Some(("ENDPOINT|HEALTH|TOOK|ERROR", rows.collect()))
    }

    fn to_json(&self) -> OrderedJson {
        OrderedJson::from_items(self.iter().map(|health| {
            let healthy = health.error.is_none();
            json_object! { "endpoint": &health.endpoint, "health": healthy, "took": format_go_duration(health.took) }
                .with_fields(json_object! { "error": health.error.as_deref() }.without_default_fields())
        }))
    }
}

type EndpointStatuses = Vec<(String, pb::StatusResponse)>;

fn format_status_rows(statuses: &EndpointStatuses) -> Vec<Vec<String>> {
    let row = |(endpoint, status): &(String, pb::StatusResponse)| {
        let id = status.header.map_or(0, |header| header.member_id);
        vec![
            endpoint.clone(),
            format!("{id:x}"),
            status.version.clone(),
            format_byte_size(status.db_size),
            (status.leader == id).to_string(),
            status.is_learner.to_string(),
            status.raft_term.to_string(),
            status.raft_index.to_string(),
            status.raft_applied_index.to_string(),
            status.errors.join(", "),
        ]
    };
    statuses.iter().map(row).collect()
}

impl PrintableResponse for EndpointStatuses {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for row in format_status_rows(self) {
            output.push_line(row.join(", "));
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        for (endpoint, status) in self {
            output.push_header_fields(status.header);
            output.push_field("Version", format_go_quoted(status.version.as_bytes()));
            output.push_field("DBSize", status.db_size);
            output.push_id_field("Leader", status.leader);
            output.push_field("IsLearner", status.is_learner);
            output.push_field("RaftIndex", status.raft_index);
            output.push_field("RaftTerm", status.raft_term);
            output.push_field("RaftAppliedIndex", status.raft_applied_index);
            output.push_field("Errors", format_args!("[{}]", status.errors.join(" ")));
            output.push_field("Endpoint", format_go_quoted(endpoint.as_bytes()));
            output.push_line("");
        }
    }

    fn to_table(&self) -> Option<ResponseTable> {
        const TABLE_HEADER: &str = "ENDPOINT|ID|VERSION|DB SIZE|IS LEADER|IS LEARNER|RAFT TERM|RAFT INDEX|RAFT APPLIED \
             INDEX|ERRORS";
        Some((TABLE_HEADER, format_status_rows(self)))
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        OrderedJson::from_items(self.iter().map(|(endpoint, status)| {
            let fields = json_object! {
                "version": &status.version, "dbSize": status.db_size, "leader": status.leader,
                "raftIndex": status.raft_index, "raftTerm": status.raft_term,
                "raftAppliedIndex": status.raft_applied_index,
                "errors": OrderedJson::from_items(&status.errors), "dbSizeInUse": status.db_size_in_use,
                "isLearner": status.is_learner, "storageVersion": &status.storage_version,
                "dbSizeQuota": status.db_size_quota,
            };
            json_object! { "Endpoint": endpoint, "Status": json_with_header(status.header, fields) }
        }))
    }

    fn to_json(&self) -> OrderedJson {
        OrderedJson::from_items(self.iter().map(|(endpoint, status)| {
            let header = status.header.unwrap_or_default();
            json_object! {
                "endpoint": endpoint, "member": json::id_to_hex_json(header.member_id),
                "cluster": json::id_to_hex_json(header.cluster_id), "revision": header.revision,
                "version": &status.version, "db_size": status.db_size,
                "db_size_in_use": status.db_size_in_use, "leader": json::id_to_hex_json(status.leader),
                "is_leader": status.leader == header.member_id, "is_learner": status.is_learner,
                "raft_term": status.raft_term, "raft_index": status.raft_index,
                "raft_applied_index": status.raft_applied_index,
                "errors": OrderedJson::from_items(&status.errors),
            }
        }))
    }
}

impl PrintableResponse for Vec<(String, pb::HashKvResponse)> {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for (endpoint, response) in self {
            output.push_line(format!("{endpoint}, {}", response.hash));
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        for (endpoint, response) in self {
            output.push_header_fields(response.header);
            output.push_field("Endpoint", format_go_quoted(endpoint.as_bytes()));
            output.push_field("Hash", response.hash);
            output.push_line("");
        }
    }

    fn to_table(&self) -> Option<ResponseTable> {
        let rows = self
            .iter()
            .map(|(endpoint, response)| vec![endpoint.clone(), response.hash.to_string()]);
        Some(("ENDPOINT|HASH", rows.collect()))
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        OrderedJson::from_items(self.iter().map(|(endpoint, response)| {
            let fields = json_object! {
                "hash": response.hash, "compact_revision": response.compact_revision,
                "hash_revision": response.hash_revision,
            };
            json_object! { "Endpoint": endpoint, "HashKV": json_with_header(response.header, fields) }
        }))
    }

    fn to_json(&self) -> OrderedJson {
        OrderedJson::from_items(self.iter().map(|(endpoint, response)| {
            let header = response.header.unwrap_or_default();
            json_object! {
                "endpoint": endpoint, "member": json::id_to_hex_json(header.member_id),
                "revision": header.revision, "hash": response.hash,
                "compact_revision": response.compact_revision,
            }
        }))
    }
}
