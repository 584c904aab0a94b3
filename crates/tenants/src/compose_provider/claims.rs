//! A service's claims: which objects it uses, and which of them were created for it.
//!
//! A claim is recorded before its object is created, so that `down` finds whatever a killed `up` has left.

use ipnetwork::IpNetwork;

use crate::object_claims::{SharedObjectName, network_objects_of_compose_service};
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_host::bridge::{self, bridge_record, linux_bridge, ovs_bridge};
use netpipe_host::{ovs_port_owner, ownership, tunnel};
use netpipe_registry::compose::{BridgeClaim, ComposeServiceRecord, NetworkClaim, TunnelClaim};
use netpipe_registry::record::PERMANENT_BRIDGE_OWNER_MARK;
use netpipe_spec::{DeclaredNetworkResources, ProviderBridge};

/// Adds the declared objects to `record`, which must claim no others, and saves it.
pub fn save_claims_on_declared_resources(
    ctx: &Context,
    record: &mut ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<()> {
    let registry = ctx.registry()?;
    if let Some(bridge) = &declared.bridge {
        record.bridge = Some(build_bridge_claim(ctx, record.bridge.as_ref(), bridge)?);
    }
    if let Some((name, spec)) = &declared.network {
        // An old claim keeps its spec until the commit: an undo needs its lists in their order.
        let claim = record.network.get_or_insert_with(|| NetworkClaim {
            name: name.clone(),
            spec: spec.clone(),
            created: false,
        });
        claim.created |= registry.network_record(name)?.is_none();
    }
    if let Some(spec) = &declared.tunnel {
        if record.tunnel.is_none() && declared.network.is_some() {
            tunnel::reject_tagged_only_trunk(ctx, spec)?;
        }
        let claim = record.tunnel.get_or_insert_with(|| TunnelClaim {
            name: spec.name.clone(),
            created: false,
            encap: None,
        });
        claim.created |= tunnel::find(ctx, &spec.name)?.is_none();
    }

    record.boot_id = ctx.boot_id()?.to_owned();
    record.host_cookie = ctx.host_cookie;
    super::save_service_record(ctx, record)
}

fn build_bridge_claim(
    ctx: &Context,
    old_claim: Option<&BridgeClaim>,
    declared: &ProviderBridge,
) -> Result<BridgeClaim> {
    let name = &declared.link.name;
    let is_creator = match old_claim {
        Some(claim) => did_service_create_bridge(ctx, claim)?,
        None => false,
    };
    // If somebody else's bridge stayed missing after a reboot, the service would count as its creator.
    if !is_creator {
        bridge::repair::recreate_if_missing(ctx, name)?;
        ownership::save_bridge_owner_or_reject_awaited(ctx, name)?;
    }

    let exists = links::find(&mut ctx.open_host_netlink()?, name)?.is_some();
    let mut claim = BridgeClaim {
        name: name.clone(),
        ovs: match declared.link.kind {
            None if exists => ovs_bridge::exists(ctx, name)?,
            _ => declared.is_ovs(),
        },
        created: true,
    };
    // The service also takes over a bridge that an attachment has created, as `bridge add` does.
    if let Some(bridge) = find_claimed_bridge(ctx, &claim)? {
        claim.created = is_creator || (bridge.is_created_by_netpipe && !bridge.is_permanent);
    }
    Ok(claim)
}

/// Notes in `record` what identifies the declared objects, now that they exist.
pub fn fill_claims_with_resource_identity(
    ctx: &Context,
    record: &mut ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<()> {
    if let (Some(claim), Some((_, spec))) = (&mut record.network, &declared.network) {
        claim.spec.clone_from(spec);
    }
    if let Some(claim) = &mut record.tunnel {
        claim.encap = tunnel::find(ctx, &claim.name)?.map(|tunnel| tunnel.encap);
    }
    Ok(())
}

/// Lists a service's objects in the order of their removal, each with whether the service has created it.
/// It has not created one that somebody has put in the place of its own.
pub fn list_claims_in_removal_order(
    ctx: &Context,
    record: &ComposeServiceRecord,
) -> Result<Vec<(SharedObjectName, bool)>> {
    let mut objects = network_objects_of_compose_service(record);
    for (object, is_creator) in &mut objects {
        *is_creator = *is_creator && !is_replaced(ctx, record, object)?;
    }
    Ok(objects)
}

fn is_replaced(
    ctx: &Context,
    record: &ComposeServiceRecord,
    object: &SharedObjectName,
) -> Result<bool> {
    use SharedObjectName::{Bridge, Network, Tunnel};

    let registry = ctx.registry()?;
    Ok(match (object, &record.bridge, &record.network, &record.tunnel) {
        (Bridge(_), Some(claim), _, _) => !did_service_create_bridge(ctx, claim)?,
        // An unfinished edit explains other settings, and so does an engine that has added its gateway.
        _ if record.edit.is_some() => false,
        (Network(name), _, Some(claim), _) => {
            registry.network_record(name)?.is_some_and(|network| {
                network.spec.without_security_guard_options()
                    != claim.spec.without_security_guard_options()
                    && network.engine_exclusions.is_empty()
            })
        }
        (Tunnel(name), _, _, Some(claim)) => {
            registry.tunnel(name)?.zip(claim.encap.as_ref()).is_some_and(|(tunnel, encap)| {
                let mut claimed = encap.clone();
                // Ends that follow hosts change by themselves.
                if !tunnel.hosts.is_empty() {
                    claimed.local = tunnel.encap.local;
                    claimed.remote = tunnel.encap.remote;
                }
                tunnel.encap != claimed
            })
        }
        _ => false,
    })
}

fn did_service_create_bridge(ctx: &Context, claim: &BridgeClaim) -> Result<bool> {
    if !claim.created {
        return Ok(false);
    }

    let config = bridge_record::find(ctx, &claim.name)?.and_then(|record| record.config);
    Ok(match (config, find_claimed_bridge(ctx, claim)?) {
        (_, Some(bridge)) if !bridge.is_created_by_netpipe => false,
        (Some(config), _) => config.compose,
        // A bridge that `up` has not yet made permanent still belongs to its attachments.
        (None, bridge) => bridge.is_some_and(|bridge| bridge.is_permanent),
    })
}

/// Returns whether services may add addresses and ports to the bridge, because it goes with the last of them.
pub fn is_bridge_deleted_with_last_service(ctx: &Context, claim: &BridgeClaim) -> Result<bool> {
    let record = bridge_record::find(ctx, &claim.name)?.filter(|record| !record.sharing.permanent);
    let config = record.and_then(|record| record.config);
    Ok(claim.created || config.is_some_and(|config| config.compose))
}

#[derive(Debug)]
pub struct ObservedBridge {
    is_created_by_netpipe: bool,
    is_permanent: bool,
    pub addresses: Vec<IpNetwork>,
    pub ports: Vec<String>,
}

pub fn find_claimed_bridge(ctx: &Context, claim: &BridgeClaim) -> Result<Option<ObservedBridge>> {
    if claim.ovs {
        let existing = ovs_bridge::find(ctx, &claim.name)?;
        return Ok(existing.map(|state| ObservedBridge {
            is_created_by_netpipe: ovs_port_owner::is_netpipe_bridge(&state.bridge),
            is_permanent: state.bridge.owner_mark() == Some(PERMANENT_BRIDGE_OWNER_MARK),
            addresses: state.addresses.iter().map(|address| address.ip).collect(),
            ports: Vec::from_iter(state.bridge.ports_except_local().map(|port| port.name.clone())),
        }));
    }

    let existing = linux_bridge::find(ctx, &claim.name)?;
    Ok(existing.map(|bridge| ObservedBridge {
        is_created_by_netpipe: bridge.is_owned_by_netpipe()
            || linux_bridge::is_half_created(ctx, &bridge.link, &claim.name),
        is_permanent: bridge.link.alias.as_deref() == Some(PERMANENT_BRIDGE_OWNER_MARK),
        addresses: bridge.addresses.iter().map(|address| address.ip).collect(),
        ports: bridge.ports.iter().map(|port| port.name.clone()).collect(),
    }))
}
