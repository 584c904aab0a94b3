//! `netpipe kv move-leader`: makes another member the leader of the cluster.
//!
//! The request must go to the current leader, so each endpoint is asked for its status in turn.

use clap::Args;

use super::json;
use super::prelude::*;
use super::value_format::parse_member_id;
use netpipe_base::ErrorKind;

/// Make another member the leader of the cluster
///
/// --endpoints must include the current leader, unless --cluster is given.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv move-leader 8e9e05c52164694d --cluster")]
pub struct MoveLeaderArgs {
    /// The id of the new leader
    #[arg(value_parser = parse_member_id)]
    member: u64,
    /// Find the current leader among all members of the cluster
    #[arg(long)]
    cluster: bool,
}

impl MoveLeaderArgs {
    pub fn run(self, server: KvServerConnector, printer: ResponsePrinter<'_>) -> Result<()> {
        server.run_with_all_endpoints(self.cluster, |endpoints| async move {
            let target = self.member;
            let mut unreachable_error = None;
            for endpoint in endpoints {
                match transfer_if_leader(endpoint.remote, target).await {
                    Ok(None) => {}
                    Ok(Some(message)) => return printer.print(&message),
                    // Skip an unreachable endpoint, because another endpoint may be the leader.
                    Err(error) if error.kind() == ErrorKind::Unreachable => {
                        unreachable_error = Some(error);
                    }
                    Err(error) => return Err(error),
                }
            }

            Err(unreachable_error.unwrap_or_else(|| {
                Error::failed("no leader endpoint given")
                    .with_hint("pass --cluster, or the leader's endpoint")
            }))
        })
    }
}

/// Transfers the leadership to `target` if this endpoint is the leader. Returns `None` if it is
/// not.
async fn transfer_if_leader(
    remote: Result<KvServerConnection>,
    target: u64,
) -> Result<Option<SuccessMessage>> {
    let remote = remote?;
    let status = call_rpc!(remote.call_with_failover(maintenance.status(pb::StatusRequest {})))?;
    let leader = status.leader;
    if status.header.map_or(0, |header| header.member_id) != leader {
        return Ok(None);
    }

    let request = pb::MoveLeaderRequest { target_id: target };
    let response = call_rpc!(remote.call_at_most_once(maintenance.move_leader(request)))?;
    Ok(Some(SuccessMessage::new(
        response.header,
        format!("Leadership transferred from {leader:x} to {target:x}"),
        json_object! { "from": json::id_to_hex_json(leader), "to": json::id_to_hex_json(target) },
    )))
}
