//! Creates the objects of a Compose service.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use super::{down, is_bridge_created_by_service};
use crate::ipam::network;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_exec::fault_injection;
use netpipe_host::address::{AddressRequesterKind, ip_and_mac_in_use};
use netpipe_host::bridge::{self, DesiredBridgeConfig, ovs_bridge};
use netpipe_host::tunnel as tunnels;
use netpipe_registry::compose::{
    BridgeClaim, ComposeServiceRecord, NetworkAndIp, NetworkClaim, TunnelClaim,
};
use netpipe_registry::record::{RECORD_VERSION, RecordState};
use netpipe_registry::{Registry, pool};
use netpipe_spec::{
    ComposeName, DeclaredNetworkResources, NetworkName, NetworkSpec, ProviderBridge, TunnelSpec,
};

#[derive(Debug)]
pub struct ComposeUpOutcome {
    pub record: ComposeServiceRecord,
    pub made: Vec<String>,
    pub changed: Vec<String>,
    pub removed: Vec<String>,
    /// The reserved addresses with their labels, in the order of the request.
    pub addresses: Vec<(Option<String>, IpAddr)>,
    /// The tunnel's MTU.
    pub mtu: Option<u32>,
}

/// Creates the missing objects, and rolls back on failure. The caller holds the lock.
pub(super) fn create_missing_network_objects(
    ctx: &Context,
    known: Option<&ComposeServiceRecord>,
    project: &ComposeName,
    service: &ComposeName,
    wanted: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    let was_up = known.is_some_and(|old| old.state == RecordState::Active && !old.leaving);
    let mut record = restore_bridge_and_build_record(ctx, known, project, service, wanted)?;
    if let Some(known) = known.filter(|_| was_up) {
        // The record keeps the old options until all new objects exist.
        record.asked.clone_from(&known.asked);
    }
    if known != Some(&record) {
        ctx.registry()?.upsert_record(known, &record)?;
    }
    let mut work = UpOperation::new(ctx, record);
    match work.create_and_commit(wanted, was_up) {
        Ok(()) => {
            if let (Some(bridge), Some((_, spec))) = (&wanted.bridge, &wanted.network)
                && wanted.addresses.iter().any(|it| it.ip.is_none())
            {
                let segment =
                    netpipe_registry::segment::Segment::new(&bridge.link.name, wanted.vlan);
                netpipe_host::ipam_warning::warn_if_tunnel_peers_may_reuse_ip(ctx, &segment, spec);
            }
            Ok(work.outcome)
        }
        Err(error) => Err(work.roll_back(known.filter(|_| was_up), error)),
    }
}

/// Creates the objects that an edit adds, and commits the edit. The caller undoes a failure.
pub(super) fn create_objects_and_commit_edit(
    ctx: &Context,
    known: &ComposeServiceRecord,
    wanted: &DeclaredNetworkResources,
) -> Result<ComposeUpOutcome> {
    let mut record = ComposeServiceRecord {
        asked: known.asked.clone(),
        edit: known.edit.clone(),
        ..restore_bridge_and_build_record(ctx, Some(known), &known.project, &known.service, wanted)?
    };
    // The undo takes the order of the network's lists from its claim, because the options are sorted.
    if let Some((claim, former)) = record.network.as_mut().zip(known.network.as_ref()) {
        claim.spec.clone_from(&former.spec);
    }
    ctx.registry()?.update_record(known, &record)?;

    let mut work = UpOperation::new(ctx, record);
    work.create_and_commit(wanted, true).map(|()| work.outcome)
}

pub(super) fn build_bridge_request(
    asked: &ProviderBridge,
    ovs: bool,
) -> Result<DesiredBridgeConfig> {
    let item = asked.options.clone().into_bridge_item(&asked.link)?;
    Ok(DesiredBridgeConfig {
        ovs,
        compose: true,
        ..DesiredBridgeConfig::from(&item)
    })
}

/// Builds the pending record, whose claims say which objects are to be created.
fn restore_bridge_and_build_record(
    ctx: &Context,
    known: Option<&ComposeServiceRecord>,
    project: &ComposeName,
    service: &ComposeName,
    wanted: &DeclaredNetworkResources,
) -> Result<ComposeServiceRecord> {
    let mut record = ComposeServiceRecord {
        version: RECORD_VERSION,
        host: ctx.host.clone(),
        project: project.clone(),
        service: service.clone(),
        // A service that was leaving comes up like a new one.
        state: match known {
            Some(known) if !known.leaving => known.state,
            _ => RecordState::Pending,
        },
        leaving: false,
        boot_id: ctx.boot_id()?.to_owned(),
        host_cookie: ctx.host_cookie,
        asked: wanted.asked.clone(),
        edit: None,
        bridge: None,
        network: None,
        tunnel: None,
    };
    if let Some(asked) = &wanted.bridge {
        record.bridge = Some(restore_bridge_and_build_claim(ctx, known, asked)?);
    }
    if let Some((name, spec)) = &wanted.network {
        let claim = known.and_then(|known| known.network.as_ref());
        let name = name.clone();
        let spec = spec.clone();
        let made = network::find(ctx, &name)?.is_none() || claim.is_some_and(|claim| claim.made);
        record.network = Some(NetworkClaim { name, spec, made });
    }
    if let Some(spec) = &wanted.tunnel {
        let claim = known.and_then(|known| known.tunnel.as_ref());
        if claim.is_none() && wanted.network.is_some() {
            tunnels::reject_tagged_only_trunk(ctx, spec)?;
        }
        record.tunnel = Some(build_tunnel_claim(ctx, claim, spec)?);
    }
    Ok(record)
}

fn build_tunnel_claim(
    ctx: &Context,
    known: Option<&TunnelClaim>,
    spec: &TunnelSpec,
) -> Result<TunnelClaim> {
    Ok(TunnelClaim {
        name: spec.name.clone(),
        made: known.is_some_and(|claim| claim.made) || tunnels::find(ctx, &spec.name)?.is_none(),
        encap: known.and_then(|claim| claim.encap.clone()),
    })
}

fn restore_bridge_and_build_claim(
    ctx: &Context,
    known: Option<&ComposeServiceRecord>,
    asked: &ProviderBridge,
) -> Result<BridgeClaim> {
    let name = &asked.link.name;
    // Somebody else's bridge does not become the service's because a reboot has removed it.
    let was_made = known
        .and_then(|known| known.bridge.as_ref())
        .is_some_and(|claim| claim.made);
    if !was_made {
        bridge::repair::recreate_if_missing(ctx, name)?;
    }

    let ovs = match asked.link.kind {
        None if super::is_ifname_used_on_host(ctx, name)? => ovs_bridge::exists(ctx, name)?,
        _ => asked.is_ovs(),
    };
    let mut claim = BridgeClaim {
        name: name.clone(),
        ovs,
        made: false,
        index: 0,
    };
    let Some(found) = super::find_claimed_bridge(ctx, &claim)? else {
        claim.made = true;
        return Ok(claim);
    };
    claim.index = found.index;
    let was = known.and_then(|known| Some((known, known.bridge.as_ref()?)));
    let own = match was {
        Some((record, claim)) => is_bridge_created_by_service(ctx, record, claim, &found)?,
        None => false,
    };
    // An automatic bridge becomes permanent, as with `bridge add`.
    claim.made = own || (found.ours && !found.stays);
    Ok(claim)
}

struct UpOperation<'a> {
    ctx: &'a Context,
    outcome: ComposeUpOutcome,
    /// The record as it is in the store.
    stored: ComposeServiceRecord,
}

impl<'a> UpOperation<'a> {
    fn new(ctx: &'a Context, record: ComposeServiceRecord) -> Self {
        Self {
            ctx,
            stored: record.clone(),
            outcome: ComposeUpOutcome {
                record,
                made: Vec::new(),
                changed: Vec::new(),
                removed: Vec::new(),
                addresses: Vec::new(),
                mtu: None,
            },
        }
    }

    fn create_and_commit(&mut self, wanted: &DeclaredNetworkResources, was_up: bool) -> Result<()> {
        fault_injection::inject_if_due("the reservation")?;
        self.create_objects(wanted)?;
        self.ctx.interrupt.fail_if_interrupted()?;
        self.commit_record_and_addresses(wanted)?;
        // A service that was already up has no rollback after the commit.
        if was_up {
            Ok(())
        } else {
            fault_injection::inject_if_due("the commit")
        }
    }

    fn create_objects(&mut self, wanted: &DeclaredNetworkResources) -> Result<()> {
        if let Some(asked) = &wanted.bridge {
            self.ensure_bridge(asked)?;
            self.check_interrupt()?;
        }
        if let Some((name, spec)) = &wanted.network {
            if network::add(self.ctx, name, spec.clone())? {
                self.outcome.made.push(format!("network {name}"));
            }
            self.check_interrupt()?;
        }
        if let Some(spec) = &wanted.tunnel {
            self.ensure_tunnel(spec)?;
            self.check_interrupt()?;
        }
        Ok(())
    }

    /// The point between two objects at which a signal is handled.
    fn check_interrupt(&self) -> Result<()> {
        fault_injection::inject_if_due("a part of a service")?;
        self.ctx.interrupt.fail_if_interrupted()
    }

    fn ensure_bridge(&mut self, asked: &ProviderBridge) -> Result<()> {
        let Some(claim) = self.outcome.record.bridge.clone() else {
            return Ok(());
        };
        let found = super::find_claimed_bridge(self.ctx, &claim)?;
        let others = super::list_other_active_services_on_host(self.ctx, &self.outcome.record)?;
        let of_compose = claim.made
            || others
                .iter()
                .filter_map(|other| other.bridge.as_ref())
                .any(|its| its.made && its.name == claim.name);
        if let Some(found) = found.as_ref().filter(|_| !of_compose) {
            return require_bridge_has_ips_and_ports(found, asked);
        }
        let mut wanted = build_bridge_request(asked, claim.ovs)?;
        // A tunnel may have lowered an existing bridge's MTU.
        wanted.mtu.take_if(|_| found.is_some());
        if bridge::add(self.ctx, &wanted)?.made {
            self.outcome.made.push(format!("bridge {}", claim.name));
        }
        let index = super::find_claimed_bridge(self.ctx, &claim)?.map_or(0, |found| found.index);
        if let Some(claim) = &mut self.outcome.record.bridge {
            claim.index = index;
        }
        Ok(())
    }

    fn ensure_tunnel(&mut self, spec: &TunnelSpec) -> Result<()> {
        let tunnels::TunnelAddOutcome { record, made } =
            crate::guarded_host_tunnel::add_with_container_drop_rules(self.ctx, spec)?;
        if made {
            self.outcome.made.push(format!("tunnel {}", spec.name));
        }
        self.outcome.mtu = Some(record.mtu);
        if let Some(claim) = &mut self.outcome.record.tunnel {
            claim.encap = Some(record.encap);
        }
        Ok(())
    }

    /// Marks the record active, and reserves and frees its addresses, in one transaction.
    fn commit_record_and_addresses(&mut self, wanted: &DeclaredNetworkResources) -> Result<()> {
        let mut done = self.outcome.record.clone();
        done.state = RecordState::Active;
        done.edit = None;
        if let Some((claim, (_, spec))) = done.network.as_mut().zip(wanted.network.as_ref()) {
            claim.spec.clone_from(spec);
        }
        done.asked.clone_from(&wanted.asked);
        let registry = self.ctx.registry()?;
        loop {
            self.ctx.interrupt.fail_if_interrupted()?;
            let chosen = match &wanted.network {
                Some((name, spec)) => {
                    AddressSelection::choose_for_service(self.ctx, &done, name, spec, wanted)?
                }
                None => AddressSelection::default(),
            };
            if registry.commit_compose_record(&self.stored, &done, &chosen.new, &chosen.free)? {
                let new = chosen.new.iter();
                self.outcome
                    .made
                    .extend(new.map(|(ip, _)| format!("address {ip}")));
                self.outcome.addresses = chosen.all;
                self.outcome.record = done;
                return Ok(());
            }
            // Another process took an address. The retry chooses another, or refuses a fixed one.
        }
    }

    /// Removes what was created, and returns the original error. A service that was already up
    /// keeps its objects, since it still requests them.
    fn roll_back(&self, before: Option<&ComposeServiceRecord>, error: Error) -> Error {
        let undo = || {
            let ctx = self.ctx.to_uninterruptible();
            let registry = ctx.registry()?;
            let mut leaving = self.outcome.record.clone();
            if let Some(before) = before {
                return registry
                    .roll_back_record(before, Some(before))
                    .map(|()| Vec::new());
            }
            if let Some(claim) = leaving.bridge.as_mut().filter(|claim| claim.index != 0) {
                // A bridge that was there and is still automatic belongs to its attachments.
                claim.made &=
                    super::find_claimed_bridge(&ctx, claim)?.is_none_or(|found| found.stays);
            }
            leaving.leaving = true;
            registry.roll_back_record(&leaving, Some(&leaving))?;
            down::delete_unused_objects_and_record(&ctx, &leaving).map(|outcome| outcome.stays)
        };
        match undo() {
            Ok(stays) => stays.iter().fold(error, |error, stays| {
                error.with_hint(format!(
                    "not all was taken back: {stays}; `netpipe gc` removes it once it is unused"
                ))
            }),
            Err(second) => error.with_hint(format!(
                "not everything could be removed again ({second}): run `netpipe gc`"
            )),
        }
    }
}

/// The addresses chosen for a service.
#[derive(Default)]
struct AddressSelection {
    /// All addresses with their labels, in the order of the request.
    all: Vec<(Option<String>, IpAddr)>,
    /// The addresses to reserve, each with its note.
    new: Vec<(NetworkAndIp, String)>,
    free: Vec<NetworkAndIp>,
}

/// The bridge's own addresses and the given ones.
fn addresses_excluded_from_auto(wanted: &DeclaredNetworkResources) -> Vec<IpAddr> {
    let on_bridge = wanted.bridge.iter().flat_map(|bridge| &bridge.addresses);
    let on_bridge = on_bridge.map(|address| address.ip.ip());
    let fixed = wanted.addresses.iter().filter_map(|one| one.ip);
    on_bridge.chain(fixed).collect()
}

impl AddressSelection {
    fn choose_for_service(
        ctx: &Context,
        record: &ComposeServiceRecord,
        name: &NetworkName,
        spec: &NetworkSpec,
        wanted: &DeclaredNetworkResources,
    ) -> Result<Self> {
        let registry = &ctx.registry()?;
        let mut held = registry.compose_reservations(record, name)?;
        let mut chosen = Self::default();
        let fixed: Vec<IpAddr> = wanted.addresses.iter().filter_map(|one| one.ip).collect();
        let mut used = addresses_excluded_from_auto(wanted);
        used.extend(ip_and_mac_in_use::list_host_and_gateway_ips(
            ctx,
            &mut ctx.open_host_netlink()?,
        )?);
        for one in &wanted.addresses {
            let fits = |(ip, label): &(IpAddr, Option<String>)| {
                let same = one.ip.map_or(!fixed.contains(ip), |wanted| wanted == *ip);
                *label == one.label && same
            };
            let known = held.iter().position(fits).map(|at| held.swap_remove(at).0);
            let ip = match (known, one.ip) {
                (Some(ip), _) => ip,
                (None, Some(ip)) => reclaim_and_require_ip_free(ctx, record, name, spec, ip)?,
                (None, None) => find_free_address(registry, name, spec, &used)?,
            };
            if known.is_none() {
                let note = record.reservation_note(one.label.as_deref());
                chosen.new.push((NetworkAndIp::new(name, ip), note));
            }
            used.push(ip);
            chosen.all.push((one.label.clone(), ip));
        }
        // An address whose label changed is overwritten, not freed.
        held.retain(|(ip, _)| !chosen.new.iter().any(|(key, _)| key.ip == *ip));
        let free = held.into_iter().map(|(ip, _)| NetworkAndIp::new(name, ip));
        chosen.free = free.collect();
        Ok(chosen)
    }
}

fn find_free_address(
    registry: &Registry<'_>,
    name: &NetworkName,
    spec: &NetworkSpec,
    used: &[IpAddr],
) -> Result<IpAddr> {
    let mut beside = registry.network_address_spaces(name)?;
    beside.retain(|space| space != name);
    let pool = pool::AddressPool {
        beside: &beside,
        ..pool::AddressPool::new(name, spec, used)
    };
    let free = pool.find_free_addresses(registry, 0)?;
    let none = || Error::conflict(format!("network `{name}` has no free address"));
    free.first().map(IpNetwork::ip).ok_or_else(none)
}

/// Returns the address unless another owner has it.
fn reclaim_and_require_ip_free(
    ctx: &Context,
    record: &ComposeServiceRecord,
    name: &NetworkName,
    spec: &NetworkSpec,
    ip: IpAddr,
) -> Result<IpAddr> {
    // Its own reservation in another address space of the segment counts as taken too: it is in use,
    // or another change frees it.
    let held = ctx.registry()?.address_record(name, ip)?;
    if held.is_none_or(|held| record.reservation_label(&held).is_none()) {
        network::reclaim_and_require_ips_free(
            ctx,
            name,
            Some(spec),
            AddressRequesterKind::Service,
            &[ip],
        )?;
    }
    Ok(ip)
}

/// Refuses a foreign bridge that lacks a requested property, because netpipe could not undo adding
/// it.
fn require_bridge_has_ips_and_ports(
    found: &super::ObservedBridge,
    asked: &ProviderBridge,
) -> Result<()> {
    let name = &asked.link.name;
    let mut addresses = asked.addresses.iter().map(|address| address.ip);
    if let Some(ip) = addresses.find(|ip| !found.addresses.contains(ip)) {
        return Err(Error::conflict(format!(
            "the bridge `{name}` was there before and has no address {ip}"
        ))
        .with_hint(format!(
            "add it with `ip address add {ip} dev {name}`, or specify another bridge"
        )));
    }
    let mut ports = asked.ports.iter();
    if let Some(port) = ports.find(|port| !found.ports.iter().any(|has| has == port.as_str())) {
        return Err(Error::conflict(format!(
            "the bridge `{name}` was there before and has no port `{port}`"
        ))
        .with_hint(format!(
            "add it with `netpipe bridge port add {name} {port}`, or specify another bridge"
        )));
    }
    Ok(())
}
