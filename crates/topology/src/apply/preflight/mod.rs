//! Resolves and validates a topology file for this host, before `netpipe apply` changes anything.
//!
//! It makes the choices that the file leaves to netpipe, such as a managed network's subnet, and
//! replaces links' alternative names with the *primary* names that records use. The checks of the
//! individual commands run here first, against the records as they will be after the apply, so that a
//! conflict does not leave the file half applied. The problems are reported together.

mod attachments;
mod networks;

use std::collections::BTreeMap;

use super::snapshot::HostRecordsSnapshot;
use super::{ApplyOptions, PruneMode, prune};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_host::recorded_loops;
use netpipe_spec::topology::{AttachmentItem, FileProblems, NetworkItem};
use netpipe_spec::{IfName, LinkArg, NetworkName, NetworkSpec, TargetArg, Topology};

/// A topology whose links have their primary names, and whose networks have all subnets, gateways
/// and VLANs chosen.
#[derive(Debug)]
pub struct ResolvedTopology {
    topology: Topology,
    /// The stored networks from which the topology's networks were completed.
    known_networks: BTreeMap<NetworkName, NetworkSpec>,
}

impl ResolvedTopology {
    pub fn topology(&self) -> &Topology {
        &self.topology
    }

    pub fn attachment_count(&self) -> usize {
        self.topology.attachments.len()
    }

    /// Fails if a network has changed since it was resolved, because applying it would undo that.
    pub(super) fn check_networks_unchanged(&self, now: &HostRecordsSnapshot<'_>) -> Result<()> {
        for NetworkItem { name, request, .. } in &self.topology.networks {
            if let Some((known, stored)) = self.known_networks.get(name).zip(now.find_network(name))
                && stored.spec != *known
                && stored.spec != request.spec
            {
                let message = format!("another process has changed network `{name}`");
                return Err(Error::failed(message).with_hint("try again"));
            }
        }
        Ok(())
    }
}

/// Resolves a topology for this host. Returns the resolved topology, or the problems in the file as
/// the inner error.
///
/// # Errors
/// Fails if the store or the kernel cannot be read, or if the options do not fit the file.
pub fn resolve_and_validate(
    ctx: &Context,
    mut topology: Topology,
    options: &ApplyOptions,
) -> Result<Result<ResolvedTopology, FileProblems>> {
    if !topology.tunnels.is_empty() {
        let _snapshot = ctx.records.take_snapshot()?;
        for item in &mut topology.tunnels {
            item.spec =
                netpipe_host::tunnel::hosts::update_request_to_current_host_ips(ctx, &item.spec)?;
        }
    }
    resolve_topology_keeping_peer_ips(ctx, topology, options)
}

fn resolve_topology_keeping_peer_ips(
    ctx: &Context,
    topology: Topology,
    options: &ApplyOptions,
) -> Result<Result<ResolvedTopology, FileProblems>> {
    require_name_for_prune(&topology, options)?;
    let ctx = &super::context_with_topology_as_owner(ctx, &topology, options);

    // Wait for running changes: a rollback could take back a setting that this request finds in place.
    if !ctx.records.purpose().is_read_only() {
        for item in &topology.networks {
            drop(ctx.lock_network(&item.name)?);
        }
    }

    let mut resolved = ResolvedTopology {
        topology: resolve_link_altnames(ctx, topology)?,
        known_networks: BTreeMap::new(),
    };
    resolve_attachment_targets(ctx, &mut resolved.topology)?;
    if !needs_preflight_checks(ctx, &resolved.topology)? {
        return Ok(Ok(resolved));
    }

    // Discard the warnings of the checks, because the plan or the apply reads the records again and
    // repeats them.
    let earlier_warnings = ctx.take_warnings();
    let problems = complete_networks_and_check(ctx, &mut resolved, options)?;
    let _ = ctx.take_warnings();
    for warning in earlier_warnings {
        ctx.warn(warning);
    }

    ctx.interrupt.fail_if_interrupted()?;
    Ok(if problems.is_empty() { Ok(resolved) } else { Err(problems) })
}

/// Resolves a topology that comes from no file, and reports only its first problem.
pub(crate) fn resolve_fileless_topology(
    ctx: &Context,
    topology: Topology,
    options: &ApplyOptions,
) -> Result<ResolvedTopology> {
    resolve_topology_keeping_peer_ips(ctx, topology, options)?.map_err(|problems| {
        let first = problems.into_sorted().into_iter().next();
        first.map_or_else(|| Error::usage("invalid options"), |problem| problem.error)
    })
}

/// Replaces the targets that are Compose services, or the bare word `host`, with what they mean on
/// this host.
fn resolve_attachment_targets(ctx: &Context, topology: &mut Topology) -> Result<()> {
    for item in &mut topology.attachments {
        item.request.target = ctx.resolve_compose_service(&item.request.target)?;
    }

    // In an attachment with `wait`, the word `host` stays a container's name, because only a
    // container can be waited for.
    for item in &mut topology.attachments {
        if item.is_host_word && item.wait.is_none() {
            item.request.target = ctx.resolve_target_arg(&TargetArg::HostWord)?;
        }
    }
    Ok(())
}

fn complete_networks_and_check(
    ctx: &Context,
    resolved: &mut ResolvedTopology,
    options: &ApplyOptions,
) -> Result<FileProblems> {
    let _snapshot = ctx.records.take_snapshot()?;
    let topology = &mut resolved.topology;
    let mut problems = FileProblems::default();
    let host_records = HostRecordsSnapshot::read(ctx, topology, options)?;
    for (name, record) in &host_records.networks {
        resolved.known_networks.insert(name.clone(), record.spec.clone());
    }
    let to_prune = prune::select_objects_to_prune(&host_records)?;
    topology.networks =
        networks::fill_in_subnets_vlans_and_gateways(&host_records, &to_prune, &mut problems);

    check_tunnels_create_no_layer2_loop(ctx, topology, &resolved.known_networks, &mut problems);

    // A snapshot includes the topology, so the completed networks need a new snapshot.
    let host_records = HostRecordsSnapshot::read(ctx, topology, options)?;
    attachments::check_networks_and_ports(&host_records, &to_prune, &mut problems)?;
    Ok(problems)
}

/// Checks the file's tunnels against the VLANs that it gives to the fabric.
fn check_tunnels_create_no_layer2_loop(
    ctx: &Context,
    topology: &Topology,
    stored: &BTreeMap<NetworkName, NetworkSpec>,
    problems: &mut FileProblems,
) {
    let networks = topology.networks.iter();
    let mut networks = Vec::from_iter(networks.map(|item| (&item.name, &item.request.spec)));
    networks.retain(|(name, spec)| {
        recorded_loops::change_puts_new_vlan_on_fabric(stored.get(*name), spec)
    });
    if networks.is_empty() || ctx.local_fabric_overlay_config().is_none() {
        return;
    }
    for item in &topology.tunnels {
        // A tunnel that cannot be planned fails later, with its own error.
        let Some(record) = netpipe_host::tunnel::predict_record(ctx, &item.spec) else {
            continue;
        };
        let result =
            recorded_loops::reject_tunnel_loop_with_planned_networks(ctx, record, &networks);
        problems.ok_or_record_problem(
            item.position,
            &format!("tunnels.{}", item.spec.name),
            result,
        );
    }
}

/// Returns whether the file needs the checks of networks and attachments. A network with a VLAN does,
/// because no other may have that VLAN.
fn needs_preflight_checks(ctx: &Context, topology: &Topology) -> Result<bool> {
    let needs_choices = |NetworkItem { request, .. }: &NetworkItem| {
        request.spec.is_managed()
            || request.is_partial
            || request.auto_vlan
            || request.spec.vlan.is_some()
    };
    let needs_gateway = |AttachmentItem { request, .. }: &AttachmentItem| {
        !request.publish.is_empty()
            || request.metric.is_some()
            || !request.access_lists().is_empty()
            || !request.services.is_empty()
    };
    if topology.networks.iter().any(needs_choices) || topology.attachments.iter().any(needs_gateway)
    {
        return Ok(true);
    }

    let registered = ctx.registry()?.networks()?;
    Ok(registered.iter().any(|(name, spec)| {
        let item = topology.networks.iter().find(|item| item.name == *name);
        spec.is_managed() || item.is_some_and(|item| item.request.spec != *spec)
    }))
}

/// Fails for `--prune` on a file without a name. That option removes the objects that this topology
/// owns, and they are recognised by its name.
fn require_name_for_prune(topology: &Topology, options: &ApplyOptions) -> Result<()> {
    if options.prune == PruneMode::Own && topology.name.is_none() {
        return Err(Error::usage("--prune requires the topology's name, and the file has none")
            .with_hint(
                "add one, such as `name: shop`, before you apply the file for the first time",
            )
            .with_hint(
                "--prune=all removes everything that is not in the file, including objects \
                     that other commands created",
            ));
    }
    Ok(())
}

/// Replaces alternative link names with the links' primary names, which records use.
fn resolve_link_altnames(ctx: &Context, mut topology: Topology) -> Result<Topology> {
    let links = links::list(&mut ctx.open_host_netlink()?)?;
    for link in &links {
        ctx.records.link_names.insert_link_altnames_into_cache(link);
    }

    if links.iter().all(|link| link.altnames.is_empty()) {
        return Ok(topology);
    }
    for name in host_link_names_mut(&mut topology) {
        *name = ctx.canonical_link_name(name)?;
    }
    Ok(topology)
}

fn host_link_names_mut(topology: &mut Topology) -> Vec<&mut IfName> {
    let mut names = Vec::new();
    let networks = topology.networks.iter_mut();
    names.extend(networks.filter_map(|item| {
        let spec = &mut item.request.spec;
        spec.bridge.as_mut().or(spec.parent.as_mut())
    }));

    for bridge in &mut topology.bridges {
        names.push(&mut bridge.name);
        names.extend(bridge.ports.iter_mut().map(|port| &mut port.name));
    }

    let tunnels = topology.tunnels.iter_mut();
    names.extend(tunnels.filter_map(|item| item.spec.bridge.as_mut()));
    let vlans = topology.vlans.iter_mut();
    names.extend(vlans.flat_map(|item| [&mut item.bridge, &mut item.port]));

    for item in &mut topology.attachments {
        if let LinkArg::Link(link) = &mut item.link {
            names.extend([&mut link.name, &mut item.request.link.name]);
        }
    }
    names
}
