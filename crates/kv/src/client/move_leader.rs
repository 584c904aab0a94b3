//! `netpipe kv move-leader`

use clap::Args;

use super::json;
use super::prelude::*;
use super::value::member_id;
use netpipe_base::Kind;

/// Make another member the leader of the cluster
///
/// --endpoints must include the current leader, unless --cluster is given.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Example:
  netpipe kv move-leader 8e9e05c52164694d --cluster")]
pub struct MoveLeader {
    /// The id of the new leader
    #[arg(value_parser = member_id)]
    member: u64,
    /// Find the current leader among all members of the cluster
    #[arg(long)]
    cluster: bool,
}

impl MoveLeader {
    pub fn run(self, server: Server, printer: Printer<'_>) -> Result<()> {
        server.run_each(self.cluster, |all| async move {
            let target = self.member;
            let mut unheard = None;
            for one in all {
                match hand_over(one.remote, target).await {
                    Ok(None) => {}
                    Ok(Some(done)) => return printer.print(&done),
                    // Another endpoint may be the leader.
                    Err(error) if error.kind() == Kind::Unreachable => unheard = Some(error),
                    Err(error) => return Err(error),
                }
            }
            Err(unheard.unwrap_or_else(|| {
                Error::failed("no leader endpoint given")
                    .hint("pass --cluster, or the leader's endpoint")
            }))
        })
    }
}

/// Asks an endpoint to hand the leadership over, if it is the leader.
async fn hand_over(remote: Result<Remote>, target: u64) -> Result<Option<Done>> {
    let remote = remote?;
    let status = rpc!(remote.ask(maintenance.status(pb::StatusRequest {})))?;
    let leader = status.leader;
    if status.header.map_or(0, |header| header.member_id) != leader {
        return Ok(None);
    }
    let request = pb::MoveLeaderRequest { target_id: target };
    let done = rpc!(remote.call(maintenance.move_leader(request)))?;
    Ok(Some(Done::new(
        done.header,
        format!("Leadership transferred from {leader:x} to {target:x}"),
        object! { "from": json::id(leader), "to": json::id(target) },
    )))
}
