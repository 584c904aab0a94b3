//! `netpipe host`

use clap::Subcommand;
use serde_json::json;

use super::Run;
use super::agent::ago;
use super::output::{Output, Tone, columns};
use crate::error::Result;
use crate::observe::host_list;
use crate::ops::Context;
use crate::registry::lease::now;

/// Show the hosts that share the store
#[derive(Debug, Subcommand)]
pub enum Host {
    /// List the hosts, and whether an agent runs there
    ///
    /// A host is known once it has records in the store, or an agent. If it fails, its agent is gone from
    /// the list within 20 seconds, and `netpipe events` on the others prints `host-left`.
    #[command(after_long_help = "\
Examples:
  netpipe host list
  netpipe host list --json | jq -r '.[] | select(.agent | not).host'")]
    List,
}

impl Run for Host {
    const ONLY_READS: bool = true;

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        let all = host_list::list(ctx)?;
        let view = all.iter().map(|(host, agent)| {
            let agent = agent.as_ref();
            json!({
                "host": host,
                "agent": agent.is_some(),
                "since": agent.map(|agent| agent.since),
                "version": agent.map(|agent| &agent.release),
            })
        });
        out.json(&view.collect::<Vec<_>>());
        let rows = all.iter().map(|(host, agent)| {
            let [state, since, release] = match agent {
                Some(agent) => [
                    out.toned(Tone::Good, "running"),
                    match agent.since {
                        0 => String::new(),
                        since => ago(now().saturating_sub(since)),
                    },
                    agent.release.clone(),
                ],
                None => [out.toned(Tone::Warn, "none"), String::new(), String::new()],
            };
            vec![host.clone(), state, since, release]
        });
        out.table(&columns("HOST AGENT SINCE VERSION"), rows);
        Ok(())
    }
}
