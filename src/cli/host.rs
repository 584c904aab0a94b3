//! `netpipe host`

use clap::Subcommand;
use serde_json::{Value, json};

use super::RunCommand;
use super::agent::format_time_ago;
use super::drain::DrainArgs;
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_host::tunnel::{self, PeerRemovalCommandLine};
use netpipe_observe::host_list;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::host_removal::HostRecordsToRemove;
use netpipe_registry::trust::RemovedHosts;
use netpipe_spec::escape_and_truncate;
use netpipe_tenants::drain;
use netpipe_tenants::mesh::unreachable_hosts;

/// List, drain and remove the hosts of a fabric or shared store
#[derive(Debug, Subcommand)]
pub enum HostCommand {
    /// List the hosts, and show whether each host's agent is running
    ///
    /// A host is listed if it has records in the store or a running agent. If a host fails, its
    /// agent disappears from the list within 20 seconds, and `netpipe events` on the other hosts
    /// prints `host-left`. The STATE column appears if a host is drained, or if a host with
    /// backends does not respond to this host's probes.
    #[command(after_long_help = "\
Examples:
  netpipe host list
  netpipe host list --json | jq -r '.[] | select(.agent | not).host'")]
    #[command(visible_alias = "ls")]
    List,
    /// Drain a host for maintenance: stop sending new service connections to its backends
    ///
    /// New connections go to the backends on other hosts, and the host's containers leave discovery
    /// and the DNS names tasks.SERVICE. The command waits for proxies to notice, and for open
    /// connections to close. The containers keep running, and their own addresses still work. You
    /// can run the command on any host of the fabric. The host stays drained until you pass --undo,
    /// even across a reboot.
    ///
    /// If connections are still open at the timeout, the command names their clients and exits with
    /// status 1, unless you pass --close. The host stays drained after a timeout or an interruption.
    ///
    /// You do not need this command for a normal reboot, because netpipe-drain.service drains the
    /// host until it has booted again.
    #[command(after_long_help = "\
Examples:
  netpipe host drain
  netpipe host drain node3 --timeout 5m
  netpipe host drain node3 --timeout 30 --close
  netpipe host drain node3 --undo")]
    Drain(DrainArgs),
    /// Remove a host that will not return, and free its addresses
    ///
    /// Removes the host's records and its name from the store, and frees the addresses of its
    /// containers, links and engines. Networks and the reservations of `netpipe ip reserve` are
    /// kept. You cannot remove the local host, and you need --force for a host whose agent is
    /// running. If the host has no agent, make sure that the host is shut down. If it is a peer of
    /// other hosts' tunnels, netpipe prints the commands that remove it there.
    ///
    /// If the host does return, it records its links again, and `netpipe check` reports the
    /// addresses that were reassigned in the meantime. In a fabric, run this command on a manager.
    /// The command also revokes the host, which must then leave the fabric and join again.
    ///
    /// Use --force for a host of a fabric that is stolen or does not cooperate. The other hosts
    /// drop its packets, and the store closes its connections. If the host has been a manager, the
    /// fabric's CA is replaced.
    #[command(after_long_help = "\
Examples:
  netpipe host del node3 --dry-run
  netpipe host del node3
  netpipe host del node3 --force")]
    #[command(visible_alias = "rm")]
    Del {
        /// The name of the host, as `netpipe host list` shows it
        name: String,
        /// Print what would be removed, and change nothing
        #[arg(long)]
        dry_run: bool,
        /// In a fabric, remove and block the host even if it is running, and replace the CA if the
        /// host may have the CA's key
        #[arg(long)]
        force: bool,
    },
}

impl RunCommand for HostCommand {
    fn store_access(&self) -> StoreAccessMode {
        StoreAccessMode::from_read_only_flag(matches!(
            self,
            Self::List | Self::Del { dry_run: true, .. }
        ))
    }

    fn run(self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        match self {
            Self::List => print_hosts(ctx, out),
            Self::Drain(command) => command.run(ctx, out),
            Self::Del {
                name,
                dry_run,
                force,
            } => remove_host_and_its_records(ctx, out, &name, dry_run, force),
        }
    }
}

fn remove_host_and_its_records(
    ctx: &Context,
    out: &ConsolePrinter,
    host: &str,
    dry_run: bool,
    force: bool,
) -> Result<()> {
    let registry = ctx.registry()?;
    let mut node = None;
    let mut removed = RemovedHosts::default();
    if ctx.membership.is_some() {
        node = FabricHosts::read(ctx.records.kv()?)?.0.remove(host);
        removed = RemovedHosts::read(ctx.records.kv()?)?;
    }
    // An interrupted removal has already revoked the host, so an agent that has returned since is no reason to refuse.
    let is_begun = (node.as_ref()).is_some_and(|(node, _)| removed.0.contains_key(&node.key));
    let may_run = is_begun || force && ctx.membership.is_some();
    let estate = if may_run {
        registry.records_of_other_host(host)?
    } else {
        registry.records_of_stopped_host(host)?
    };
    let is_there = !estate.is_empty() || node.is_some();
    // A repeated command finishes a removal. Any other unknown name is a mistake, and must not look like success.
    if may_run && !is_there && removed.0.values().all(|record| record.name != host) {
        return Err(Error::not_found(format!(
            "the fabric has no host `{}`",
            escape_and_truncate(host)
        ))
        .with_hint("see `netpipe fabric status`"));
    }
    let in_fabric = node.as_ref().map(|(_, vtep)| vtep.address);
    let peers = tunnel::format_peer_removals_for_other_hosts(ctx, host, in_fabric)?;
    let tell = || {
        let mut report = print_removal_report(out, host, &estate, is_there, dry_run);
        if !peers.is_empty() {
            report["peers"] = print_tunnel_peer_del_commands(out, &peers);
        }
        report
    };
    match &ctx.membership {
        #[cfg(feature = "cluster")]
        Some(own) if !dry_run && (is_there || force) => {
            let admin = netpipe_fabric::FabricAdminClient::open_for_command(ctx, "remove a host")?;
            let silent = if may_run {
                admin.force_remove_host(ctx, host)?
            } else {
                admin.remove_stopped_host(ctx, host, &estate)?
            };
            if is_there && !silent.is_empty() {
                let silent = netpipe_spec::join_with_commas(&silent);
                out.print_warning(&format!(
                    "these hosts accept the removed host's packets until their agents run: \
                     {silent}"
                ));
            }
            let mut report = tell();
            if let Some(etcd) = ctx
                .records
                .shared_store_config()
                .filter(|_| own.etcd.is_some() && is_there)
            {
                out.print_warning(&netpipe_fabric::change_etcd_credentials_hint(etcd));
            }
            let ca = rotate_exposed_ca_if_forced(ctx, out, &admin, host, force);
            report["ca"] = ca.as_ref().ok().cloned().into();
            out.print_json(&report);
            ca.map(drop)
        }
        _ => {
            if is_there && !dry_run {
                registry.delete_host_records(host, &estate)?;
            }
            out.print_json(&tell());
            Ok(())
        }
    }
}

/// Deals with the CA's key on a removed host. Returns the new CA as JSON, or null.
#[cfg(feature = "cluster")]
fn rotate_exposed_ca_if_forced(
    ctx: &Context,
    out: &ConsolePrinter,
    admin: &netpipe_fabric::FabricAdminClient,
    host: &str,
    force: bool,
) -> Result<Value> {
    if !force {
        if admin.save_removals_and_check_ca_exposure(ctx, host)? {
            out.print_warning(
                "the removed host was a manager, so its disk has the key of the fabric's CA; if \
                 others can read that disk, run: netpipe fabric rotate-ca",
            );
        }
        return Ok(Value::Null);
    }
    let still = format!(
        "`{}` is removed, but it still has the key of the CA",
        escape_and_truncate(host)
    );
    let rotated = admin
        .rotate_ca_if_exposed_to(ctx, host)
        .map_err(|error| error.with_prefix(&still))?;
    Ok(rotated
        .map(|rotated| crate::cli::fabric::credentials::print_ca_rotation(out, &rotated))
        .into())
}

/// Prints what was removed, and returns it as JSON.
fn print_removal_report(
    out: &ConsolePrinter,
    host: &str,
    estate: &HostRecordsToRemove,
    is_there: bool,
    dry_run: bool,
) -> Value {
    let (removed, freed) = if dry_run {
        ("would be removed", "would be freed")
    } else {
        ("removed", "freed")
    };
    let mut records = Vec::new();
    let mut addresses = Vec::new();
    for (kind, name) in &estate.records {
        out.print_line(&format!(
            "{removed} from {kind}: {}",
            escape_and_truncate(name)
        ));
        records.push(json!({ "kind": kind, "name": name }));
    }
    for (network, ip) in &estate.addresses {
        out.print_line(&format!("{freed}: {ip} of {network}"));
        addresses.push(json!({ "network": network, "address": ip }));
    }
    let report = json!({
        "host": host,
        "removed": is_there && !dry_run,
        "records": records,
        "addresses": addresses,
    });
    let word = if is_there { removed } else { "not there" };
    out.print_line(&format!("{word}: host {}", escape_and_truncate(host)));
    report
}

/// Prints the commands that remove the host from tunnels, and returns them as JSON.
fn print_tunnel_peer_del_commands(
    out: &ConsolePrinter,
    removals: &[PeerRemovalCommandLine],
) -> Value {
    out.print_line(
        "tunnels still send to its address, and trust that address's next owner; to stop that:",
    );
    let report_one = |PeerRemovalCommandLine { host, command }: &PeerRemovalCommandLine| {
        out.print_line(&format!("  {command}  # on {}", escape_and_truncate(host)));
        json!({ "host": host, "command": command })
    };
    removals.iter().map(report_one).collect()
}

fn print_hosts(ctx: &Context, out: &ConsolePrinter) -> Result<()> {
    let all = host_list::list_with_agents(ctx)?;
    let drained = drain::list_drained_hosts(ctx)?;
    let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);
    let view = all.iter().map(|(host, agent)| {
        let agent = agent.as_ref();
        json!({
            "host": host,
            "agent": agent.is_some(),
            "since": agent.map(|agent| agent.since),
            "version": agent.map(|agent| &agent.release),
            "drained": drained.contains_key(host),
            "unreachable": unreachable.contains(host),
        })
    });
    out.print_json(&view.collect::<Vec<_>>());
    let has_states = !drained.is_empty() || !unreachable.is_empty();
    let state_of = |host: &String| {
        let drain = drained.get(host).map(|it| match it.boot {
            Some(_) => out.colourize(StatusColour::Warn, "drained for a reboot"),
            None => out.colourize(StatusColour::Warn, "drained"),
        });
        let lost =
            (unreachable.contains(host)).then(|| out.colourize(StatusColour::Bad, "unreachable"));
        Vec::from_iter(drain.into_iter().chain(lost)).join(", ")
    };
    let rows = all.iter().map(|(host, agent)| {
        let [state, since, release] = match agent {
            Some(agent) => [
                out.colourize(StatusColour::Good, "running"),
                match agent.since {
                    0 => String::new(),
                    since => format_time_ago(unix_now_secs().saturating_sub(since)),
                },
                agent.release.clone(),
            ],
            None => [
                out.colourize(StatusColour::Warn, "none"),
                String::new(),
                String::new(),
            ],
        };
        let mut row = vec![host.clone(), state, since, release];
        row.extend(has_states.then(|| state_of(host)));
        row
    });
    let mut head = split_column_names("HOST AGENT SINCE VERSION");
    head.extend(has_states.then_some("STATE"));
    out.print_table(&head, rows);
    let mut others = all.iter().filter(|(host, _)| **host != ctx.host);
    if others.any(|(_, agent)| agent.is_none()) && !out.is_json() {
        ConsolePrinter::print_notice(
            "hint: if a host is permanently lost, remove it and free its addresses: netpipe host \
             del HOST",
        );
    }
    Ok(())
}
