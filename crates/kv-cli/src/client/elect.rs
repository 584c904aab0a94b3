//! `netpipe kv elect`: takes part in a leader election, or prints the leader.
//!
//! The server's election service does the choosing. Each candidate is tied to a lease that this
//! process keeps alive, so another takes over when the leader resigns or dies.

use std::ffi::OsString;

use clap::Args;
use tokio_stream::StreamExt;
use tonic::Code;

use super::lease::RETRY_INTERVAL;
use super::prelude::*;
use super::session::{LeaseSession, SessionStopReason};
use super::value_format::os_string_into_bytes;
use netpipe_base::ErrorKind;
use netpipe_store::proto::v3electionpb::{
    CampaignRequest, LeaderKey, LeaderRequest, ResignRequest,
};

/// Take part in a leader election, or show the leader
///
/// With VALUE, `elect` waits until this client is the leader, prints its key, and stays the leader
/// until SIGINT or SIGTERM. If the store does not respond, it fails before another client can lead.
/// With --listen, it prints the leader's key and value each time they change.
#[derive(Debug, Args)]
#[command(after_long_help = "\
Examples:
  netpipe kv elect gateway host-a
  netpipe kv elect gateway --listen")]
pub struct ElectArgs {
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

impl ElectArgs {
    pub async fn run(self, remote: KvServerConnection, printer: ResponsePrinter<'_>) -> Result<()> {
        let name = os_string_into_bytes(self.name);
        let Some(value) = self.value.map(os_string_into_bytes) else {
            return print_leader_changes(&remote, name, printer).await;
        };

        let campaign = |lease| {
            let name = name.clone();
            let value = value.clone();
            let remote = &remote;
            let request = CampaignRequest { name, lease, value };
            // Use no timeout: the call blocks for as long as another client is the leader.
            async move { call_rpc!(remote.call_at_most_once(election.campaign(request))) }
        };

        let (mut session, response) =
            LeaseSession::start_and_acquire(&remote, self.ttl, campaign).await?;
        let leader = response.leader.unwrap_or_default();
        let outcome = lead_until_signal_then_resign(&remote, &mut session, leader, printer).await;
        // The exit tells others that this client leads no more, so it must not wait for the store.
        if session.is_lost() {
            return outcome;
        }

        let revoked = session.revoke_lease().await;
        outcome.and(revoked)
    }
}

async fn lead_until_signal_then_resign(
    remote: &KvServerConnection,
    session: &mut LeaseSession<'_>,
    leader: LeaderKey,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let request = pb::RangeRequest::from(RangeRequest::for_key(leader.key.clone()));
    printer.print_stream_item(&call_rpc!(remote.call_at_most_once(kv.range(request)))?)?;
    if let SessionStopReason::Lost(error) = session.keep_lease_until_signal_or_deadline(drop).await
    {
        return Err(error);
    }
    let request = ResignRequest { leader: Some(leader) };
    call_rpc!(remote.call_at_most_once(election.resign(request))).map(drop)
}

/// Prints the leader each time it changes. Once connected, reconnects whenever the connection
/// breaks.
async fn print_leader_changes(
    remote: &KvServerConnection,
    name: Vec<u8>,
    printer: ResponsePrinter<'_>,
) -> Result<()> {
    let request = LeaderRequest { name };
    let mut last_revision = 0;
    let mut was_connected = false;
    loop {
        let observed = call_rpc!(remote.call_with_failover(election.observe(request.clone())));
        let mut leaders = match observed {
            Ok(leaders) => leaders,
            // A server that is unreachable at the first attempt is an error. Once the stream has
            // worked, an outage is waited out.
            Err(error) if was_connected && error.kind() == ErrorKind::Unreachable => {
                tokio::time::sleep(RETRY_INTERVAL).await;
                continue;
            }
            Err(error) => return Err(error),
        };

        was_connected = true;
        while let Some(leader) = leaders.next().await {
            let leader = match leader {
                Ok(leader) => leader,
                // Reconnect if the connection broke. Unlike a server's refusal, a transport error
                // has an underlying error as its `source`.
                Err(status) if status.code() == Code::Unavailable => break,
                Err(status) if std::error::Error::source(&status).is_some() => break,
                Err(status) => return Err(remote.status_to_error(&status)),
            };

            // Skip duplicates: after a reconnect, the new server starts by reporting the current
            // leader again.
            let revision = leader.kv.as_ref().map_or(0, |kv| kv.mod_revision);
            if revision == last_revision {
                continue;
            }
            last_revision = revision;
            let response = pb::RangeResponse {
                header: leader.header,
                count: i64::from(leader.kv.is_some()),
                kvs: leader.kv.into_iter().collect(),
                more: false,
            };
            printer.print_stream_item(&response)?;
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}
