//! `netpipe kv status`

use std::collections::HashMap;

use clap::Args;

use super::json;
use super::prelude::*;
use super::remote::EndpointConnectResult;
use super::value_format::format_byte_size;
use netpipe_base::ErrorKind;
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

/// How many entries a member may be behind before that is told.
const LAG_ADVICE_THRESHOLD_ENTRIES: u64 = 5_000;

/// From how many unused bytes on they are worth a defragmentation, if they are half of all.
const DEFRAG_ADVICE_THRESHOLD_BYTES: i64 = 100 << 20;

/// A member, and its answer or why there is none.
struct MemberStatusRow {
    member: pb::Member,
    told: Result<pb::StatusResponse, StatusQueryError>,
}

enum StatusQueryError {
    /// The member runs, but refuses this client. Some releases of etcd give their status only to root.
    Refused(String),
    Silent(String),
}

impl From<Error> for StatusQueryError {
    fn from(error: Error) -> Self {
        // Only a member uses these prefixes. A proxy in front of a dead one causes other errors.
        let text = error.to_string();
        let is_answer = ["etcdserver: ", "auth: "]
            .iter()
            .any(|prefix| text.contains(prefix));
        if is_answer && error.kind() != ErrorKind::Unreachable {
            Self::Refused(text)
        } else {
            Self::Silent(text)
        }
    }
}

struct ClusterHealthReport {
    rows: Vec<MemberStatusRow>,
    /// What is wrong, each with what to do.
    wrong: Vec<String>,
    /// What could be better.
    advice: Vec<String>,
}

impl KvStatusArgs {
    pub fn run(self, server: KvServerConnector, printer: ResponsePrinter<'_>) -> Result<()> {
        let ClusterOverview {
            members,
            has_majority,
            own,
            alarms,
        } = server.clone().connect_and_run(fetch_cluster_overview)?;
        let urls = members.iter().flat_map(|one| one.client_ur_ls.clone());
        let mut told = server.run_with_endpoint_urls(urls.collect(), |all| async {
            let asked =
                futures_util::future::join_all(all.into_iter().map(fetch_endpoint_status)).await;
            Ok(asked.into_iter().collect::<HashMap<_, _>>())
        })?;
        let rows = members.into_iter().map(|member| {
            let urls = member.client_ur_ls.iter();
            let mut answers: Vec<_> = urls.filter_map(|url| told.remove(url)).collect();
            let is_own = |own: &&pb::StatusResponse| {
                let header = own.header.as_ref();
                header.is_some_and(|header| header.member_id == member.id)
            };
            answers.extend(own.iter().filter(is_own).cloned().map(Ok));
            answers.sort_by_key(|it| (it.is_err(), matches!(it, Err(StatusQueryError::Silent(_)))));
            let none = || Err(StatusQueryError::Silent("it has not started yet".into()));
            let told = answers.into_iter().next().unwrap_or_else(none);
            MemberStatusRow { member, told }
        });
        let report = ClusterHealthReport::from_statuses(rows.collect(), has_majority, &alarms);
        report.print(printer)?;
        match report.wrong.len() {
            0 => Ok(()),
            _ => Err(Error::failed("the store needs attention")),
        }
    }
}

/// What the first member that answers knows, also without a leader.
struct ClusterOverview {
    members: Vec<pb::Member>,
    has_majority: bool,
    /// Its own status: it may have been reached at a socket, and refuse this client at its URLs.
    own: Option<pb::StatusResponse>,
    alarms: pb::AlarmResponse,
}

async fn fetch_cluster_overview(remote: KvServerConnection) -> Result<ClusterOverview> {
    let ask = async |linearizable| {
        let request = pb::MemberListRequest { linearizable };
        let found = call_rpc!(remote.call_with_failover(cluster.member_list(request)))?;
        Ok::<_, Error>(found.members)
    };
    let (members, has_majority) = match ask(true).await {
        Ok(found) => (found, true),
        Err(_) => (ask(false).await?, false),
    };
    let own = call_rpc!(remote.call_with_failover(maintenance.status(pb::StatusRequest {})))
        .map_err(StatusQueryError::from);
    // etcd 3.4 lists its members without asking the others.
    let has_leader = match &own {
        Ok(own) => own.leader != 0,
        Err(why) => matches!(why, StatusQueryError::Refused(_)),
    };
    // Without a status, the alarms need a request of their own.
    let alarms = match own {
        Err(StatusQueryError::Refused(_)) if has_majority => {
            call_rpc!(remote.call_with_failover(maintenance.alarm(pb::AlarmRequest::default())))
                .ok()
        }
        _ => None,
    };
    Ok(ClusterOverview {
        members,
        has_majority: has_majority && has_leader,
        own: own.ok(),
        alarms: alarms.unwrap_or_default(),
    })
}

async fn fetch_endpoint_status(
    one: EndpointConnectResult,
) -> (String, Result<pb::StatusResponse, StatusQueryError>) {
    let told = async {
        let remote = one.remote?;
        call_rpc!(remote.call_with_failover(maintenance.status(pb::StatusRequest {})))
    };
    (one.name, told.await.map_err(StatusQueryError::from))
}

impl MemberStatusRow {
    fn is_reachable(&self) -> bool {
        !matches!(self.told, Err(StatusQueryError::Silent(_)))
    }

    fn name_or_id(&self) -> String {
        match self.member.name.as_str() {
            "" => format!("{:x}", self.member.id),
            name => name.to_owned(),
        }
    }

    fn raft_role(&self) -> &'static str {
        match &self.told {
            _ if self.member.is_learner => "learner",
            Ok(told) if told.leader == self.member.id => "leader",
            Ok(_) => "follower",
            Err(_) => "-",
        }
    }

    /// How many entries it has not applied that the leader has.
    fn entries_behind(&self, newest: u64) -> Option<u64> {
        let told = self.told.as_ref().ok()?;
        Some(newest.saturating_sub(told.raft_applied_index))
    }

    fn to_table_row(&self, newest: u64) -> Vec<String> {
        let of =
            |cell: fn(&pb::StatusResponse) -> String| self.told.as_ref().map_or("-".into(), cell);
        let behind = self
            .entries_behind(newest)
            .map_or("-".into(), |one| one.to_string());
        let url = self.member.client_ur_ls.first();
        vec![
            self.name_or_id(),
            format!("{:x}", self.member.id),
            self.raft_role().to_owned(),
            behind,
            of(|told| format_byte_size(told.db_size)),
            of(|told| format_byte_size(told.db_size_in_use)),
            of(|told| told.version.clone()),
            url.cloned().unwrap_or_default(),
        ]
    }
}

impl ClusterHealthReport {
    fn from_statuses(
        rows: Vec<MemberStatusRow>,
        has_majority: bool,
        alarms: &pb::AlarmResponse,
    ) -> Self {
        let mut report = Self {
            rows,
            wrong: Vec::new(),
            advice: Vec::new(),
        };
        let (there, voters) = report.reachable_and_total_voters();
        if has_majority && there <= voters / 2 {
            report.advice.push(
                "the store works, but not all members answer this client: see the URLs that they \
                 advertise, and --cacert, --cert and --key"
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
        let told = self.rows.iter().filter_map(|row| row.told.as_ref().ok());
        told.map(|told| told.raft_applied_index).max().unwrap_or(0)
    }

    /// How many voting members answer, and how many there are.
    fn reachable_and_total_voters(&self) -> (usize, usize) {
        let voters = self.rows.iter().filter(|row| !row.member.is_learner);
        let there = voters.clone().filter(|row| row.is_reachable()).count();
        (there, voters.count())
    }

    fn add_quorum_findings(&mut self, has_majority: bool) {
        let (there, voters) = self.reachable_and_total_voters();
        let needed = voters / 2 + 1;
        let led = |row: &MemberStatusRow| row.told.as_ref().is_ok_and(|told| told.leader != 0);
        if there < needed {
            self.wrong.push(format!(
                "only {there} of {voters} voting members answer: nothing can be changed until {needed} do"
            ));
        } else if !has_majority && !self.rows.iter().any(led) {
            self.wrong
                .push("there is no leader: look at the members' logs".into());
        } else if voters == 2 {
            let text = "two members survive no loss: add a third with `netpipe kv member add`";
            self.advice.push(text.into());
        }
    }

    fn add_member_findings(&mut self) {
        let newest = self.max_applied_index();
        for row in &self.rows {
            let name = row.name_or_id();
            let id = row.member.id;
            match &row.told {
                Err(_) if row.member.name.is_empty() => self.wrong.push(format!(
                    "member {name} has not started: start it as `member add` printed, or `netpipe kv member remove {id:x}`"
                )),
                Err(StatusQueryError::Refused(why)) => self.advice.push(format!(
                    "{name} does not give this client its status: try --user root ({why})"
                )),
                Err(StatusQueryError::Silent(why)) => {
                    let start = "start it; if its disk is lost, remove it and add it again";
                    let remedy = hint_for_tls_error_text(why).unwrap_or(start);
                    self.wrong.push(format!("{name} does not answer: {remedy} ({why})"));
                }
                Ok(told) => {
                    if let Some(behind) = row.entries_behind(newest).filter(|behind| *behind > LAG_ADVICE_THRESHOLD_ENTRIES) {
                        self.advice.push(format!("{name} is {behind} entries behind"));
                    }
                    let unused = told.db_size - told.db_size_in_use;
                    if unused > DEFRAG_ADVICE_THRESHOLD_BYTES && unused > told.db_size_in_use {
                        self.advice.push(format!(
                            "{name} can free {}: `netpipe kv defrag --cluster`",
                            format_byte_size(unused)
                        ));
                    }
                }
            }
        }
    }

    fn add_alarm_findings(&mut self, listed: &pb::AlarmResponse) {
        let told = self.rows.iter().filter_map(|row| row.told.as_ref().ok());
        let headers = told
            .clone()
            .flat_map(|told| &told.header)
            .chain(&listed.header);
        let revision = headers.map(|header| header.revision).max().unwrap_or(0);

        let mut errors: Vec<_> = told
            .flat_map(|told| &told.errors)
            .map(String::as_str)
            .collect();
        errors.extend(listed.alarms.iter().map(|it| it.alarm().as_str_name()));
        errors.sort_unstable();
        errors.dedup();
        for error in errors {
            if error.contains("NOSPACE") {
                self.wrong.push(format!(
                    "the store is full: {}",
                    format_free_space_commands(revision)
                ));
            } else if error.contains("CORRUPT") {
                let text = "a member has other data than the rest: find it with `netpipe kv endpoint hashkv --cluster`, remove it and add it again";
                self.wrong.push(text.into());
            }
        }
        self.wrong.dedup();
    }

    fn print(&self, printer: ResponsePrinter<'_>) -> Result<()> {
        if !printer.is_simple_format() {
            return printer.print(self);
        }
        let newest = self.max_applied_index();
        let rows = self.rows.iter().map(|row| row.to_table_row(newest));
        printer
            .out
            .print_table(&Vec::from_iter(TABLE_HEADER.split('|')), rows);
        for text in &self.wrong {
            printer.out.print_line(&format!("wrong: {text}"));
        }
        for text in &self.advice {
            printer.out.print_line(&format!("advice: {text}"));
        }
        Ok(())
    }
}

impl PrintableResponse for ClusterHealthReport {
    fn write_simple_format(&self, _page: &mut OutputBuffer) {}

    fn to_table(&self) -> Option<ResponseTable> {
        let newest = self.max_applied_index();
        let rows = self.rows.iter().map(|row| row.to_table_row(newest));
        Some((TABLE_HEADER, rows.collect()))
    }

    fn to_json(&self) -> OrderedJson {
        let newest = self.max_applied_index();
        let members = self.rows.iter().map(|row| {
            let told = row.told.as_ref().ok();
            let behind = row.entries_behind(newest).and_then(|one| i64::try_from(one).ok());
            json_object! {
                "name": row.name_or_id(), "id": json::id_to_hex_json(row.member.id), "role": row.raft_role(),
                "answers": row.is_reachable(), "behind": behind,
                "db_size": told.map(|told| told.db_size),
                "db_size_in_use": told.map(|told| told.db_size_in_use),
                "version": told.map(|told| told.version.as_str()),
                "client_urls": OrderedJson::from_items(&row.member.client_ur_ls),
            }
        });
        json_object! {
            "members": OrderedJson::from_items(members), "wrong": OrderedJson::from_items(&self.wrong),
            "advice": OrderedJson::from_items(&self.advice),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, StatusQueryError};

    #[test]
    fn only_a_members_own_words_are_a_refusal() {
        let is_refusal = |error: Error| matches!(error.into(), StatusQueryError::Refused(_));

        assert!(is_refusal(Error::failed("etcdserver: permission denied")));
        assert!(is_refusal(Error::failed("auth: user name is empty")));
        assert!(!is_refusal(Error::failed("operation was canceled")));
        assert!(!is_refusal(Error::failed("h2 protocol error: http2 error")));
        assert!(!is_refusal(Error::unreachable("etcdserver: no leader")));
    }
}
