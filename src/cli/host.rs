//! The `netpipe host` commands, which list, drain and remove hosts.
//!
//! A fabric is a set of hosts that netpipe has joined with tunnels and a shared store. A manager is
//! a host of a fabric that keeps a copy of the store and admits hosts.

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

/// Runs `host del`: deletes another host's records and frees its addresses. In a fabric, also
/// revokes the host.
fn remove_host_and_its_records(
    ctx: &Context,
    out: &ConsolePrinter,
    host: &str,
    dry_run: bool,
    force: bool,
) -> Result<()> {
    // In a fabric, look up the host and the hosts that were removed earlier.
    let registry = ctx.registry()?;
    let mut fabric_host = None;
    let mut removed_hosts = RemovedHosts::default();
    if ctx.membership.is_some() {
        fabric_host = FabricHosts::read(ctx.records.kv()?)?.0.remove(host);
        removed_hosts = RemovedHosts::read(ctx.records.kv()?)?;
    }

    // Check whether an earlier, interrupted removal has already revoked the host. Such a removal
    // must be finished even if the host's agent is running again.
    let is_already_revoked = fabric_host
        .as_ref()
        .is_some_and(|(fabric_host, _)| removed_hosts.0.contains_key(&fabric_host.key));
    let is_forced_in_fabric = force && ctx.membership.is_some();
    let allow_running = is_already_revoked || is_forced_in_fabric;
    let host_records = if allow_running {
        registry.records_of_other_host(host)?
    } else {
        registry.records_of_stopped_host(host)?
    };

    let host_exists = !host_records.is_empty() || fabric_host.is_some();
    let was_removed_before = removed_hosts.0.values().any(|record| record.name == host);
    // With `--force` in a fabric, reject an unknown name: a mistake must not look like success. The
    // name of a removed host is accepted, because repeating the command finishes that removal.
    if allow_running && !host_exists && !was_removed_before {
        return Err(Error::not_found(format!(
            "the fabric has no host `{}`",
            escape_and_truncate(host)
        ))
        .with_hint("see `netpipe fabric status`"));
    }

    // Prepare the report, including the commands that remove the host from other hosts' tunnels.
    let fabric_address = fabric_host.as_ref().map(|(_, vtep)| vtep.address);
    let peer_removals = tunnel::format_peer_removals_for_other_hosts(ctx, host, fabric_address)?;
    let print_report = || {
        let mut report = print_removal_report(out, host, &host_records, host_exists, dry_run);
        if !peer_removals.is_empty() {
            report["peers"] = print_tunnel_peer_del_commands(out, &peer_removals);
        }
        report
    };

    // In a fabric, the admin client removes and revokes the host. Otherwise only its records are
    // deleted.
    match &ctx.membership {
        #[cfg(feature = "cluster")]
        Some(membership) if !dry_run && (host_exists || force) => {
            let admin = netpipe_fabric::FabricAdminClient::open_for_command(ctx, "remove a host")?;
            let unresponsive_hosts = if allow_running {
                admin.force_remove_host(ctx, host)?
            } else {
                admin.remove_stopped_host(ctx, host, &host_records)?
            };
            if host_exists && !unresponsive_hosts.is_empty() {
                let unresponsive_hosts = netpipe_spec::join_with_commas(&unresponsive_hosts);
                out.print_warning(&format!(
                    "these hosts accept the removed host's packets until their agents run: \
                     {unresponsive_hosts}"
                ));
            }

            let mut report = print_report();
            if let Some(etcd) = ctx.records.shared_store_config()
                && membership.etcd.is_some()
                && host_exists
            {
                out.print_warning(&netpipe_fabric::change_etcd_credentials_hint(etcd));
            }

            let ca_result = rotate_exposed_ca_if_forced(ctx, out, &admin, host, force);
            report["ca"] = ca_result.as_ref().ok().cloned().into();
            out.print_json(&report);
            ca_result.map(drop)
        }
        _ => {
            if host_exists && !dry_run {
                registry.delete_host_records(host, &host_records)?;
            }
            out.print_json(&print_report());
            Ok(())
        }
    }
}

/// Handles the removal of a host that has the key of the fabric's certificate authority (CA). If
/// `force` is set, rotates the CA; otherwise only prints a warning. Returns the result of the
/// rotation as JSON, or null if the CA was not rotated.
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

    let error_prefix = format!(
        "`{}` is removed, but it still has the key of the CA",
        escape_and_truncate(host)
    );
    let rotated = admin
        .rotate_ca_if_exposed_to(ctx, host)
        .map_err(|error| error.with_prefix(&error_prefix))?;
    Ok(rotated
        .map(|rotated| crate::cli::fabric::credentials::print_ca_rotation(out, &rotated))
        .into())
}

/// Prints the records and addresses that removing a host deletes, and returns the same report as
/// JSON.
fn print_removal_report(
    out: &ConsolePrinter,
    host: &str,
    host_records: &HostRecordsToRemove,
    host_exists: bool,
    dry_run: bool,
) -> Value {
    let (removed_label, freed_label) = if dry_run {
        ("would be removed", "would be freed")
    } else {
        ("removed", "freed")
    };

    let mut records = Vec::new();
    let mut addresses = Vec::new();
    for (kind, name) in &host_records.records {
        out.print_line(&format!(
            "{removed_label} from {kind}: {}",
            escape_and_truncate(name)
        ));
        records.push(json!({ "kind": kind, "name": name }));
    }
    for (network, ip) in &host_records.addresses {
        out.print_line(&format!("{freed_label}: {ip} of {network}"));
        addresses.push(json!({ "network": network, "address": ip }));
    }

    let report = json!({
        "host": host,
        "removed": host_exists && !dry_run,
        "records": records,
        "addresses": addresses,
    });
    let verb = if host_exists {
        removed_label
    } else {
        "not there"
    };
    out.print_line(&format!("{verb}: host {}", escape_and_truncate(host)));
    report
}

/// Prints the commands that remove the deleted host from the remaining hosts' tunnels, and returns
/// the commands as JSON.
fn print_tunnel_peer_del_commands(
    out: &ConsolePrinter,
    removals: &[PeerRemovalCommandLine],
) -> Value {
    out.print_line(
        "tunnels still send to its address, and trust that address's next owner; to stop that:",
    );

    let mut views = Vec::new();
    for PeerRemovalCommandLine { host, command } in removals {
        out.print_line(&format!("  {command}  # on {}", escape_and_truncate(host)));
        views.push(json!({ "host": host, "command": command }));
    }
    Value::Array(views)
}

fn print_hosts(ctx: &Context, out: &ConsolePrinter) -> Result<()> {
    let hosts = host_list::list_with_agents(ctx)?;
    let drained = drain::list_drained_hosts(ctx)?;
    let unreachable = unreachable_hosts::read_from_state_file(&ctx.state_dir);

    let views = hosts.iter().map(|(host, agent)| {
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
    out.print_json(&views.collect::<Vec<_>>());

    // Print the table. The STATE column appears only if some host is drained or unreachable.
    let has_states = !drained.is_empty() || !unreachable.is_empty();
    let format_state = |host: &String| {
        let mut labels = Vec::new();
        if let Some(record) = drained.get(host) {
            let label = if record.boot.is_some() {
                "drained for a reboot"
            } else {
                "drained"
            };
            labels.push(out.colourize(StatusColour::Warn, label));
        }
        if unreachable.contains(host) {
            labels.push(out.colourize(StatusColour::Bad, "unreachable"));
        }
        labels.join(", ")
    };

    let rows = hosts.iter().map(|(host, agent)| {
        let agent_state = match agent {
            Some(_) => out.colourize(StatusColour::Good, "running"),
            None => out.colourize(StatusColour::Warn, "none"),
        };
        let since = match agent {
            Some(agent) if agent.since != 0 => {
                format_time_ago(unix_now_secs().saturating_sub(agent.since))
            }
            _ => String::new(),
        };
        let release = agent
            .as_ref()
            .map(|agent| agent.release.clone())
            .unwrap_or_default();

        let mut row = vec![host.clone(), agent_state, since, release];
        if has_states {
            row.push(format_state(host));
        }
        row
    });

    let mut header = split_column_names("HOST AGENT SINCE VERSION");
    if has_states {
        header.push("STATE");
    }
    out.print_table(&header, rows);

    let other_host_lacks_agent = hosts
        .iter()
        .any(|(host, agent)| *host != ctx.host && agent.is_none());
    if other_host_lacks_agent && !out.is_json() {
        ConsolePrinter::print_notice(
            "hint: if a host is permanently lost, remove it and free its addresses: netpipe host \
             del HOST",
        );
    }
    Ok(())
}
