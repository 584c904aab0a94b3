//! `netpipe kv status`

use std::collections::HashMap;

use clap::Args;

use super::json;
use super::prelude::*;
use super::remote::Endpoint;
use super::value::size;
use netpipe_base::Kind;
use netpipe_store::etcd::find_tls_hint;
use netpipe_store::format_space_remedy;

/// Show the health of the store's members, and suggest fixes
///
/// The exit status is 1 if there is a problem.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv status")]
pub struct Status {}

const HEAD: &str = "NAME|ID|ROLE|BEHIND|SIZE|IN USE|VERSION|URL";

/// How many entries a member may be behind before that is told.
const BEHIND: u64 = 5_000;

/// From how many unused bytes on they are worth a defragmentation, if they are half of all.
const UNUSED: i64 = 100 << 20;

/// A member, and its answer or why there is none.
struct Row {
    member: pb::Member,
    told: Result<pb::StatusResponse, NoStatus>,
}

enum NoStatus {
    /// The member runs, but refuses this client. Some releases of etcd give their status only to root.
    Refused(String),
    Silent(String),
}

impl From<Error> for NoStatus {
    fn from(error: Error) -> Self {
        // Only a member uses these prefixes. A proxy in front of a dead one causes other errors.
        let text = error.to_string();
        let is_answer = ["etcdserver: ", "auth: "]
            .iter()
            .any(|prefix| text.contains(prefix));
        if is_answer && error.kind() != Kind::Unreachable {
            Self::Refused(text)
        } else {
            Self::Silent(text)
        }
    }
}

struct Report {
    rows: Vec<Row>,
    /// What is wrong, each with what to do.
    wrong: Vec<String>,
    /// What could be better.
    advice: Vec<String>,
}

impl Status {
    pub fn run(self, server: Server, printer: Printer<'_>) -> Result<()> {
        let Seen {
            members,
            has_majority,
            own,
            alarms,
        } = server.clone().run(seen)?;
        let urls = members.iter().flat_map(|one| one.client_ur_ls.clone());
        let mut told = server.run_at(urls.collect(), |all| async {
            let asked = futures_util::future::join_all(all.into_iter().map(ask)).await;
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
            answers.sort_by_key(|it| (it.is_err(), matches!(it, Err(NoStatus::Silent(_)))));
            let none = || Err(NoStatus::Silent("it has not started yet".into()));
            let told = answers.into_iter().next().unwrap_or_else(none);
            Row { member, told }
        });
        let report = Report::of(rows.collect(), has_majority, &alarms);
        report.print(printer)?;
        match report.wrong.len() {
            0 => Ok(()),
            _ => Err(Error::failed("the store needs attention")),
        }
    }
}

/// What the first member that answers knows, also without a leader.
struct Seen {
    members: Vec<pb::Member>,
    has_majority: bool,
    /// Its own status: it may have been reached at a socket, and refuse this client at its URLs.
    own: Option<pb::StatusResponse>,
    alarms: pb::AlarmResponse,
}

async fn seen(remote: Remote) -> Result<Seen> {
    let ask = async |linearizable| {
        let request = pb::MemberListRequest { linearizable };
        let found = rpc!(remote.ask(cluster.member_list(request)))?;
        Ok::<_, Error>(found.members)
    };
    let (members, has_majority) = match ask(true).await {
        Ok(found) => (found, true),
        Err(_) => (ask(false).await?, false),
    };
    let own = rpc!(remote.ask(maintenance.status(pb::StatusRequest {}))).map_err(NoStatus::from);
    // etcd 3.4 lists its members without asking the others.
    let has_leader = match &own {
        Ok(own) => own.leader != 0,
        Err(why) => matches!(why, NoStatus::Refused(_)),
    };
    // Without a status, the alarms need a request of their own.
    let alarms = match own {
        Err(NoStatus::Refused(_)) if has_majority => {
            rpc!(remote.ask(maintenance.alarm(pb::AlarmRequest::default()))).ok()
        }
        _ => None,
    };
    Ok(Seen {
        members,
        has_majority: has_majority && has_leader,
        own: own.ok(),
        alarms: alarms.unwrap_or_default(),
    })
}

async fn ask(one: Endpoint) -> (String, Result<pb::StatusResponse, NoStatus>) {
    let told = async {
        let remote = one.remote?;
        rpc!(remote.ask(maintenance.status(pb::StatusRequest {})))
    };
    (one.name, told.await.map_err(NoStatus::from))
}

impl Row {
    fn answers(&self) -> bool {
        !matches!(self.told, Err(NoStatus::Silent(_)))
    }

    fn name(&self) -> String {
        match self.member.name.as_str() {
            "" => format!("{:x}", self.member.id),
            name => name.to_owned(),
        }
    }

    fn role(&self) -> &'static str {
        match &self.told {
            _ if self.member.is_learner => "learner",
            Ok(told) if told.leader == self.member.id => "leader",
            Ok(_) => "follower",
            Err(_) => "-",
        }
    }

    /// How many entries it has not applied that the leader has.
    fn behind(&self, newest: u64) -> Option<u64> {
        let told = self.told.as_ref().ok()?;
        Some(newest.saturating_sub(told.raft_applied_index))
    }

    fn cells(&self, newest: u64) -> Vec<String> {
        let of =
            |cell: fn(&pb::StatusResponse) -> String| self.told.as_ref().map_or("-".into(), cell);
        let behind = self
            .behind(newest)
            .map_or("-".into(), |one| one.to_string());
        let url = self.member.client_ur_ls.first();
        vec![
            self.name(),
            format!("{:x}", self.member.id),
            self.role().to_owned(),
            behind,
            of(|told| size(told.db_size)),
            of(|told| size(told.db_size_in_use)),
            of(|told| told.version.clone()),
            url.cloned().unwrap_or_default(),
        ]
    }
}

impl Report {
    fn of(rows: Vec<Row>, has_majority: bool, alarms: &pb::AlarmResponse) -> Self {
        let mut report = Self {
            rows,
            wrong: Vec::new(),
            advice: Vec::new(),
        };
        let (there, voters) = report.voters();
        if has_majority && there <= voters / 2 {
            report.advice.push(
                "the store works, but not all members answer this client: see the URLs that they \
                 advertise, and --cacert, --cert and --key"
                    .into(),
            );
        } else {
            report.look_at_majority(has_majority);
            report.look_at_members();
        }
        report.look_at_alarms(alarms);
        report
    }

    fn newest(&self) -> u64 {
        let told = self.rows.iter().filter_map(|row| row.told.as_ref().ok());
        told.map(|told| told.raft_applied_index).max().unwrap_or(0)
    }

    /// How many voting members answer, and how many there are.
    fn voters(&self) -> (usize, usize) {
        let voters = self.rows.iter().filter(|row| !row.member.is_learner);
        let there = voters.clone().filter(|row| row.answers()).count();
        (there, voters.count())
    }

    fn look_at_majority(&mut self, has_majority: bool) {
        let (there, voters) = self.voters();
        let needed = voters / 2 + 1;
        let led = |row: &Row| row.told.as_ref().is_ok_and(|told| told.leader != 0);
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

    fn look_at_members(&mut self) {
        let newest = self.newest();
        for row in &self.rows {
            let (name, id) = (row.name(), row.member.id);
            match &row.told {
                Err(_) if row.member.name.is_empty() => self.wrong.push(format!(
                    "member {name} has not started: start it as `member add` printed, or `netpipe kv member remove {id:x}`"
                )),
                Err(NoStatus::Refused(why)) => self.advice.push(format!(
                    "{name} does not give this client its status: try --user root ({why})"
                )),
                Err(NoStatus::Silent(why)) => {
                    let start = "start it; if its disk is lost, remove it and add it again";
                    let remedy = find_tls_hint(why).unwrap_or(start);
                    self.wrong.push(format!("{name} does not answer: {remedy} ({why})"));
                }
                Ok(told) => {
                    if let Some(behind) = row.behind(newest).filter(|behind| *behind > BEHIND) {
                        self.advice.push(format!("{name} is {behind} entries behind"));
                    }
                    let unused = told.db_size - told.db_size_in_use;
                    if unused > UNUSED && unused > told.db_size_in_use {
                        self.advice.push(format!(
                            "{name} can free {}: `netpipe kv defrag --cluster`",
                            size(unused)
                        ));
                    }
                }
            }
        }
    }

    fn look_at_alarms(&mut self, listed: &pb::AlarmResponse) {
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
                    format_space_remedy(revision)
                ));
            } else if error.contains("CORRUPT") {
                let text = "a member has other data than the rest: find it with `netpipe kv endpoint hashkv --cluster`, remove it and add it again";
                self.wrong.push(text.into());
            }
        }
        self.wrong.dedup();
    }

    fn print(&self, printer: Printer<'_>) -> Result<()> {
        if !printer.is_simple() {
            return printer.print(self);
        }
        let newest = self.newest();
        let rows = self.rows.iter().map(|row| row.cells(newest));
        printer.out.table(&Vec::from_iter(HEAD.split('|')), rows);
        for text in &self.wrong {
            printer.out.line(&format!("wrong: {text}"));
        }
        for text in &self.advice {
            printer.out.line(&format!("advice: {text}"));
        }
        Ok(())
    }
}

impl Answer for Report {
    fn simple(&self, _page: &mut Page) {}

    fn table(&self) -> Option<Table> {
        let newest = self.newest();
        let rows = self.rows.iter().map(|row| row.cells(newest));
        Some((HEAD, rows.collect()))
    }

    fn json(&self) -> Json {
        let newest = self.newest();
        let members = self.rows.iter().map(|row| {
            let told = row.told.as_ref().ok();
            let behind = row.behind(newest).and_then(|one| i64::try_from(one).ok());
            object! {
                "name": row.name(), "id": json::id(row.member.id), "role": row.role(),
                "answers": row.answers(), "behind": behind,
                "db_size": told.map(|told| told.db_size),
                "db_size_in_use": told.map(|told| told.db_size_in_use),
                "version": told.map(|told| told.version.as_str()),
                "client_urls": Json::list(&row.member.client_ur_ls),
            }
        });
        object! {
            "members": Json::list(members), "wrong": Json::list(&self.wrong),
            "advice": Json::list(&self.advice),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{Error, NoStatus};

    #[test]
    fn only_a_members_own_words_are_a_refusal() {
        let is_refusal = |error: Error| matches!(error.into(), NoStatus::Refused(_));

        assert!(is_refusal(Error::failed("etcdserver: permission denied")));
        assert!(is_refusal(Error::failed("auth: user name is empty")));
        assert!(!is_refusal(Error::failed("operation was canceled")));
        assert!(!is_refusal(Error::failed("h2 protocol error: http2 error")));
        assert!(!is_refusal(Error::unreachable("etcdserver: no leader")));
    }
}
