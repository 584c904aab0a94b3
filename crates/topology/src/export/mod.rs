//! Implements `netpipe export`, which writes this host's setup as a file for `netpipe apply`.
//! Applying it on this host changes nothing, and applying it on an empty host reproduces the
//! objects.
//!
//! A setting that netpipe would choose again, such as a derived MAC, is omitted, because it would
//! clutter the file and be pinned. Bridges that were created on demand, and links that a container
//! engine manages, are left out too.

mod attachments;
mod bridges;
mod tunnels;

use std::collections::{BTreeMap, HashMap};

use attachments::{attachment_to_yaml, read_inheritable_mtus, target_to_yaml_key};
use bridges::{linux_bridge_to_yaml, needs_bridge_entry, ovs_bridge_to_yaml, port_vlans_to_yaml};
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_host::bridge::{self, ovs_bridge};
use netpipe_host::ovs_port_owner::is_netpipe_bridge;
use netpipe_host::tunnel::ovs_tunnel;
use netpipe_plan::mtu::DEFAULT_MTU;
use netpipe_registry::bridge::BridgeRecord;
use netpipe_registry::keys;
use netpipe_registry::record::PERMANENT_BRIDGE_OWNER_MARK;
use netpipe_spec::topology::{MappingBuilder, YamlOutputNode};
use netpipe_spec::{IfName, NetworkAddOptions, TopologyName};
use tunnels::tunnel_to_yaml;

/// Builds the file's sections, and keeps track of the topologies to which the exported objects
/// belong.
struct Exporter<'a> {
    ctx: &'a Context,
    /// The only topology to export. `None` exports all objects.
    topology_filter: Option<&'a TopologyName>,
    /// The topology of each object exported so far, or `None` for an object without a topology.
    exported_topologies: Vec<Option<TopologyName>>,
}

/// Exports all objects, or only the objects of the topology `topology_filter`.
pub fn host_state_to_topology_yaml(
    ctx: &Context,
    topology_filter: Option<&TopologyName>,
) -> Result<YamlOutputNode> {
    let _snapshot = ctx.records.take_snapshot()?;
    let mut exporter = Exporter { ctx, topology_filter, exported_topologies: Vec::new() };

    let networks = exporter.build_networks_yaml_section()?;
    let bridges = exporter.build_bridges_yaml_section()?;
    let mut vlans = exporter.build_vlans_yaml_section()?;
    let tunnels = exporter.build_tunnels_yaml_section(&mut vlans)?;
    let attachments = exporter.build_attachments_yaml_section()?;

    let is_empty = [&networks, &bridges, &tunnels, &vlans, &attachments]
        .iter()
        .all(|section| section.is_empty());
    if let Some(name) = topology_filter
        && is_empty
    {
        return Err(Error::not_found(format!("no object belongs to the topology `{name}`"))
            .with_hint("without --name, export writes all objects"));
    }

    let mut file = MappingBuilder::new();
    file.add_value("version", 1);

    // If all exported objects came from one topology, the file gets that name even without
    // `--name`.
    let name = topology_filter.or_else(|| exporter.topology_shared_by_exported_objects());
    file.add_optional("name", name);

    file.add_section("networks", networks);
    file.add_section("bridges", bridges);
    file.add_section("tunnels", tunnels);
    file.add_section("vlans", vlans);
    file.add_section("attachments", attachments);
    Ok(file.into())
}

impl Exporter<'_> {
    /// Counts an object that belongs to `topology` as exported, if the filter admits it. Returns
    /// whether it did.
    fn track_for_export_if_filter_matches(&mut self, topology: Option<&TopologyName>) -> bool {
        let is_selected = self.topology_filter.is_none() || self.topology_filter == topology;
        if is_selected {
            self.exported_topologies.push(topology.cloned());
        }
        is_selected
    }

    fn topology_shared_by_exported_objects(&self) -> Option<&TopologyName> {
        let (first, others) = self.exported_topologies.split_first()?;
        if others.iter().all(|other| other == first) { first.as_ref() } else { None }
    }

    fn build_networks_yaml_section(&mut self) -> Result<MappingBuilder> {
        let mut section = MappingBuilder::new();
        for (name, record) in self.ctx.registry()?.network_records()? {
            if !self.track_for_export_if_filter_matches(record.topology.as_ref()) {
                continue;
            }
            let mut network = MappingBuilder::new();
            network.add_options(&NetworkAddOptions::from(record.spec));
            section.add_node(name, network.into());
        }
        Ok(section)
    }

    fn build_bridges_yaml_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        // The bridges are listed from the kernel below. Their records only add which topology each
        // belongs to. Records that cannot be read are skipped.
        let topology_by_bridge: HashMap<IfName, TopologyName> = ctx
            .registry()?
            .list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?
            .into_iter()
            .flatten()
            .filter_map(|record| Some((record.name, record.topology?)))
            .collect();

        for linux_bridge in bridge::list(ctx)? {
            // A bridge whose name netpipe would reject must belong to another program.
            let Ok(name) = linux_bridge.link.name.parse::<IfName>() else {
                continue;
            };
            if !needs_bridge_entry(ctx, &name, &linux_bridge)? {
                continue;
            }
            if self.track_for_export_if_filter_matches(topology_by_bridge.get(&name)) {
                let entry = linux_bridge_to_yaml(ctx, &name, &linux_bridge)?;
                section.add_node(&name, entry.into());
            }
        }

        if ctx.has_ovs() {
            for state in ovs_bridge::list(ctx)? {
                let Ok(name) = state.bridge.name.parse::<IfName>() else {
                    continue;
                };
                let is_permanent = state.bridge.owner_mark() == Some(PERMANENT_BRIDGE_OWNER_MARK);
                if !is_netpipe_bridge(&state.bridge) || !is_permanent {
                    continue;
                }
                if self.track_for_export_if_filter_matches(topology_by_bridge.get(&name)) {
                    section.add_node(&name, ovs_bridge_to_yaml(ctx, &name, &state)?.into());
                }
            }
        }
        Ok(section)
    }

    /// Builds the `vlans` section from the recorded VLANs of bridge ports. Warns about VLANs that
    /// are left out because they have no record, or their port has left the bridge.
    fn build_vlans_yaml_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        let records = ctx
            .registry()?
            .list_records::<BridgeRecord>(&keys::one_host_bridges_prefix(&ctx.host))?;

        for (_, port, vlans) in netpipe_host::vlan::list_unrecorded_port_vlans(ctx)? {
            ctx.warn(format!(
                "left out: VLANs of `{port}` that no `vlan add` has recorded: {vlans}"
            ));
        }

        for record in records.into_iter().flatten() {
            if !record.port_vlans.is_empty() {
                self.add_port_vlans_of_bridge(&mut section, &record)?;
            }
        }
        Ok(section)
    }

    fn add_port_vlans_of_bridge(
        &mut self,
        section: &mut MappingBuilder,
        record: &BridgeRecord,
    ) -> Result<()> {
        let mut link_names = Vec::new();
        if let Some(linux_bridge) = bridge::find(self.ctx, &record.name)? {
            link_names.extend(linux_bridge.ports.into_iter().map(|port| port.name));
            link_names.push(linux_bridge.link.name);
        }

        for port_vlans in &record.port_vlans {
            if !link_names.iter().any(|name| name == port_vlans.port.as_str()) {
                self.ctx.warn(format!(
                    "left out: the VLANs of `{}`, which is no longer a port of `{}`",
                    port_vlans.port, record.name
                ));
                continue;
            }
            if self.track_for_export_if_filter_matches(port_vlans.topology.as_ref()) {
                section.add_node(
                    &port_vlans.port,
                    port_vlans_to_yaml(&record.name, &port_vlans.edits),
                );
            }
        }
        Ok(())
    }

    /// Builds the `tunnels` section. VLAN settings that a tunnel's `trunk` key cannot express are
    /// added to `vlans_section` instead.
    fn build_tunnels_yaml_section(
        &mut self,
        vlans_section: &mut MappingBuilder,
    ) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let mut section = MappingBuilder::new();
        let unrecorded_ovs_tunnels = ovs_tunnel::list_unrecorded(ctx)?.into_iter().map(Ok);
        let records = ctx.registry()?.list_tunnels_with_decode_errors()?;

        for result in records.into_iter().chain(unrecorded_ovs_tunnels) {
            let record = match result {
                Ok(record) if record.removing => continue,
                Ok(record) => record,
                Err((_, error)) => {
                    ctx.warn(format!("left out: {error}"));
                    continue;
                }
            };
            if !self.track_for_export_if_filter_matches(record.topology.as_ref()) {
                continue;
            }

            section.add_node(&record.name, tunnel_to_yaml(&record).into());
            let needs_vlans_entry = !record.vlans.is_empty() && record.vlans.as_trunk().is_none();
            if needs_vlans_entry && let Some(bridge) = &record.bridge {
                vlans_section.add_node(&record.name, port_vlans_to_yaml(bridge, &record.vlans));
            }
        }
        Ok(section)
    }

    fn build_attachments_yaml_section(&mut self) -> Result<MappingBuilder> {
        let ctx = self.ctx;
        let registry = ctx.registry()?;
        let attachments = registry.attachments()?;
        for unreadable in &attachments.unreadable {
            ctx.warn(format!("left out: {unreadable}"));
        }

        let networks = registry.networks()?;
        let mtus = read_inheritable_mtus(ctx)?;

        let mut attachments_by_target: BTreeMap<String, Vec<YamlOutputNode>> = BTreeMap::new();
        for record in attachments.records {
            let is_engine_link = record.engine_network.is_some();
            if record.detaching || is_engine_link {
                continue;
            }
            if !self.track_for_export_if_filter_matches(record.topology.as_ref()) {
                continue;
            }

            let attachment = attachment_to_yaml(ctx, &record, &networks, &mtus)?;
            let target_entry =
                attachments_by_target.entry(target_to_yaml_key(ctx, &record.owner.target)?);
            target_entry.or_default().push(attachment.into());
        }

        let mut section = MappingBuilder::new();
        for (target_entry, list) in attachments_by_target {
            section.add_node(target_entry, YamlOutputNode::List(list));
        }
        Ok(section)
    }
}
