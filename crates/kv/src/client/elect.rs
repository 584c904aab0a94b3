//! `netpipe kv elect`

use std::ffi::OsString;

use clap::Args;
use tokio_stream::StreamExt;
use tonic::Code;

use super::lease::AGAIN;
use super::prelude::*;
use super::session::{Session, Stop};
use super::value::bytes;
use netpipe_base::Kind;
use netpipe_store::proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ResignRequest,
};

/// Take part in a leader election, or show the leader
///
/// With VALUE, `elect` waits until this client is the leader, prints its key, and stays the leader
/// until SIGINT or SIGTERM. With --listen, it prints the leader's key and value each time they
/// change.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv elect gateway host-a
  netpipe kv elect gateway --listen")]
pub struct Elect {
    /// The name of the election
    name: OsString,
    /// The value that --listen shows while this client is the leader
    #[arg(required_unless_present = "listen", conflicts_with = "listen")]
    value: Option<OsString>,
    /// Show the leader without taking part in the election
    #[arg(short, long)]
    listen: bool,
    /// The time after which a dead leader is replaced
    #[arg(long, value_name = "SECONDS", default_value_t = 60)]
    ttl: i64,
}

impl Elect {
    pub async fn run(self, remote: Remote, printer: Printer<'_>) -> Result<()> {
        let name = bytes(self.name);
        let Some(value) = self.value.map(bytes) else {
            return observe(&remote, name, printer).await;
        };
        let ask = |lease| {
            let (name, value, remote) = (name.clone(), value.clone(), &remote);
            let request = CampaignRequest { name, lease, value };
            // Without a timeout: another client may be the leader.
            async move { rpc!(remote.call(election.campaign(request))) }
        };
        let (mut session, won) = Session::in_turn(&remote, self.ttl, ask).await?;
        let leader = won.leader.unwrap_or_default();
        let outcome = hold(&remote, &mut session, leader, printer).await;
        let ended = session.end().await;
        outcome.and(ended)
    }
}

/// Stays the leader until a signal, then resigns.
async fn hold(
    remote: &Remote,
    session: &mut Session<'_>,
    leader: LeaderKey,
    printer: Printer<'_>,
) -> Result<()> {
    let request = pb::RangeRequest::from(RangeRequest::key(leader.key.clone()));
    printer.print_next(&rpc!(remote.call(kv.range(request)))?)?;
    if let Stop::Lost(error) = session.stop().await {
        return Err(error);
    }
    let request = ResignRequest {
        leader: Some(leader),
    };
    rpc!(remote.call(election.resign(request))).map(drop)
}

async fn observe(remote: &Remote, name: Vec<u8>, printer: Printer<'_>) -> Result<()> {
    let request = LeaderRequest { name };
    let mut newest = 0;
    let mut observed = false;
    loop {
        let mut leaders = match rpc!(remote.ask(election.observe(request.clone()))) {
            Ok(leaders) => leaders,
            Err(error) if observed && error.kind() == Kind::Unreachable => {
                tokio::time::sleep(AGAIN).await;
                continue;
            }
            Err(error) => return Err(error),
        };
        observed = true;
        while let Some(leader) = leaders.next().await {
            let leader = match leader {
                Ok(leader) => leader,
                // The connection broke; a refusal of the server's has no cause.
                Err(status) if status.code() == Code::Unavailable => break,
                Err(status) if std::error::Error::source(&status).is_some() => break,
                Err(status) => return Err(remote.refused(&status)),
            };
            // Another server begins with the leader that there is.
            let revision = leader.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision == newest {
                continue;
            }
            newest = revision;
            let found = pb::RangeResponse {
                header: leader.header,
                count: i64::from(leader.kv.is_some()),
                kvs: leader.kv.into_iter().collect(),
                more: false,
            };
            printer.print_next(&found)?;
        }
        tokio::time::sleep(AGAIN).await;
    }
}
