//! `netpipe kv status`: reports the health of the store's members, and suggests fixes.
//!
//! This has to work with servers that are down, and without a leader. *Problems* make the command
//! fail, and *advice* does not. A missing status need not mean a dead member: it may refuse this
//! client, or advertise URLs that do not work from here. Those cases are only advice, so as not to
//! send the user off to restart a healthy server.

use std::collections::{BTreeSet, HashMap};

use clap::Args;

use super::json;
use super::prelude::*;
use super::remote::EndpointConnectResult;
use super::value_format::format_byte_size;
use netpipe_base::{ErrorKind, command};
use netpipe_store::etcd::hint_for_tls_error_text;
use netpipe_store::format_free_space_commands;

/// Show the health of the store's members, and suggest fixes
///
/// The exit status is 1 if there is a problem.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv status")]
pub struct KvStatusArgs {}

const TABLE_HEADER: &str = "NAME|ID|ROLE|BEHIND|SIZE|IN USE|VERSION|URL";

/// A member is reported as lagging if it is more than this many Raft entries behind.
const LAG_ADVICE_THRESHOLD_ENTRIES: u64 = 5_000;

/// Defragmentation is suggested if more than this many bytes, and more than half of the database,
/// are unused.
const DEFRAG_ADVICE_THRESHOLD_BYTES: i64 = 100 << 20;

struct MemberStatusRow {
    member: pb::Member,
    status: Result<pb::StatusResponse, StatusQueryError>,
}

/// Why a member has given no status. Each variant has the error's text.
enum StatusQueryError {
    /// The member is running, but refuses this client. Some etcd releases give their status only to
    /// root.
    Refused(String),
    Unreachable(String),
}

impl From<Error> for StatusQueryError {
    fn from(error: Error) -> Self {
        // Take the prefixes `etcdserver: ` and `auth: ` as the sign that a member itself has
        // answered. A proxy in front of a dead member causes other errors.
        let text = error.to_string();
        let is_answer = ["etcdserver: ", "auth: "].iter().any(|prefix| text.contains(prefix));
        if is_answer && error.kind() != ErrorKind::Unreachable {
            Self::Refused(text)
        } else {
            Self::Unreachable(text)
        }
    }
}

struct ClusterHealthReport {
    rows: Vec<MemberStatusRow>,
    /// The problems found, each with its remedy.
    problems: Vec<String>,
    /// Suggestions that do not count as problems.
    advice: Vec<String>,
}

impl KvStatusArgs {
    pub fn run(self, server: KvServerConnector, printer: ResponsePrinter<'_>) -> Result<()> {
        let ClusterOverview { members, has_majority, first_member_status, alarms } =
            server.clone().connect_and_run(fetch_cluster_overview)?;

        let mut statuses = fetch_statuses_by_url(server, &members)?;

        let mut rows = Vec::new();
        for member in members {
            let status = take_most_informative_member_status(
                &member,
                &mut statuses,
                first_member_status.as_ref(),
            );
            rows.push(MemberStatusRow { member, status });
        }

        let report = ClusterHealthReport::from_statuses(rows, has_majority, &alarms);
        report.print(printer)?;
        match report.problems.len() {
            0 => Ok(()),
            _ => Err(Error::failed("the store needs attention")),
        }
    }
}

fn fetch_statuses_by_url(
    server: KvServerConnector,
    members: &[pb::Member],
) -> Result<HashMap<String, Result<pb::StatusResponse, StatusQueryError>>> {
    let urls = members.iter().flat_map(|member| member.client_ur_ls.clone());
    server.run_with_endpoint_urls(urls.collect(), |endpoints| async {
        let queries = endpoints.into_iter().map(fetch_endpoint_status);
        let answers = futures_util::future::join_all(queries).await;
        Ok(answers.into_iter().collect::<HashMap<_, _>>())
    })
}

/// Returns a cluster member's most informative answer: a status, or else a refusal, or else the
/// reason why it is unreachable.
///
/// Takes the answers for the member's client URLs out of `answers_by_url`, and also considers
/// `first_member_status` if it came from this member.
fn take_most_informative_member_status(
    member: &pb::Member,
    answers_by_url: &mut HashMap<String, Result<pb::StatusResponse, StatusQueryError>>,
    first_member_status: Option<&pb::StatusResponse>,
) -> Result<pb::StatusResponse, StatusQueryError> {
    let mut answers = Vec::new();
    for url in &member.client_ur_ls {
        if let Some(answer) = answers_by_url.remove(url) {
            answers.push(answer);
        }
    }
    if let Some(status) = first_member_status
        && status.header.is_some_and(|header| header.member_id == member.id)
    {
        answers.push(Ok(status.clone()));
    }

    let best = answers.into_iter().min_by_key(|answer| match answer {
        Ok(_) => 0,
        Err(StatusQueryError::Refused(_)) => 1,
        Err(StatusQueryError::Unreachable(_)) => 2,
    });
    // A member that has been added but not started has no client URLs, so nothing was asked.
    best.unwrap_or_else(|| Err(StatusQueryError::Unreachable("it has not started yet".into())))
}

/// The cluster's state according to the first member that answers. It is available even without a
/// leader.
struct ClusterOverview {
    members: Vec<pb::Member>,
    has_majority: bool,
    /// The status of the member that answered. It is kept because that member may have been reached
    /// through a Unix socket, and may refuse this client at its URLs.
    first_member_status: Option<pb::StatusResponse>,
    /// The alarms, fetched only if the status was refused. Otherwise each status lists them.
    alarms: pb::AlarmResponse,
}

async fn fetch_cluster_overview(remote: KvServerConnection) -> Result<ClusterOverview> {
    // A linearizable request succeeds only if a majority of the members is up. If it fails, settle
    // for the answering member's own list.
    let linearizable_list =
        list_members(&remote, pb::MemberListRequest { linearizable: true }).await;
    let majority_answered = linearizable_list.is_ok();
    let members = match linearizable_list {
        Ok(members) => members,
        Err(_) => list_members(&remote, pb::MemberListRequest { linearizable: false }).await?,
    };

    let status = call_rpc!(remote.call_with_failover(maintenance.status(pb::StatusRequest {})))
        .map_err(StatusQueryError::from);
    // Check for a leader separately: etcd 3.4 lists its members without contacting the other
    // members. A refusal says nothing about the leader, so assume that there is one.
    let has_leader = match &status {
        // A leader ID of 0 means that the member knows no leader.
        Ok(status) => status.leader != 0,
        Err(reason) => matches!(reason, StatusQueryError::Refused(_)),
    };

    // If the status was refused, fetch the alarms with a separate request.
    let alarms = match status {
        Err(StatusQueryError::Refused(_)) if majority_answered => {
            call_rpc!(remote.call_with_failover(maintenance.alarm(pb::AlarmRequest::default())))
                .ok()
        }
        _ => None,
    };

    Ok(ClusterOverview {
        members,
        has_majority: majority_answered && has_leader,
        first_member_status: status.ok(),
        alarms: alarms.unwrap_or_default(),
    })
}

async fn list_members(
    remote: &KvServerConnection,
    request: pb::MemberListRequest,
) -> Result<Vec<pb::Member>> {
    let response = call_rpc!(remote.call_with_failover(cluster.member_list(request)))?;
    Ok(response.members)
}

async fn fetch_endpoint_status(
    endpoint: EndpointConnectResult,
) -> (String, Result<pb::StatusResponse, StatusQueryError>) {
    let status = async {
        let remote = endpoint.remote?;
        call_rpc!(remote.call_with_failover(maintenance.status(pb::StatusRequest {})))
    };
    (endpoint.name, status.await.map_err(StatusQueryError::from))
}

impl MemberStatusRow {
    /// Returns whether the member has answered at all, even with a refusal.
    fn is_reachable(&self) -> bool {
        !matches!(self.status, Err(StatusQueryError::Unreachable(_)))
    }

    /// Returns the member's name, or its hexadecimal ID if it has not started yet and so has no
    /// name.
    fn name_or_id(&self) -> String {
        match self.member.name.as_str() {
            "" => format!("{:x}", self.member.id),
            name => name.to_owned(),
        }
    }

    fn raft_role(&self) -> &'static str {
        match &self.status {
            _ if self.member.is_learner => "learner",
            Ok(status) if status.leader == self.member.id => "leader",
            Ok(_) => "follower",
            Err(_) => "-",
        }
    }

    /// Returns how many Raft entries this member has yet to apply to reach `max_index`.
    fn entries_behind(&self, max_index: u64) -> Option<u64> {
        let status = self.status.as_ref().ok()?;
        Some(max_index.saturating_sub(status.raft_applied_index))
    }

    fn to_table_row(&self, max_index: u64) -> Vec<String> {
        let status_cell =
            |cell: fn(&pb::StatusResponse) -> String| self.status.as_ref().map_or("-".into(), cell);
        let behind = self.entries_behind(max_index).map_or("-".into(), |count| count.to_string());
        let url = self.member.client_ur_ls.first();
        vec![
            self.name_or_id(),
            format!("{:x}", self.member.id),
            self.raft_role().to_owned(),
            behind,
            status_cell(|status| format_byte_size(status.db_size)),
            status_cell(|status| format_byte_size(status.db_size_in_use)),
            status_cell(|status| status.version.clone()),
            url.cloned().unwrap_or_default(),
        ]
    }
}

fn quorum_size(voters: usize) -> usize {
    voters / 2 + 1
}

fn defrag_advice(name: &str, status: &pb::StatusResponse) -> Option<String> {
    let unused = status.db_size - status.db_size_in_use;
    if unused <= DEFRAG_ADVICE_THRESHOLD_BYTES || unused <= status.db_size_in_use {
        return None;
    }
    Some(format!("{name} can free {}: `netpipe kv defrag --cluster`", format_byte_size(unused)))
}

impl ClusterHealthReport {
    fn from_statuses(
        rows: Vec<MemberStatusRow>,
        has_majority: bool,
        alarms: &pb::AlarmResponse,
    ) -> Self {
        let mut report = Self { rows, problems: Vec::new(), advice: Vec::new() };

        // If the cluster has a quorum but this client cannot reach a majority of its voters, point
        // to the URLs and certificates instead of reporting the members as down.
        let (reachable, voters) = report.reachable_and_total_voters();
        if has_majority && reachable < quorum_size(voters) {
            report.advice.push(
                "the store works, but not all members respond to this client: see the URLs that \
                 they advertise, and --cacert, --cert and --key"
                    .into(),
            );
        } else {
            report.add_quorum_findings(has_majority);
            report.add_member_findings();
        }
        report.add_alarm_findings(alarms);
        report
    }

    fn max_applied_index(&self) -> u64 {
        self.statuses().map(|status| status.raft_applied_index).max().unwrap_or(0)
    }

    fn reachable_and_total_voters(&self) -> (usize, usize) {
        let voters = self.rows.iter().filter(|row| !row.member.is_learner);
        let reachable = voters.clone().filter(|row| row.is_reachable()).count();
        (reachable, voters.count())
    }

    /// Reports the most serious finding about the cluster as a whole: no majority or no leader,
    /// which are problems, or only two voters, which is advice.
    fn add_quorum_findings(&mut self, has_majority: bool) {
        let (reachable, voters) = self.reachable_and_total_voters();
        let needed = quorum_size(voters);
        let knows_leader =
            |row: &MemberStatusRow| row.status.as_ref().is_ok_and(|status| status.leader != 0);

        if reachable < needed {
            self.problems.push(format!(
                "only {reachable} of {voters} voting members answer: nothing can be changed \
                 until {needed} do"
            ));
        // Enough voters respond, but the first member asked could not confirm a majority and a
        // leader, and no member knows a leader.
        } else if !has_majority && !self.rows.iter().any(knows_leader) {
            self.problems.push("there is no leader: see the members' logs".into());
        } else if voters == 2 {
            let text = "a cluster of two members cannot survive the loss of either: add a third with \
                 `netpipe kv member add`";
            self.advice.push(text.into());
        }
    }

    fn add_member_findings(&mut self) {
        let max_index = self.max_applied_index();
        for row in &self.rows {
            let name = row.name_or_id();
            let id = row.member.id;
            match &row.status {
                Err(_) if row.member.name.is_empty() => self.problems.push(format!(
                    "member {name} has not started: start it as `member add` printed, or `{}`",
                    command!("netpipe kv member remove", format!("{id:x}"))
                )),
                Err(StatusQueryError::Refused(reason)) => self.advice.push(format!(
                    "{name} refuses to report its status to this client: try --user root \
                     ({reason})"
                )),
                Err(StatusQueryError::Unreachable(reason)) => {
                    let start = "start it; if its disk is lost, remove it and add it again";
                    let remedy = hint_for_tls_error_text(reason).unwrap_or(start);
                    self.problems.push(format!("{name} does not respond: {remedy} ({reason})"));
                }
                Ok(status) => {
                    let behind = row.entries_behind(max_index).unwrap_or(0);
                    if behind > LAG_ADVICE_THRESHOLD_ENTRIES {
                        self.advice.push(format!("{name} is {behind} entries behind"));
                    }
                    self.advice.extend(defrag_advice(&name, status));
                }
            }
        }
    }

    fn statuses(&self) -> impl Iterator<Item = &pb::StatusResponse> {
        self.rows.iter().filter_map(|row| row.status.as_ref().ok())
    }

    fn latest_revision(&self, alarm_response: &pb::AlarmResponse) -> i64 {
        let status_headers = self.statuses().flat_map(|status| &status.header);
        let headers = status_headers.chain(&alarm_response.header);
        headers.map(|header| header.revision).max().unwrap_or(0)
    }

    fn list_errors_and_alarms(&self, alarm_response: &pb::AlarmResponse) -> BTreeSet<String> {
        let mut errors: BTreeSet<String> =
            self.statuses().flat_map(|status| status.errors.clone()).collect();
        for alarm in &alarm_response.alarms {
            errors.insert(alarm.alarm().as_str_name().to_owned());
        }
        errors
    }

    /// Reports a full store and corrupt data. Other errors and alarms are ignored.
    fn add_alarm_findings(&mut self, alarm_response: &pb::AlarmResponse) {
        let revision = self.latest_revision(alarm_response);
        for error in self.list_errors_and_alarms(alarm_response) {
            if error.contains("NOSPACE") {
                self.problems
                    .push(format!("the store is full: {}", format_free_space_commands(revision)));
            } else if error.contains("CORRUPT") {
                let text = "a member's data differs from the others': find it with `netpipe kv \
                     endpoint hashkv --cluster`, remove it and add it again";
                self.problems.push(text.into());
            }
        }
        // Several members may report the same alarm in different words.
        self.problems.dedup();
    }

    fn print(&self, printer: ResponsePrinter<'_>) -> Result<()> {
        if !printer.is_simple_format() {
            return printer.print(self);
        }

        let max_index = self.max_applied_index();
        let rows = self.rows.iter().map(|row| row.to_table_row(max_index));
        printer.out.print_table(&Vec::from_iter(TABLE_HEADER.split('|')), rows);

        for text in &self.problems {
            printer.out.print_line(&format!("wrong: {text}"));
        }
        for text in &self.advice {
            printer.out.print_line(&format!("advice: {text}"));
        }
        Ok(())
    }
}

impl PrintableResponse for ClusterHealthReport {
    // This is empty because `ClusterHealthReport::print` prints the simple format itself.
    fn write_simple_format(&self, _output: &mut OutputBuffer) {}

    fn to_table(&self) -> Option<ResponseTable> {
        let max_index = self.max_applied_index();
        let rows = self.rows.iter().map(|row| row.to_table_row(max_index));
        Some((TABLE_HEADER, rows.collect()))
    }

    fn to_json(&self) -> OrderedJson {
        let max_index = self.max_applied_index();
        let members = self.rows.iter().map(|row| {
            let status = row.status.as_ref().ok();
            let behind = row.entries_behind(max_index).and_then(|count| i64::try_from(count).ok());
            json_object! {
                "name": row.name_or_id(), "id": json::id_to_hex_json(row.member.id), "role": row.raft_role(),
                "answers": row.is_reachable(), "behind": behind,
                "db_size": status.map(|status| status.db_size),
                "db_size_in_use": status.map(|status| status.db_size_in_use),
                "version": status.map(|status| status.version.as_str()),
                "client_urls": OrderedJson::from_items(&row.member.client_ur_ls),
            }
        });
        json_object! {
            "members": OrderedJson::from_items(members), "wrong": OrderedJson::from_items(&self.problems),
            "advice": OrderedJson::from_items(&self.advice),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, StatusQueryError};

    #[test]
    fn only_an_error_from_the_member_itself_counts_as_a_refusal() {
        let is_refusal = |error: Error| matches!(error.into(), StatusQueryError::Refused(_));

        assert!(is_refusal(Error::failed("etcdserver: permission denied")));
        assert!(is_refusal(Error::failed("auth: user name is empty")));
        assert!(!is_refusal(Error::failed("operation was canceled")));
        assert!(!is_refusal(Error::failed("h2 protocol error: http2 error")));
        assert!(!is_refusal(Error::unreachable("etcdserver: no leader")));
    }
}
