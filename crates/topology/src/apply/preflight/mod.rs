//! Settles a file on this host before anything changes: makes the choices that it leaves to netpipe, and finds
//! its conflicts over subnets, VLANs and ports. The checks are those of the commands, against the records as the
//! file will have left them.

mod attachments;
mod networks;

use super::snapshot::HostRecordsSnapshot;
use super::{ApplyOptions, PruneMode, prune};
use netpipe_base::{Error, Result};
use netpipe_context::{Context, links};
use netpipe_spec::topology::{AttachmentItem, FileProblems, NetworkItem};
use netpipe_spec::{IfName, LinkArg, TargetArg, Topology};
use netpipe_tenants::ipam::network_update::change_affects_attachments;

/// A topology with the kernel's names of links, whose networks leave nothing open.
#[derive(Debug)]
pub struct ResolvedTopology(pub(super) Topology);

impl ResolvedTopology {
    pub fn topology(&self) -> &Topology {
        &self.0
    }

    /// The number of its attachments.
    pub fn attachment_count(&self) -> usize {
        self.0.attachments.len()
    }
}

/// Returns the settled topology, or its mistakes.
///
/// # Errors
/// If store or kernel do not answer, or the options do not fit the file.
pub fn resolve_and_validate(
    ctx: &Context,
    topology: Topology,
    options: &ApplyOptions,
) -> Result<Result<ResolvedTopology, FileProblems>> {
    require_name_for_prune(&topology, options)?;
    let ctx = &super::context_with_topology_as_owner(ctx, &topology);
    let mut topology = resolve_link_altnames(ctx, topology)?;
    for item in &mut topology.attachments {
        item.request.target = ctx.resolve_compose_service(&item.request.target)?;
    }
    // An attachment that waits for its target means a container.
    let all = topology.attachments.iter_mut();
    for item in all.filter(|item| item.is_host_word && item.wait.is_none()) {
        item.request.target = ctx.resolve_target_arg(&TargetArg::HostWord)?;
    }
    if no_managed_or_changed_network_involved(ctx, &topology)? {
        return Ok(Ok(ResolvedTopology(topology)));
    }
    // The survey of the plan or of the apply repeats this one's warnings.
    let warnings = ctx.take_warnings();
    let mut problems = FileProblems::default();
    let survey = HostRecordsSnapshot::read(ctx, &topology, options)?;
    let leaving = prune::select_objects_to_prune(&survey)?;
    topology.networks =
        networks::fill_in_subnets_vlans_and_gateways(&survey, &leaving, &mut problems);
    let survey = HostRecordsSnapshot::read(ctx, &topology, options)?;
    attachments::check_networks_and_ports(&survey, &leaving, &mut problems)?;
    let _ = ctx.take_warnings();
    warnings.into_iter().for_each(|warning| ctx.warn(warning));
    ctx.interrupt.fail_if_interrupted()?;
    Ok(if problems.is_empty() {
        Ok(ResolvedTopology(topology))
    } else {
        Err(problems)
    })
}

/// Whether there is nothing to choose, no served network to conflict with, and no network whose members must follow.
fn no_managed_or_changed_network_involved(ctx: &Context, topology: &Topology) -> Result<bool> {
    let is_open = |item: &NetworkItem| item.request.spec.is_managed() || item.request.auto_vlan;
    let needs_gateway = |AttachmentItem { request, .. }: &AttachmentItem| {
        !request.publish.is_empty()
            || request.metric.is_some()
            || !request.access_lists().is_empty()
            || !request.services.is_empty()
    };
    if topology.networks.iter().any(is_open) || topology.attachments.iter().any(needs_gateway) {
        return Ok(false);
    }
    let known = ctx.registry()?.networks()?;
    Ok(!known.iter().any(|(name, spec)| {
        let item = topology.networks.iter().find(|item| item.name == *name);
        spec.is_managed()
            || item.is_some_and(|item| change_affects_attachments(spec, &item.request.spec))
    }))
}

fn require_name_for_prune(topology: &Topology, options: &ApplyOptions) -> Result<()> {
    if options.prune == PruneMode::Own && topology.name.is_none() {
        return Err(
            Error::usage("--prune needs the topology's name, and the file has none")
                .with_hint(
                    "add one, such as `name: shop`, before you apply the file for the first time",
                )
                .with_hint(
                    "--prune=all removes everything that is not in the file, including objects \
                     that other commands created",
                ),
        );
    }
    Ok(())
}

/// Replaces alternative link names with the kernel's names, which records use.
fn resolve_link_altnames(ctx: &Context, mut topology: Topology) -> Result<Topology> {
    let links = links::list(&mut ctx.open_host_netlink()?)?;
    links
        .iter()
        .for_each(|link| ctx.records.link_names.insert_link(link));
    if links.iter().all(|link| link.other_names.is_empty()) {
        return Ok(topology);
    }
    for name in mut_refs_to_host_ifnames_in_file(&mut topology) {
        *name = ctx.canonical_link_name(name)?;
    }
    Ok(topology)
}

/// All names of host links in a file.
fn mut_refs_to_host_ifnames_in_file(topology: &mut Topology) -> Vec<&mut IfName> {
    let mut all = Vec::new();
    let networks = topology.networks.iter_mut();
    all.extend(networks.filter_map(|item| item.request.spec.bridge.as_mut()));
    for bridge in &mut topology.bridges {
        all.push(&mut bridge.name);
        all.extend(bridge.ports.iter_mut().map(|port| &mut port.name));
    }
    let tunnels = topology.tunnels.iter_mut();
    all.extend(tunnels.filter_map(|item| item.spec.bridge.as_mut()));
    let vlans = topology.vlans.iter_mut();
    all.extend(vlans.flat_map(|item| [&mut item.bridge, &mut item.port]));
    for item in &mut topology.attachments {
        if let LinkArg::Link(link) = &mut item.link {
            all.extend([&mut link.name, &mut item.request.link.name]);
        }
    }
    all
}
