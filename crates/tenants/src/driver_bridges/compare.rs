//! Compares the table `netpipe-drivers` and the ports of `docker_gwbridge` with what the drivers'
//! networks need, and removes the differences.

use super::desired::{
    DriverBridgeIsolation, GATEWAY_BRIDGE, GATEWAY_BRIDGE_CHAIN, GatewayBridgeIsolation, TABLE_NAME,
};
use crate::change_plan::{ConvergePlan, PlannedChange};
use crate::nat::store_guard;
use crate::nft::table_owner_comment;
use crate::nft_diff;
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::{Context, links};
use netpipe_plan::{RouterStepNetns, Step};
use netpipe_registry::query::AttachmentFilter;
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::BridgeOrPortFlag;
use netpipe_sys::firewall::{NftFamily, NftTableDiff, NftTableSnapshot};
use netpipe_sys::link;

#[derive(Default)]
struct IsolationChanges {
    table: Option<PlannedChange>,
    ports: Vec<PlannedChange>,
}

/// Where the store's endpoints come from, if the host has the table.
#[derive(Clone, Copy)]
enum StoreEndpointSource {
    /// The table itself, because a container's start must not wait for the DNS.
    Table,
    Lookup,
}

impl IsolationChanges {
    fn plan(ctx: &Context, source: StoreEndpointSource) -> Result<Self> {
        let desired = DriverBridgeIsolation::read(ctx)?;
        let existing = match read_table() {
            // The process may lack the permission to read nftables.
            Err(_) | Ok(None) if !desired.is_needed() => return Ok(Self::default()),
            result => result?,
        };

        // A store that has lost records proves nothing about the containers that still run.
        if !desired.is_needed() && ctx.records.does_store_lack_this_hosts_writes()? {
            return Ok(Self::default());
        }

        let store = ctx.store_id()?;
        let owner = table_owner_comment(store);
        if existing.as_ref().is_some_and(|table| table.has_other_owner(&owner)) {
            if !desired.is_needed() {
                return Ok(Self::default());
            }
            let verb = "has networks of Docker or Podman on this host, in";
            return Err(nft_diff::table_owned_by_other_store_error(TABLE_NAME, verb));
        }

        // Docker's ports are changed only while the table says so, and are restored with it.
        let isolates_ports = desired.gateway_bridge != GatewayBridgeIsolation::None;
        let has_isolated_ports =
            existing.as_ref().is_some_and(|table| table.chains.contains_key(GATEWAY_BRIDGE_CHAIN));
        let ports = if isolates_ports || has_isolated_ports {
            plan_gwbridge_port_isolated_flags(ctx, isolates_ports)?
        } else {
            Vec::new()
        };

        let table = match existing {
            Some(table) if !desired.is_needed() => {
                Some(nft_diff::plan_host_table_deletion(TABLE_NAME, table, "no network"))
            }
            // `install_gwbridge_rules_before_connect` makes up for the table on such a kernel.
            None if desired.own_bridges.is_empty() && !NftFamily::Inet.is_supported() => None,
            existing => {
                let mut table = desired.build_nft_table(store);
                let is_intact = |existing: &NftTableSnapshot| {
                    existing.diff_against_desired(&table) != Some(NftTableDiff::Definition)
                };
                let store_elements = match (&existing, source) {
                    (Some(existing), StoreEndpointSource::Table) if is_intact(existing) => {
                        store_guard::list_existing_store_set_elements(existing).collect()
                    }
                    _ => store_guard::build_set_elements(ctx, existing.as_ref())?,
                };
                table.elements.extend(store_elements);
                let translated_subnets = Vec::new();
                let host = RouterStepNetns::Host;
                nft_diff::plan_table_change(&host, existing, table, translated_subnets)
            }
        };
        Ok(Self { table, ports })
    }

    fn into_plan(self) -> ConvergePlan {
        Vec::from_iter(self.table.into_iter().chain(self.ports)).into()
    }
}

fn read_table() -> Result<Option<NftTableSnapshot>> {
    let with_elements = true;
    nft_diff::read_table(TABLE_NAME, with_elements)
}

/// Plans to set the flag `isolated` on all ports of `docker_gwbridge`, or to clear it. A rule could
/// see their frames only with `br_netfilter` or `nft_meta_bridge`, which a host may lack.
fn plan_gwbridge_port_isolated_flags(ctx: &Context, on: bool) -> Result<Vec<PlannedChange>> {
    let mut host = ctx.open_host_netlink()?;
    let Some(bridge) = links::find(&mut host, &GATEWAY_BRIDGE.parse()?)? else {
        return Ok(Vec::new());
    };
    let ports = link::list_bridge_ports(&mut host, bridge.index)
        .or_fail_with(|| format!("cannot list the ports of `{GATEWAY_BRIDGE}`"))?;

    let flag = BridgeOrPortFlag::Isolated;
    let state = if on { "not isolated" } else { "still isolated" };
    let mut changes = Vec::new();
    for port in ports.iter().filter(|port| port.flags.contains(&flag) != on) {
        let name = port.name.parse()?;
        let description = format!("the port `{name}` of `{GATEWAY_BRIDGE}` is {state}");
        changes.push(PlannedChange::new(description, vec![Step::SetFlag { name, flag, on }]));
    }
    Ok(changes)
}

pub fn is_isolation_in_use(ctx: &Context) -> Result<bool> {
    Ok(DriverBridgeIsolation::read(ctx)?.is_needed() || matches!(read_table(), Ok(Some(_))))
}

/// Plans the changes that count as drift. While Docker connects a container, a new port is none,
/// because the driver is about to isolate it.
pub fn plan_isolation_changes_counted_as_drift(ctx: &Context) -> Result<ConvergePlan> {
    let mut changes = IsolationChanges::plan(ctx, StoreEndpointSource::Lookup)?;
    if !changes.ports.is_empty() {
        let endpoints = ctx.registry()?.find_attachments(&[AttachmentFilter::DockerNetwork])?;
        if endpoints.iter().any(AttachmentRecord::awaits_engine_move) {
            changes.ports.clear();
        }
    }
    Ok(changes.into_plan())
}

/// Makes the table and the ports match the records, and returns whether anything changed.
pub fn converge_driver_bridge_isolation(ctx: &Context) -> Result<bool> {
    converge(ctx, StoreEndpointSource::Table)
}

/// Like [`converge_driver_bridge_isolation`], but also looks up the store's endpoints again.
pub fn reresolve_store_and_converge_isolation(ctx: &Context) -> Result<bool> {
    converge(ctx, StoreEndpointSource::Lookup)
}

fn converge(ctx: &Context, source: StoreEndpointSource) -> Result<bool> {
    let plan = || IsolationChanges::plan(ctx, source).map(IsolationChanges::into_plan);
    if plan()?.is_empty() {
        return Ok(false);
    }

    let _lock = ctx.lock_routes()?;
    let fatal_networks = None;
    // Try twice, because Docker may delete a port at any time.
    plan()?
        .apply(ctx, fatal_networks)
        .or_else(|_| plan()?.apply(ctx, fatal_networks))
        .map_err(|error| error.with_prefix("cannot isolate the network"))
}

/// Removes the table if no network needs it, and returns whether it did.
pub fn remove_unused_isolation(ctx: &Context) -> Result<bool> {
    if !matches!(read_table(), Ok(Some(_))) || DriverBridgeIsolation::read(ctx)?.is_needed() {
        return Ok(false);
    }
    converge_driver_bridge_isolation(ctx)
}

/// Writes the rules for a container that Docker is about to connect to `docker_gwbridge`. Returns
/// false if it must stay off that bridge, because the kernel has no nftables to close the host with.
pub fn install_gwbridge_rules_before_connect(ctx: &Context) -> Result<bool> {
    converge_driver_bridge_isolation(ctx)?;
    Ok(matches!(read_table(), Ok(Some(_)))
        || DriverBridgeIsolation::read(ctx)?.gateway_bridge != GatewayBridgeIsolation::FromHost)
}

/// Isolates the ports that Docker has just added to `docker_gwbridge`. Reads no record if there are
/// none.
pub fn isolate_new_docker_gwbridge_ports(ctx: &Context) -> Result<()> {
    let on = true;
    if !plan_gwbridge_port_isolated_flags(ctx, on)?.is_empty() {
        converge_driver_bridge_isolation(ctx)?;
    }
    Ok(())
}
