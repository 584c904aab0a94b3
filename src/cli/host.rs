//! `netpipe host`

use clap::Subcommand;
use serde_json::json;

use super::Run;
use super::agent::ago;
use super::output::{Output, Tone, columns};
use crate::error::Result;
use crate::observe::host_list;
use crate::ops::{Context, Purpose};
use crate::registry::lease::now;
use crate::spec::shown;

/// Show the hosts that share the store, and remove one that is gone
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
    #[command(visible_alias = "ls")]
    List,
    /// Free all that a host had which will not return
    ///
    /// Removes the host's records and its name from the store, and frees the addresses of its containers,
    /// links and engines. Networks, and reservations of `netpipe ip reserve`, stay. This host is refused,
    /// and so is one whose agent runs; make sure yourself that one without an agent is off.
    ///
    /// If the host returns after all, it records its links again, and `netpipe check` reports the addresses
    /// that others have got meanwhile. In a fabric, run this on a manager: it also revokes the host, which then
    /// has to leave and join again.
    #[command(after_long_help = "\
Examples:
  netpipe host del node3 --dry-run
  netpipe host del node3")]
    #[command(visible_alias = "rm")]
    Del {
        /// Its name, as `netpipe host list` shows it
        name: String,
        /// Print what would be removed, and change nothing
        #[arg(long)]
        dry_run: bool,
    },
}

impl Run for Host {
    fn purpose(&self) -> Purpose {
        Purpose::read_if(!matches!(self, Self::Del { dry_run: false, .. }))
    }

    fn run(self, ctx: &Context, out: &Output) -> Result<()> {
        match self {
            Self::List => list(ctx, out),
            Self::Del { name, dry_run } => del(ctx, out, &name, dry_run),
        }
    }
}

fn del(ctx: &Context, out: &Output, host: &str, dry_run: bool) -> Result<()> {
    let registry = ctx.registry()?;
    let estate = registry.estate(host)?;
    let mut is_there = !estate.is_empty();
    if ctx.membership.is_some() {
        is_there |= crate::registry::fabric::Hosts::read(ctx.records.kv()?)?
            .0
            .contains_key(host);
    }
    if is_there && !dry_run {
        match &ctx.membership {
            #[cfg(feature = "cluster")]
            Some(_) => {
                let admin = crate::fabric::Admin::for_command(ctx, "remove a host")?;
                let hosts = crate::registry::fabric::Hosts::read(ctx.records.kv()?)?;
                let was_manager = hosts.managers().any(|it| it == host);
                admin.remove_host(host, |registry| registry.retire(host, &estate))?;
                if was_manager {
                    out.warn("it was a manager, and its disk has the key of the fabric's CA; if strangers have that, begin a new fabric");
                }
            }
            _ => registry.retire(host, &estate)?,
        }
    }
    let (removed, freed) = match dry_run {
        true => ("would be removed", "would be freed"),
        false => ("removed", "freed"),
    };
    let (mut records, mut addresses) = (Vec::new(), Vec::new());
    for (kind, name) in &estate.records {
        out.line(&format!("{removed} from {kind}: {}", shown(name)));
        records.push(json!({ "kind": kind, "name": name }));
    }
    for (network, ip) in &estate.addresses {
        out.line(&format!("{freed}: {ip} of {network}"));
        addresses.push(json!({ "network": network, "address": ip }));
    }
    let report = json!({
        "host": host,
        "removed": is_there && !dry_run,
        "records": records,
        "addresses": addresses,
    });
    let word = if is_there { removed } else { "not there" };
    out.both(&report, &format!("{word}: host {}", shown(host)));
    Ok(())
}

fn list(ctx: &Context, out: &Output) -> Result<()> {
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
    let mut others = all.iter().filter(|(host, _)| **host != ctx.host);
    if others.any(|(_, agent)| agent.is_none()) && !out.is_json() {
        Output::notice(
            "hint: if a host is gone for good, free all that it had: netpipe host del HOST",
        );
    }
    Ok(())
}
