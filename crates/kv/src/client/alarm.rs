//! `netpipe kv alarm`

use clap::Subcommand;

use super::json;
use super::prelude::*;
use netpipe_store::proto::etcdserverpb::alarm_request::AlarmAction;

/// List and clear alarms, which make the cluster refuse writes
///
/// NOSPACE: the database of a member has reached its size limit. CORRUPT: the members' data differ.
#[derive(Debug, Subcommand)]
pub enum Alarm {
    /// List the alarms
    List,
    /// Clear all alarms, and list them
    Disarm,
}

impl Alarm {
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        let action = match self {
            Self::List => AlarmAction::Get,
            Self::Disarm => AlarmAction::Deactivate,
        };
        let mut found = rpc!(remote.call(maintenance.alarm(pb::AlarmRequest::default())))?;
        if action == AlarmAction::Deactivate {
            for alarm in &found.alarms {
                let end = pb::AlarmRequest {
                    action: action.into(),
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                found.header = rpc!(remote.call(maintenance.alarm(end)))?.header;
            }
        }
        printer.print(&found)
    }
}

impl Answer for pb::AlarmResponse {
    fn simple(&self, page: &mut Page) {
        for alarm in &self.alarms {
            let name = alarm.alarm().as_str_name();
            page.line(format!("memberID:{} alarm:{name} ", alarm.member_id));
        }
    }

    fn fields(&self, page: &mut Page) {
        page.header(self.header);
        for alarm in &self.alarms {
            page.id("MemberID", alarm.member_id);
            page.field("AlarmType", alarm.alarm().as_str_name());
            page.line("");
        }
    }

    fn etcd(&self, _hex: bool) -> Json {
        let alarms = self.alarms.iter().map(|alarm| {
            object! { "memberID": alarm.member_id, "alarm": i64::from(alarm.alarm) }.set()
        });
        headed(self.header, object! { "alarms": Json::list(alarms) })
    }

    fn json(&self) -> Json {
        let alarms = self.alarms.iter().map(|alarm| {
            object! { "member": json::id(alarm.member_id), "alarm": alarm.alarm().as_str_name() }
        });
        object! { "alarms": Json::list(alarms) }
    }
}
