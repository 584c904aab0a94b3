//! The `netpipe host` commands, which list, drain and remove hosts.
//!
//! A host that is removed from a fabric still has credentials, so it is *revoked*: its key is
//! recorded as removed. A manager's disk also has the key of the fabric's CA, which `--force` then
//! replaces.

use std::collections::{BTreeMap, BTreeSet};

use clap::Subcommand;
use serde_json::{Value, json};

use super::RunCommand;
use super::agent::format_time_ago;
use super::drain::DrainArgs;
use netpipe_base::{Error, Result, unix_now_secs};
use netpipe_console::output::{ConsolePrinter, StatusColour, split_column_names};
use netpipe_context::{Context, StoreAccessMode};
use netpipe_observe::host_list;
use netpipe_registry::Registry;
use netpipe_registry::fabric::FabricHosts;
use netpipe_registry::host::AgentRecord;
use netpipe_registry::host_removal::HostRecordsToRemove;
use netpipe_registry::service::HostDrainRecord;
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
    /// running. If the host has no agent, make sure that the host is shut down. Other hosts remove it
    /// from their tunnels' peers.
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
            Self::Del { name, dry_run, force } => {
                let request = HostDelRequest { host: &name, dry_run, force };
                remove_host(ctx, out, request)
            }
        }
    }
}

#[derive(Clone, Copy)]
struct HostDelRequest<'a> {
    host: &'a str,
    dry_run: bool,
    force: bool,
}

fn remove_host(ctx: &Context, out: &ConsolePrinter, request: HostDelRequest<'_>) -> Result<()> {
    let registry = ctx.registry()?;
    let removal = HostRemoval::prepare(ctx, &registry, request)?;

    // In a fabric, the host must be revoked as well. With `--force`, that applies even to a host
    // that no longer exists, whose earlier removal may be unfinished.
    #[cfg(feature = "cluster")]
    if ctx.membership.is_some() && !request.dry_run && (removal.host_exists || request.force) {
        return removal.remove_from_fabric(ctx, out);
    }

    if removal.host_exists && !request.dry_run {
        registry.record_addresses_of_departing_host(request.host)?;
        registry.delete_host_records(request.host, &removal.records)?;
    }
    removal.print_text_report(out);
    out.print_json(&removal.json_report());
    Ok(())
}

/// What the fabric's records say about a host name. The default applies outside a fabric.
#[derive(Default)]
struct HostStatusInFabric {
    is_listed: bool,
    /// Whether the host is still listed, but an interrupted removal has already revoked it.
    is_revoked: bool,
    /// Whether any host of this name has been revoked, including one that is no longer listed.
    was_removed_before: bool,
}

impl HostStatusInFabric {
    fn read(ctx: &Context, host: &str) -> Result<Self> {
        if ctx.membership.is_none() {
            return Ok(Self::default());
        }

        let FabricHosts(fabric_hosts) = FabricHosts::read(ctx.records.kv()?)?;
        // Removals are recorded by the host's key, not by its name, which a new machine may use
        // again.
        let RemovedHosts(removals_by_key) = RemovedHosts::read(ctx.records.kv()?)?;

        let mut status = Self {
            was_removed_before: removals_by_key.values().any(|removal| removal.name == host),
            ..Self::default()
        };
        if let Some((node, _)) = fabric_hosts.get(host) {
            status.is_listed = true;
            status.is_revoked = removals_by_key.contains_key(&node.key);
        }
        Ok(status)
    }
}

struct HostRemoval<'a> {
    request: HostDelRequest<'a>,
    records: HostRecordsToRemove,
    /// Whether the host has records, or is listed in the fabric.
    host_exists: bool,
    /// Whether the host is removed even if its agent is running.
    #[cfg(feature = "cluster")]
    allow_running: bool,
}

impl<'a> HostRemoval<'a> {
    /// Reads what the request would remove, and changes nothing. Fails if the host may not be removed.
    fn prepare(
        ctx: &Context,
        registry: &Registry<'_>,
        request: HostDelRequest<'a>,
    ) -> Result<Self> {
        let host = request.host;
        let status = HostStatusInFabric::read(ctx, host)?;

        // A running agent normally prevents the removal. The exceptions are `--force` in a fabric,
        // and a host that an interrupted removal has already revoked, because that removal must be
        // finished.
        let is_forced_in_fabric = request.force && ctx.membership.is_some();
        let allow_running = status.is_revoked || is_forced_in_fabric;
        // `list_records_if_host_is_stopped` fails if the host's agent is running.
        let records = if allow_running {
            registry.records_of_other_host(host)?
        } else {
            registry.list_records_if_host_is_stopped(host)?
        };

        // With `--force` in a fabric, reject an unknown name: a mistake must not look like success.
        // The name of a removed host is accepted, because repeating the command finishes that
        // removal.
        let host_exists = !records.is_empty() || status.is_listed;
        if allow_running && !host_exists && !status.was_removed_before {
            let message = format!("the fabric has no host `{}`", escape_and_truncate(host));
            return Err(Error::not_found(message).with_hint("see `netpipe fabric status`"));
        }

        Ok(Self {
            request,
            records,
            host_exists,
            #[cfg(feature = "cluster")]
            allow_running,
        })
    }

    /// Removes the host's records, revokes its key, and prints the report. With `--force`, also
    /// replaces the CA if the host may have the CA's key.
    #[cfg(feature = "cluster")]
    fn remove_from_fabric(&self, ctx: &Context, out: &ConsolePrinter) -> Result<()> {
        let HostDelRequest { host, force, .. } = self.request;
        let admin = netpipe_fabric::FabricAdminClient::open_for_command(ctx, "remove a host")?;
        // Both calls return the remaining hosts whose agents are not running, and which therefore
        // do not know of the removal yet.
        let unresponsive_hosts = if self.allow_running {
            admin.force_remove_host(ctx, host)?
        } else {
            admin.remove_stopped_host(ctx, host, &self.records)?
        };
        if self.host_exists && !unresponsive_hosts.is_empty() {
            let unresponsive_hosts = netpipe_spec::join_with_commas(&unresponsive_hosts);
            out.print_warning(&format!(
                "these hosts accept the removed host's packets until their agents run: \
                 {unresponsive_hosts}"
            ));
        }

        self.print_text_report(out);
        if self.host_exists {
            warn_if_fabric_uses_external_etcd(ctx, out);
        }

        // The host is removed by now, so print the JSON report even if the rotation fails.
        let ca_result = rotate_exposed_ca_if_forced(ctx, out, &admin, host, force);
        let mut report = self.json_report();
        report["ca"] = match &ca_result {
            Ok(rotation) => rotation.clone(),
            Err(_) => Value::Null,
        };
        out.print_json(&report);
        ca_result.map(drop)
    }

    fn print_text_report(&self, out: &ConsolePrinter) {
        let HostDelRequest { host, dry_run, .. } = self.request;
        let removed_label = if dry_run { "would be removed" } else { "removed" };
        let freed_label = if dry_run { "would be freed" } else { "freed" };

        for (kind, name) in &self.records.records {
            out.print_line(&format!("{removed_label} from {kind}: {}", escape_and_truncate(name)));
        }
        for (network, ip) in &self.records.addresses {
            out.print_line(&format!("{freed_label}: {ip} of {network}"));
        }
        let verb = if self.host_exists { removed_label } else { "not there" };
        out.print_line(&format!("{verb}: host {}", escape_and_truncate(host)));
    }

    fn json_report(&self) -> Value {
        let mut records = Vec::new();
        for (kind, name) in &self.records.records {
            records.push(json!({ "kind": kind, "name": name }));
        }
        let mut addresses = Vec::new();
        for (network, ip) in &self.records.addresses {
            addresses.push(json!({ "network": network, "address": ip }));
        }

        json!({
            "host": self.request.host,
            "removed": self.host_exists && !self.request.dry_run,
            "records": records,
            "addresses": addresses,
        })
    }
}

#[cfg(feature = "cluster")]
fn warn_if_fabric_uses_external_etcd(ctx: &Context, out: &ConsolePrinter) {
    if let Some(store_config) = ctx.records.shared_store_config()
        && let Some(membership) = &ctx.membership
        && membership.etcd.is_some()
    {
        out.print_warning(&netpipe_fabric::change_etcd_credentials_hint(store_config));
    }
}

/// Handles the removal of a host that may have the key of the fabric's certificate authority (CA).
///
/// If the host may have the key, `force` rotates the CA, and without `force` there is only a
/// warning. Returns the result of the rotation as JSON, or null if the CA was not rotated.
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

    let error_prefix =
        format!("`{}` is removed, but it still has the key of the CA", escape_and_truncate(host));
    let rotated = admin
        .rotate_ca_if_removed_host_has_key(ctx, host)
        .map_err(|error| error.with_prefix(&error_prefix))?;
    Ok(rotated
        .map(|rotated| crate::cli::fabric::credentials::print_ca_rotation(out, &rotated))
        .into())
}

fn print_hosts(ctx: &Context, out: &ConsolePrinter) -> Result<()> {
    let listing = HostListing {
        agents_by_host: host_list::list_with_agents(ctx)?,
        drained: drain::list_drained_hosts(ctx)?,
        unreachable: unreachable_hosts::read_from_state_file(&ctx.state_dir),
    };
    out.print_json(&listing.to_json());
    listing.print_table(out);

    let other_host_lacks_agent =
        listing.agents_by_host.iter().any(|(host, agent)| *host != ctx.host && agent.is_none());
    if other_host_lacks_agent && !out.is_json() {
        ConsolePrinter::print_notice(
            "hint: if a host is permanently lost, remove it and free its addresses: netpipe host \
             del HOST",
        );
    }
    Ok(())
}

struct HostListing {
    /// Every host, with its agent if that is running.
    agents_by_host: BTreeMap<String, Option<AgentRecord>>,
    drained: BTreeMap<String, HostDrainRecord>,
    /// The hosts that do not respond to this host's probes.
    unreachable: BTreeSet<String>,
}

impl HostListing {
    fn to_json(&self) -> Vec<Value> {
        let mut views = Vec::new();
        for (host, agent) in &self.agents_by_host {
            let agent = agent.as_ref();
            views.push(json!({
                "host": host,
                "agent": agent.is_some(),
                "since": agent.map(|agent| agent.since),
                "version": agent.map(|agent| &agent.release),
                "drained": self.drained.contains_key(host),
                "unreachable": self.unreachable.contains(host),
            }));
        }
        views
    }

    fn print_table(&self, out: &ConsolePrinter) {
        let has_states = !self.drained.is_empty() || !self.unreachable.is_empty();
        let mut header = split_column_names("HOST AGENT SINCE VERSION");
        if has_states {
            header.push("STATE");
        }

        let rows = self.agents_by_host.iter().map(|(host, agent)| {
            let mut row = vec![host.clone()];
            row.extend(format_agent_cells(agent.as_ref(), out));
            if has_states {
                row.push(self.format_state_cell(host, out));
            }
            row
        });
        out.print_table(&header, rows);
    }

    fn format_state_cell(&self, host: &str, out: &ConsolePrinter) -> String {
        let mut labels = Vec::new();
        if let Some(record) = self.drained.get(host) {
            // A drain with a boot ID comes from a shutdown, and ends with the host's next boot.
            let label = if record.boot.is_some() { "drained for a reboot" } else { "drained" };
            labels.push(out.colourize(StatusColour::Warn, label));
        }
        if self.unreachable.contains(host) {
            labels.push(out.colourize(StatusColour::Bad, "unreachable"));
        }
        labels.join(", ")
    }
}

/// The `since` of an agent whose record cannot be read.
const UNKNOWN_START_TIME: u64 = 0;

fn format_agent_cells(agent: Option<&AgentRecord>, out: &ConsolePrinter) -> [String; 3] {
    let Some(agent) = agent else {
        return [out.colourize(StatusColour::Warn, "none"), String::new(), String::new()];
    };

    let state = out.colourize(StatusColour::Good, "running");
    let since = if agent.since == UNKNOWN_START_TIME {
        String::new()
    } else {
        format_time_ago(unix_now_secs().saturating_sub(agent.since))
    };
    [state, since, agent.release.clone()]
}
