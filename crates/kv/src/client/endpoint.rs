//! `netpipe kv endpoint`

use std::time::{Duration, Instant};

use clap::{Args, Subcommand};

use super::json;
use super::prelude::*;
use super::remote::Endpoint as One;
use super::value::{quoted, size, took};

#[derive(Debug, Args)]
pub struct Which {
    /// Query all members of the cluster
    #[arg(long)]
    cluster: bool,
}

/// Show the health and status of each endpoint
///
/// The endpoints are those of --endpoints, or of all members with --cluster.
#[derive(Debug, Subcommand)]
pub enum Endpoint {
    /// Check that each endpoint answers a linearizable read
    ///
    /// The exit status is 1 if an endpoint does not answer.
    #[command(after_long_help = "\
Example:
  netpipe kv endpoint health --cluster")]
    Health(Which),
    /// Show the version, the database size and the Raft state of each endpoint
    ///
    /// The columns are endpoint, id, version, database size, whether it is the leader, whether it
    /// is a learner, Raft term, Raft index, applied index, and errors.
    #[command(after_long_help = "\
Example:
  netpipe kv endpoint status --cluster --write-out table")]
    Status(Which),
    /// Show the hash of each endpoint's keys, which is the same on all members
    #[command(after_long_help = "\
Example:
  netpipe kv endpoint hashkv --cluster --rev 1200")]
    Hashkv {
        #[command(flatten)]
        which: Which,
        /// The revision to hash; 0 means the latest
        #[arg(long, value_name = "REVISION", default_value_t = 0)]
        rev: i64,
    },
}

impl Endpoint {
    pub fn run(self, server: Server, printer: Printer<'_>) -> Result<()> {
        match self {
            Self::Health(which) => server.run_each(which.cluster, |all| async move {
                let asked = all.into_iter().map(health);
                report(&futures_util::future::join_all(asked).await, printer)
            }),
            Self::Status(which) => server.run_each(which.cluster, |all| async move {
                let ask = async |remote: Remote| {
                    rpc!(remote.ask(maintenance.status(pb::StatusRequest {})))
                };
                each(all, "status", ask, printer).await
            }),
            Self::Hashkv { which, rev } => server.run_each(which.cluster, |all| async move {
                let request = pb::HashKvRequest { revision: rev };
                let ask = async |remote: Remote| rpc!(remote.ask(maintenance.hash_kv(request)));
                each(all, "hash", ask, printer).await
            }),
        }
    }
}

/// Queries each endpoint, and prints all answers together.
async fn each<T>(
    all: Vec<One>,
    what: &str,
    ask: impl AsyncFn(Remote) -> Result<T>,
    printer: Printer<'_>,
) -> Result<()>
where
    Vec<(String, T)>: Answer,
{
    let (mut found, mut failed) = (Vec::new(), 0);
    for One { name, remote } in all {
        let told = match remote {
            Ok(remote) => ask(remote).await,
            Err(error) => Err(error),
        };
        match told {
            Ok(told) => found.push((name, told)),
            Err(error) => {
                failed += 1;
                let text = format!("cannot get the {what} of endpoint {name}: {error}");
                printer.out.warn(&text);
            }
        }
    }
    printer.print(&found)?;
    match failed {
        0 => Ok(()),
        1 => Err(Error::failed("one endpoint did not answer")),
        failed => Err(Error::failed(format!("{failed} endpoints did not answer"))),
    }
}

/// The health of one endpoint.
struct Health {
    endpoint: String,
    took: Duration,
    error: Option<String>,
}

async fn health(one: One) -> Health {
    let begin = Instant::now();
    let error = illness(one.remote).await.err();
    Health {
        endpoint: one.name,
        took: begin.elapsed(),
        error: error.map(|error| error.to_string()),
    }
}

/// Fails if an endpoint does not answer a linearizable read, or has an alarm. "Permission denied"
/// is an answer too.
async fn illness(one: Result<Remote>) -> Result<()> {
    let one = one?;
    let request = pb::RangeRequest::from(RangeRequest::key(b"health".to_vec()));
    if let Err(error) = rpc!(one.ask(kv.range(request)))
        && !error.to_string().contains("permission denied")
    {
        return Err(error);
    }
    let alarms = rpc!(one.ask(maintenance.alarm(pb::AlarmRequest::default())))?.alarms;
    let names: Vec<_> = alarms
        .iter()
        .map(|alarm| match alarm.alarm() {
            pb::AlarmType::Nospace => "NOSPACE",
            pb::AlarmType::Corrupt => "CORRUPT",
            pb::AlarmType::None => "UNKNOWN",
        })
        .collect();
    match names.is_empty() {
        true => Ok(()),
        false => Err(Error::failed(format!(
            "Active Alarm(s): {}",
            names.join(" ")
        ))),
    }
}

fn report(found: &Vec<Health>, printer: Printer<'_>) -> Result<()> {
    if printer.is_simple() {
        for one in found {
            if let Some(error) = &one.error {
                let what = "is unhealthy: failed to commit proposal";
                printer
                    .out
                    .warn(&format!("{} {what}: {error}", one.endpoint));
            }
        }
    }
    let ill = found.iter().any(|one| one.error.is_some());
    printer.print(found)?;
    match ill {
        true => Err(Error::failed("the cluster is unhealthy")),
        false => Ok(()),
    }
}

impl Answer for Vec<Health> {
    fn simple(&self, page: &mut Page) {
        for one in self.iter().filter(|one| one.error.is_none()) {
            page.line(format!(
                "{} is healthy: successfully committed proposal: took = {}",
                one.endpoint,
                took(one.took)
            ));
        }
    }

    fn fields(&self, page: &mut Page) {
        for one in self {
            page.field("Endpoint", quoted(one.endpoint.as_bytes()));
            page.field("Health", one.error.is_none());
            page.field("Took", took(one.took));
            page.field("Error", one.error.as_deref().unwrap_or_default());
            page.line("");
        }
    }

    fn table(&self) -> Option<Table> {
        let rows = self.iter().map(|one| {
            vec![
                one.endpoint.clone(),
                one.error.is_none().to_string(),
                took(one.took),
                one.error.clone().unwrap_or_default(),
            ]
        });
        Some(("ENDPOINT|HEALTH|TOOK|ERROR", rows.collect()))
    }

    fn json(&self) -> Json {
        Json::list(self.iter().map(|one| {
            let healthy = one.error.is_none();
            object! { "endpoint": &one.endpoint, "health": healthy, "took": took(one.took) }
                .and(object! { "error": one.error.as_deref() }.set())
        }))
    }
}

type Statuses = Vec<(String, pb::StatusResponse)>;

fn rows(statuses: &Statuses) -> Vec<Vec<String>> {
    let row = |(endpoint, status): &(String, pb::StatusResponse)| {
        let id = status.header.map_or(0, |header| header.member_id);
        vec![
            endpoint.clone(),
            format!("{id:x}"),
            status.version.clone(),
            size(status.db_size),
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

impl Answer for Statuses {
    fn simple(&self, page: &mut Page) {
        rows(self).iter().for_each(|row| page.line(row.join(", ")));
    }

    fn fields(&self, page: &mut Page) {
        for (endpoint, status) in self {
            page.header(status.header);
            page.field("Version", quoted(status.version.as_bytes()));
            page.field("DBSize", status.db_size);
            page.id("Leader", status.leader);
            page.field("IsLearner", status.is_learner);
            page.field("RaftIndex", status.raft_index);
            page.field("RaftTerm", status.raft_term);
            page.field("RaftAppliedIndex", status.raft_applied_index);
            page.field("Errors", format_args!("[{}]", status.errors.join(" ")));
            page.field("Endpoint", quoted(endpoint.as_bytes()));
            page.line("");
        }
    }

    fn table(&self) -> Option<Table> {
        const HEAD: &str = "ENDPOINT|ID|VERSION|DB SIZE|IS LEADER|IS LEARNER|RAFT TERM|RAFT INDEX|RAFT APPLIED INDEX|ERRORS";
        Some((HEAD, rows(self)))
    }

    fn etcd(&self, _hex: bool) -> Json {
        Json::list(self.iter().map(|(endpoint, status)| {
            let fields = object! {
                "version": &status.version, "dbSize": status.db_size, "leader": status.leader,
                "raftIndex": status.raft_index, "raftTerm": status.raft_term,
                "raftAppliedIndex": status.raft_applied_index,
                "errors": Json::list(&status.errors), "dbSizeInUse": status.db_size_in_use,
                "isLearner": status.is_learner, "storageVersion": &status.storage_version,
                "dbSizeQuota": status.db_size_quota,
            };
            object! { "Endpoint": endpoint, "Status": headed(status.header, fields) }
        }))
    }

    fn json(&self) -> Json {
        Json::list(self.iter().map(|(endpoint, status)| {
            let header = status.header.unwrap_or_default();
            object! {
                "endpoint": endpoint, "member": json::id(header.member_id),
                "cluster": json::id(header.cluster_id), "revision": header.revision,
                "version": &status.version, "db_size": status.db_size,
                "db_size_in_use": status.db_size_in_use, "leader": json::id(status.leader),
                "is_leader": status.leader == header.member_id, "is_learner": status.is_learner,
                "raft_term": status.raft_term, "raft_index": status.raft_index,
                "raft_applied_index": status.raft_applied_index,
                "errors": Json::list(&status.errors),
            }
        }))
    }
}

impl Answer for Vec<(String, pb::HashKvResponse)> {
    fn simple(&self, page: &mut Page) {
        for (endpoint, found) in self {
            page.line(format!("{endpoint}, {}", found.hash));
        }
    }

    fn fields(&self, page: &mut Page) {
        for (endpoint, found) in self {
            page.header(found.header);
            page.field("Endpoint", quoted(endpoint.as_bytes()));
            page.field("Hash", found.hash);
            page.line("");
        }
    }

    fn table(&self) -> Option<Table> {
        let rows = self.iter();
        let rows = rows.map(|(endpoint, found)| vec![endpoint.clone(), found.hash.to_string()]);
        Some(("ENDPOINT|HASH", rows.collect()))
    }

    fn etcd(&self, _hex: bool) -> Json {
        Json::list(self.iter().map(|(endpoint, found)| {
            let fields = object! {
                "hash": found.hash, "compact_revision": found.compact_revision,
                "hash_revision": found.hash_revision,
            };
            object! { "Endpoint": endpoint, "HashKV": headed(found.header, fields) }
        }))
    }

    fn json(&self) -> Json {
        Json::list(self.iter().map(|(endpoint, found)| {
            let header = found.header.unwrap_or_default();
            object! {
                "endpoint": endpoint, "member": json::id(header.member_id),
                "revision": header.revision, "hash": found.hash,
                "compact_revision": found.compact_revision,
            }
        }))
    }
}
