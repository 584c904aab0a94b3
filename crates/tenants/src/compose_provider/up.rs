//! Handles `docker compose up` for a service whose provider is netpipe, by creating what the
//! service declares.
//!
//! Suppose that the service declares the bridge `br0`, a network on it, and one `auto` address,
//! which is an address that netpipe chooses. The work has three stages:
//!
//! 1. The service's record is written, with a *claim* on the bridge and one on the network. Each
//!    claim says whether the object is created for this service. So if netpipe is killed later, the
//!    record tells what has to be cleaned up.
//! 2. The missing objects are created.
//! 3. One transaction marks the record as active, and reserves the address.
//!
//! Compose also runs `up` for a service that is up already. That run keeps the existing objects and
//! reserved addresses, and creates only what is missing. If `up` fails, a new service is taken down
//! again, while a running one keeps its objects. Start at `create_missing_network_objects`.

use std::net::IpAddr;

use super::address_selection::AddressSelection;
use super::{UNKNOWN_INDEX, down, is_bridge_created_by_service};
use crate::ipam::network;
use netpipe_base::{Error, Result, command};
use netpipe_context::Context;
use netpipe_exec::fault_injection;
use netpipe_host::bridge::{self, DesiredBridgeConfig, ovs_bridge};
use netpipe_host::tunnel as tunnels;
use netpipe_registry::Registry;
use netpipe_registry::compose::{BridgeClaim, ComposeServiceRecord, NetworkClaim, TunnelClaim};
use netpipe_registry::record::{RECORD_VERSION, RecordState};
use netpipe_spec::{ComposeName, DeclaredNetworkResources, IfName, ProviderBridge, TunnelSpec};

/// The result of `up`. `created`, `changed` and `removed` describe objects for the user.
#[derive(Debug)]
pub struct ComposeUpOutcome {
    pub record: ComposeServiceRecord,
    pub created: Vec<String>,
    pub changed: Vec<String>,
    pub removed: Vec<String>,
    /// The reserved addresses with their labels, in the order of the request.
    pub addresses: Vec<(Option<String>, IpAddr)>,
    /// The MTU of the service's tunnel, or `None` if the service has no tunnel.
    pub mtu: Option<u32>,
}

/// Creates a service's missing objects, and rolls back on failure. The caller must hold the lock
/// from `lock_all_claims_on_host`.
pub(super) fn create_missing_network_objects(
    ctx: &Context,
    existing: Option<&ComposeServiceRecord>,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    // `existing` is any record that the service has. `running` is that record if the service is
    // fully up, and a failure then rolls back to it.
    let running = existing.filter(|old| old.state == RecordState::Active && !old.leaving);
    let mut record = restore_bridge_and_build_record(ctx, existing, project, service, declared)?;
    if let Some(running) = running {
        // The record keeps the old options until all new objects exist.
        record.raw_options.clone_from(&running.raw_options);
    }
    if existing != Some(&record) {
        ctx.registry()?.upsert_record(existing, &record)?;
    }

    let mut operation = UpOperation::new(ctx, record);
    let result = match running {
        Some(_) => operation.create_and_commit(declared),
        // Only a service that was not running can be rolled back after the commit, so only then is
        // a fault injected there.
        None => operation
            .create_and_commit(declared)
            .and_then(|()| fault_injection::inject_if_due("the commit")),
    };
    if let Err(error) = result {
        return Err(operation.roll_back(running, error));
    }

    Ok(operation.outcome)
}

/// Creates the objects that a service's changed options add, and commits those options. On failure,
/// the caller undoes the change.
pub(super) fn create_objects_and_commit_edit(
    ctx: &Context,
    existing: &ComposeServiceRecord,
    declared: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    let mut record = ComposeServiceRecord {
        raw_options: existing.raw_options.clone(),
        edit: existing.edit.clone(),
        ..restore_bridge_and_build_record(
            ctx,
            Some(existing),
            &existing.project,
            &existing.service,
            declared,
        )?
    };
    // Keep the old network spec in the service's claim until the edit is committed. Undoing the
    // edit must restore the spec's lists in their original order, and the recorded options cannot
    // provide that order because they are sorted.
    if let Some((claim, former)) = record.network.as_mut().zip(existing.network.as_ref()) {
        claim.spec.clone_from(&former.spec);
    }
    ctx.registry()?.update_record(existing, &record)?;

    let mut operation = UpOperation::new(ctx, record);
    operation.create_and_commit(declared)?;
    Ok(operation.outcome)
}

/// Converts a declared bridge into the configuration that `bridge::add` takes. `ovs` selects Open
/// vSwitch.
pub(super) fn build_bridge_request(
    declared_bridge: &ProviderBridge,
    ovs: bool,
) -> Result<DesiredBridgeConfig> {
    let item = declared_bridge
        .options
        .clone()
        .into_bridge_item(&declared_bridge.link)?;
    Ok(DesiredBridgeConfig {
        ovs,
        compose: true,
        ..DesiredBridgeConfig::from(&item)
    })
}

/// Builds the service's record, which says for each object whether it is created for this service.
/// First recreates the bridge if it is missing but was set up by something other than this service.
fn restore_bridge_and_build_record(
    ctx: &Context,
    existing: Option<&ComposeServiceRecord>,
    project: &ComposeName,
    service: &ComposeName,
    declared: &DeclaredNetworkResources,
) -> Result<ComposeServiceRecord> {
    let mut record = ComposeServiceRecord {
        version: RECORD_VERSION,
        host: ctx.host.clone(),
        project: project.clone(),
        service: service.clone(),
        // A service that was going down starts again as `Pending`, like a new service.
        state: match existing {
            Some(existing) if !existing.leaving => existing.state,
            _ => RecordState::Pending,
        },
        leaving: false,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        raw_options: declared.raw_options.clone(),
        edit: None,
        bridge: None,
        network: None,
        tunnel: None,
    };

    if let Some(declared_bridge) = &declared.bridge {
        recreate_bridge_of_other_user(ctx, existing, &declared_bridge.link.name)?;
        record.bridge = Some(build_bridge_claim(ctx, existing, declared_bridge)?);
    }
    if let Some((name, spec)) = &declared.network {
        let claim = existing.and_then(|existing| existing.network.as_ref());
        // The network counts as created for this service if this `up` is about to create it, or if
        // an earlier one did.
        let created =
            network::find(ctx, name)?.is_none() || claim.is_some_and(|claim| claim.created);
        record.network = Some(NetworkClaim {
            name: name.clone(),
            spec: spec.clone(),
            created,
        });
    }
    if let Some(spec) = &declared.tunnel {
        let claim = existing.and_then(|existing| existing.tunnel.as_ref());
        // Check a tunnel's VLANs only the first time that the service declares the tunnel.
        if claim.is_none() && declared.network.is_some() {
            tunnels::reject_tagged_only_trunk(ctx, spec)?;
        }
        record.tunnel = Some(build_tunnel_claim(ctx, claim, spec)?);
    }

    Ok(record)
}

/// Builds the claim for the declared tunnel. The tunnel counts as created for this service if the
/// `existing` claim says so, or if it is still missing.
fn build_tunnel_claim(
    ctx: &Context,
    existing: Option<&TunnelClaim>,
    spec: &TunnelSpec,
) -> Result<TunnelClaim> {
    Ok(TunnelClaim {
        name: spec.name.clone(),
        created: existing.is_some_and(|claim| claim.created)
            || tunnels::find(ctx, &spec.name)?.is_none(),
        encap: existing.and_then(|claim| claim.encap.clone()),
    })
}

/// Recreates the bridge if a reboot has removed it, unless it was created for the service of
/// `service_record`. If the bridge stayed missing, the service would count as its creator, and
/// `down` could remove a bridge that something else has set up.
fn recreate_bridge_of_other_user(
    ctx: &Context,
    service_record: Option<&ComposeServiceRecord>,
    name: &IfName,
) -> Result<()> {
    let old_claim = service_record.and_then(|service_record| service_record.bridge.as_ref());
    if old_claim.is_none_or(|claim| !claim.created) {
        bridge::repair::recreate_if_missing(ctx, name)?;
        netpipe_host::ownership::admit_bridge(ctx, name)?;
    }
    Ok(())
}

/// Builds the claim for the declared bridge, which says whether the bridge counts as created by
/// this service.
fn build_bridge_claim(
    ctx: &Context,
    existing: Option<&ComposeServiceRecord>,
    declared_bridge: &ProviderBridge,
) -> Result<BridgeClaim> {
    let name = &declared_bridge.link.name;
    // If the options do not name the kind of bridge and the name exists on the host, the existing
    // link decides.
    let ovs = match declared_bridge.link.kind {
        None if super::is_ifname_used_on_host(ctx, name)? => ovs_bridge::exists(ctx, name)?,
        _ => declared_bridge.is_ovs(),
    };
    let mut claim = BridgeClaim {
        name: name.clone(),
        ovs,
        created: false,
        index: UNKNOWN_INDEX,
    };

    // A missing bridge is about to be created for this service. For an existing one, it depends on
    // who created it.
    match super::find_claimed_bridge(ctx, &claim)? {
        None => claim.created = true,
        Some(observed) => {
            claim.index = observed.index;
            claim.created = counts_as_created_by_service(ctx, existing, &observed)?;
        }
    }
    Ok(claim)
}

/// Returns whether an existing bridge was created for the service `existing`, or was created
/// automatically for an attachment.
///
/// A bridge that was created automatically becomes permanent, as with `netpipe bridge add`, and
/// then counts as created by the service.
fn counts_as_created_by_service(
    ctx: &Context,
    existing: Option<&ComposeServiceRecord>,
    observed: &super::ObservedBridge,
) -> Result<bool> {
    if let Some(record) = existing
        && let Some(old_claim) = &record.bridge
        && is_bridge_created_by_service(ctx, record, old_claim, observed)?
    {
        return Ok(true);
    }
    Ok(observed.is_created_by_netpipe && !observed.is_permanent)
}

/// One run of `up`, after the service's record has been written.
struct UpOperation<'a> {
    ctx: &'a Context,
    /// The result so far. Its record is a working copy, which is not stored before the commit or
    /// the rollback.
    outcome: ComposeUpOutcome,
    /// The service's record as currently stored, for compare-and-swap.
    stored: ComposeServiceRecord,
}

impl<'a> UpOperation<'a> {
    fn new(ctx: &'a Context, record: ComposeServiceRecord) -> Self {
        Self {
            ctx,
            stored: record.clone(),
            outcome: ComposeUpOutcome {
                record,
                created: Vec::new(),
                changed: Vec::new(),
                removed: Vec::new(),
                addresses: Vec::new(),
                mtu: None,
            },
        }
    }

    /// Creates the declared objects, and then commits the record.
    fn create_and_commit(&mut self, declared: &DeclaredNetworkResources) -> Result<()> {
        fault_injection::inject_if_due("the reservation")?;
        self.create_objects(declared)?;
        self.ctx.interrupt.fail_if_interrupted()?;
        self.commit_record_and_addresses(declared)
    }

    fn create_objects(&mut self, declared: &DeclaredNetworkResources) -> Result<()> {
        if let Some(declared_bridge) = &declared.bridge {
            self.ensure_bridge(declared_bridge)?;
            self.check_interrupt()?;
        }
        if let Some((name, spec)) = &declared.network {
            if network::add(self.ctx, name, spec.clone())? {
                self.outcome.created.push(format!("network {name}"));
            }
            self.check_interrupt()?;
        }
        if let Some(spec) = &declared.tunnel {
            self.ensure_tunnel(spec)?;
            self.check_interrupt()?;
        }
        Ok(())
    }

    /// Fails if a signal has arrived. Called between the creation of two objects.
    fn check_interrupt(&self) -> Result<()> {
        fault_injection::inject_if_due("a part of a service")?;
        self.ctx.interrupt.fail_if_interrupted()
    }

    /// Creates or completes the service's bridge. An existing bridge that no Compose service
    /// created is only checked.
    fn ensure_bridge(&mut self, declared_bridge: &ProviderBridge) -> Result<()> {
        let Some(claim) = self.outcome.record.bridge.clone() else {
            return Ok(());
        };

        let observed = super::find_claimed_bridge(self.ctx, &claim)?;
        let other_services =
            super::list_other_active_services_on_host(self.ctx, &self.outcome.record)?;
        let is_created_by_compose = claim.created
            || other_services
                .iter()
                .filter_map(|other| other.bridge.as_ref())
                .any(|other_claim| other_claim.created && other_claim.name == claim.name);
        if !is_created_by_compose && let Some(observed) = &observed {
            return require_bridge_has_ips_and_ports(observed, declared_bridge);
        }

        let mut config = build_bridge_request(declared_bridge, claim.ovs)?;
        // Keep an existing bridge's MTU, because a tunnel may have lowered it.
        if observed.is_some() {
            config.mtu = None;
        }
        if bridge::add(self.ctx, &config)?.created {
            self.outcome.created.push(format!("bridge {}", claim.name));
        }

        // Look the bridge up again, because a bridge that was just created has a new index to
        // record.
        let index = super::find_claimed_bridge(self.ctx, &claim)?
            .map_or(UNKNOWN_INDEX, |observed| observed.index);
        if let Some(claim) = &mut self.outcome.record.bridge {
            claim.index = index;
        }
        Ok(())
    }

    fn ensure_tunnel(&mut self, spec: &TunnelSpec) -> Result<()> {
        let tunnels::TunnelAddOutcome { record, changed } =
            crate::guarded_host_tunnel::add_with_container_drop_rules(self.ctx, spec)?;
        if changed {
            self.outcome.created.push(format!("tunnel {}", spec.name));
        }

        self.outcome.mtu = Some(record.mtu);
        if let Some(claim) = &mut self.outcome.record.tunnel {
            claim.encap = Some(record.encap);
        }
        Ok(())
    }

    /// Marks the record active, and reserves and frees its addresses, in one transaction.
    fn commit_record_and_addresses(&mut self, declared: &DeclaredNetworkResources) -> Result<()> {
        // The committed record is the first to have the new options and the new network spec.
        let mut active_record = self.outcome.record.clone();
        active_record.state = RecordState::Active;
        active_record.edit = None;
        if let (Some(claim), Some((_, spec))) = (&mut active_record.network, &declared.network) {
            claim.spec.clone_from(spec);
        }
        active_record.raw_options.clone_from(&declared.raw_options);

        let registry = self.ctx.registry()?;
        loop {
            self.ctx.interrupt.fail_if_interrupted()?;
            let chosen = match &declared.network {
                Some((name, spec)) => AddressSelection::choose_for_service(
                    self.ctx,
                    &active_record,
                    name,
                    spec,
                    declared,
                )?,
                None => AddressSelection::default(),
            };

            let is_committed = registry.commit_compose_record(
                &self.stored,
                &active_record,
                &chosen.to_reserve,
                &chosen.to_free,
            )?;
            if !is_committed {
                // Another process took one of the addresses. The retry chooses a different one, or
                // rejects a fixed address.
                continue;
            }

            for (ip, _) in &chosen.to_reserve {
                self.outcome.created.push(format!("address {ip}"));
            }
            self.outcome.addresses = chosen.addresses;
            self.outcome.record = active_record;
            return Ok(());
        }
    }

    /// Removes the objects that this operation created, and returns the original error. A service
    /// that was already up keeps its objects, since it still declares them.
    fn roll_back(&self, running_record: Option<&ComposeServiceRecord>, error: Error) -> Error {
        match self.undo_changes(running_record) {
            Ok(reasons) => reasons.iter().fold(error, |error, reason| {
                error.with_hint(format!(
                    "the rollback was incomplete: {reason}; `netpipe gc` removes it once it is \
                     unused"
                ))
            }),
            Err(undo_error) => error.with_hint(format!(
                "not everything could be removed again ({undo_error}): run `netpipe gc`"
            )),
        }
    }

    /// Restores `running_record`, the record of a service that was up already, or else removes the
    /// service. Returns a message for each object that is still in use.
    fn undo_changes(&self, running_record: Option<&ComposeServiceRecord>) -> Result<Vec<String>> {
        let ctx = self.ctx.to_uninterruptible();
        let registry = ctx.registry()?;
        if let Some(running_record) = running_record {
            overwrite_record(&registry, running_record)?;
            return Ok(Vec::new());
        }

        // The service was not running before, so take it down as `down` would.
        let mut leaving = self.outcome.record.clone();
        if let Some(claim) = &mut leaving.bridge
            // A known index means that the bridge existed before, or that `ensure_bridge` has
            // finished.
            && claim.index != UNKNOWN_INDEX
        {
            // A bridge that was created for attachments, and has not been made permanent, still
            // belongs to them, so do not remove it.
            let observed = super::find_claimed_bridge(&ctx, claim)?;
            if observed.is_some_and(|bridge| !bridge.is_permanent) {
                claim.created = false;
            }
        }

        leaving.leaving = true;
        overwrite_record(&registry, &leaving)?;
        Ok(down::delete_unused_objects_and_record(&ctx, &leaving)?.still_in_use)
    }
}

/// Writes `record` whatever the store holds, by "rolling back" to the record itself.
fn overwrite_record(registry: &Registry<'_>, record: &ComposeServiceRecord) -> Result<()> {
    registry.roll_back_record(record, Some(record))
}

/// Rejects a bridge that no Compose service created if it lacks a declared address or port. netpipe
/// does not add them, because it could not undo the addition.
fn require_bridge_has_ips_and_ports(
    observed: &super::ObservedBridge,
    declared_bridge: &ProviderBridge,
) -> Result<()> {
    let name = &declared_bridge.link.name;
    let mut addresses = declared_bridge.addresses.iter().map(|address| address.ip);
    if let Some(ip) = addresses.find(|ip| !observed.addresses.contains(ip)) {
        return Err(Error::conflict(format!(
            "the bridge `{name}` already existed, and has no address {ip}"
        ))
        .with_hint(format!(
            "add it with `{}`, or specify another bridge",
            command!("ip address add", ip, "dev", name)
        )));
    }

    let has_port = |name: &str| observed.ports.iter().any(|port| port == name);
    let mut ports = declared_bridge.ports.iter();
    if let Some(port) = ports.find(|port| !has_port(port.as_str())) {
        return Err(Error::conflict(format!(
            "the bridge `{name}` already existed, and has no port `{port}`"
        ))
        .with_hint(format!(
            "add it with `{}`, or specify another bridge",
            command!("netpipe bridge port add", name, port)
        )));
    }
    Ok(())
}
