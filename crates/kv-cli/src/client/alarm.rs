//! `netpipe kv alarm`: lists and clears the cluster's alarms.
//!
//! etcd's API clears one alarm of one member at a time, so `disarm` lists them first.

use clap::Subcommand;

use super::json;
use super::prelude::*;
use netpipe_store::proto::etcdserverpb::alarm_request::AlarmAction;

/// List and clear alarms, which make the cluster refuse writes
///
/// NOSPACE: the database of a member has reached its size limit. CORRUPT: the members' data differ.
#[derive(Debug, Subcommand)]
pub enum AlarmSubcommand {
    /// List the alarms
    List,
    /// Clear all alarms, and list them
    Disarm,
}

impl AlarmSubcommand {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        let action = match self {
            Self::List => AlarmAction::Get,
            Self::Disarm => AlarmAction::Deactivate,
        };

        // A default request lists the alarms. To disarm, deactivate each of them.
        let mut response =
            call_rpc!(remote.call_at_most_once(maintenance.alarm(pb::AlarmRequest::default())))?;
        if action == AlarmAction::Deactivate {
            for alarm in &response.alarms {
                let request = pb::AlarmRequest {
                    action: action.into(),
                    member_id: alarm.member_id,
                    alarm: alarm.alarm,
                };
                response.header =
                    call_rpc!(remote.call_at_most_once(maintenance.alarm(request)))?.header;
            }
        }
        printer.print(&response)
    }
}

impl PrintableResponse for pb::AlarmResponse {
    fn write_simple_format(&self, output: &mut OutputBuffer) {
        for alarm in &self.alarms {
            let name = alarm.alarm().as_str_name();
            output.push_line(format!("memberID:{} alarm:{name} ", alarm.member_id));
        }
    }

    fn write_fields_format(&self, output: &mut OutputBuffer) {
        output.push_header_fields(self.header);
        for alarm in &self.alarms {
            output.push_id_field("MemberID", alarm.member_id);
            output.push_field("AlarmType", alarm.alarm().as_str_name());
            output.push_line("");
        }
    }

    fn to_etcdctl_json(&self, _hex: bool) -> OrderedJson {
        let alarms = self.alarms.iter().map(|alarm| {
            json_object! { "memberID": alarm.member_id, "alarm": i64::from(alarm.alarm) }
                .without_default_fields()
        });
        json_with_header(self.header, json_object! { "alarms": OrderedJson::from_items(alarms) })
    }

    fn to_json(&self) -> OrderedJson {
        let alarms = self.alarms.iter().map(|alarm| {
            json_object! { "member": json::id_to_hex_json(alarm.member_id), "alarm": alarm.alarm().as_str_name() }
        });
        json_object! { "alarms": OrderedJson::from_items(alarms) }
    }
}
