//! Writes a record for a stray link, from the host's journal or else from the kernel's state.

use ipnetwork::IpNetwork;

use super::{StrayLink, find_stray_links_on_host_and_one_netns, open_tenant_router};
use crate::attach::managed_network;
use netpipe_base::{Error, Result, command};
use netpipe_context::{Context, links};
use netpipe_lookup::NetnsSnapshot;
use netpipe_registry::nic_link::{NicSubinterfaceRecord, auto_vlan_owner_mark};
use netpipe_registry::record::{AttachmentId, AttachmentRecord};
use netpipe_registry::{attachment_list, keys};
use netpipe_spec::{IfName, LinkKind, NetworkName, PortVlanMode, VlanId};
use netpipe_sys::firewall::PortIngressTable;
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_sys::{bridge_vlan, ovsdb};
use netpipe_tenants::{ConvergeScope, lookup};

impl StrayLink {
    fn is_host_end(&self) -> bool {
        self.cookie.is_none()
    }

    /// Writes a record for this link, and returns the record. The link itself is not changed.
    ///
    /// Uses the record from the host's journal of store changes if there is one, and otherwise
    /// builds a record from the kernel's state. Writes nothing if the link is no longer stray.
    pub fn adopt_into_registry(&self, ctx: &Context) -> Result<AttachmentRecord> {
        let boot_id = ctx.boot_id()?;
        let journal_record = ctx
            .records
            .read_records_from_journal()
            .into_iter()
            .filter(|(key, _)| keys::parse_attachment_id(key).is_some())
            .filter_map(|(key, value)| attachment_list::decode_attachment(&key, &value).ok())
            .find(|record| record.owner_mark() == self.mark && record.boot_id == boot_id);
        let record = match journal_record {
            Some(record) => record,
            None => self.build_record_from_kernel(ctx)?,
        };

        let _locks = ctx.lock_target_and_peer(&record)?;
        // The link was found before the locks were taken, and another command may have recorded or
        // removed it since.
        let current_strays = find_stray_links_on_host_and_one_netns(ctx, self.cookie)?;
        if current_strays.iter().any(|stray| stray.mark == self.mark) {
            ctx.registry()?.adopt_attachment(&record)?;
            // Publish the record's ports again: a repair withdraws ports that have no record.
            netpipe_tenants::converge(ctx, ConvergeScope::Attachments(&[&record]))?;
        }
        Ok(record)
    }

    fn cannot_adopt_error(&self, reason: &str) -> Error {
        let name = &self.link.name;
        let remedy = match self.cookie {
            None => "`netpipe gc --force`".into(),
            Some(_) => format!("`{}` in its namespace", command!("ip link del", name)),
        };
        Error::failed(format!(
            "its record cannot be recreated, because {reason}: remove it with {remedy}, and \
             attach it again"
        ))
    }

    fn build_record_from_kernel(&self, ctx: &Context) -> Result<AttachmentRecord> {
        let owner = self.owner.as_ref();
        let owner =
            owner.ok_or_else(|| self.cannot_adopt_error("its alias does not name its owner"))?;
        let resolved_target = ctx.resolve_target(&owner.target, None);
        let resolved_target =
            resolved_target.map_err(|error| self.cannot_adopt_error(&error.to_string()))?;
        let (netns_state, _) = NetnsSnapshot::read(&resolved_target.netns, |_| Vec::new())?;

        let link_in_target = self.require_link_in_target(&netns_state, owner)?;

        let addresses = list_permanent_addresses(&netns_state, link_in_target);
        let gateways = list_default_gateways(&netns_state, link_in_target, &addresses);

        let (attach_point, network) = match self.detect_routed_network(ctx, &addresses)? {
            Some(detected) => detected,
            None => {
                let attach_point = self.detect_attach_point(ctx, owner)?;
                let network = infer_network(ctx, owner, &attach_point, &addresses)?;
                (attach_point, network)
            }
        };

        let host_end = self.is_host_end().then_some(&self.link);
        let mut record = AttachmentRecord {
            boot_id: ctx.boot_id()?.to_owned(),
            netns_cookie: netns_state.cookie,
            host_cookie: ctx.host_cookie,
            store: Some(ctx.store_id()?),
            container: resolved_target.container,
            engine: resolved_target.engine,
            sandbox: resolved_target.sandbox,
            vlan: attach_point.vlan.map(PortVlanMode::Access),
            nic: attach_point.nic,
            host_ifname: host_end.map(|host_end| host_end.name.parse()).transpose()?,
            host_mac: host_end.and_then(|host_end| host_end.mac),
            firewall: attach_point.kind == LinkKind::Bridge,
            network: Some(network.clone()),
            addresses,
            gateways,
            ..AttachmentRecord::from_existing_link(
                owner,
                attach_point.kind,
                &attach_point.link,
                link_in_target,
            )?
        };

        // The link has port security if its host end has an nftables ingress table.
        let table = record.host_ifname.as_ref().map(PortIngressTable);
        record.port_security = table.is_some_and(|table| table.is_present()).then_some(true);
        add_tenant_settings(ctx, &mut record, &network)?;
        Ok(record)
    }

    /// Returns the target's link that corresponds to this stray link: the stray link itself, or its
    /// veth peer if the stray link is on the host.
    fn require_link_in_target<'s>(
        &self,
        netns_state: &'s NetnsSnapshot,
        owner: &AttachmentId,
    ) -> Result<&'s Link> {
        let stray = &self.link;
        let belongs_to_stray = |target_link: &Link| {
            // A host end and its link in the target name each other as peers. Any other stray link
            // must be the target's link itself.
            if self.is_host_end() {
                stray.peer == Some(target_link.index) && target_link.peer == Some(stray.index)
            } else {
                self.cookie == Some(netns_state.cookie) && target_link.index == stray.index
            }
        };
        match netns_state.link(&owner.ifname) {
            Some(target_link) if belongs_to_stray(target_link) => Ok(target_link),
            _ => Err(self.cannot_adopt_error("it is not in the namespace that its alias names")),
        }
    }

    /// Returns the attach point and the network of this link if its peer is in a tenant's router.
    fn detect_routed_network(
        &self,
        ctx: &Context,
        addresses: &[IpNetwork],
    ) -> Result<Option<(DetectedAttachPoint, NetworkName)>> {
        let Some(port) = self.router_port_name() else {
            return Ok(None);
        };

        for tenant in lookup::list_tenants_with_router(ctx)? {
            let Some(mut router) = open_tenant_router(ctx, &tenant)? else {
                continue;
            };
            if links::find(&mut router.netlink, &port)?.is_none() {
                continue;
            }

            let has_address =
                |subnet: &IpNetwork| addresses.iter().any(|address| subnet.contains(address.ip()));
            let managed_networks = lookup::read_managed_networks(ctx)?;
            let mut networks = managed_networks.networks_of_tenant(&tenant);
            let Some((name, _)) =
                networks.find(|(_, spec)| spec.is_routed() && spec.subnets.iter().any(has_address))
            else {
                let reason = format!(
                    "no network of tenant `{tenant}` has its address, unless you add that again"
                );
                return Err(self.cannot_adopt_error(&reason));
            };

            let (link, _) = lookup::require_router_attach_point(ctx, Some(name))?;
            let attach_point =
                DetectedAttachPoint { kind: LinkKind::Routed, link, vlan: None, nic: None };
            return Ok(Some((attach_point, name.clone())));
        }
        Ok(None)
    }

    /// Returns what a link outside a tenant's router is plugged into: a bridge, a parent NIC, or
    /// nothing for a dummy.
    fn detect_attach_point(
        &self,
        ctx: &Context,
        owner: &AttachmentId,
    ) -> Result<DetectedAttachPoint> {
        let mut netlink = ctx.open_host_netlink()?;
        let links = links::list(&mut netlink)?;
        if self.is_host_end() {
            return self.detect_bridge_of_port(ctx, &mut netlink, &links);
        }
        if self.link.kind.as_deref() == Some("dummy") {
            return DetectedAttachPoint::new(LinkKind::Dummy, owner.ifname.as_str(), None);
        }
        self.detect_parent_nic(ctx, &links)
    }

    fn detect_bridge_of_port(
        &self,
        ctx: &Context,
        netlink: &mut NetlinkSocket,
        host_links: &[Link],
    ) -> Result<DetectedAttachPoint> {
        if let Some(bridge) = find_link_by_index(host_links, self.link.master)
            && bridge.is_bridge()
        {
            let vlans = bridge_vlan::get_port_vlans(netlink, self.link.index).unwrap_or_default();
            if !vlans.tagged.is_empty() {
                return Err(self.cannot_adopt_error("it is a trunk"));
            }
            // Every port is in the bridge's default VLAN unless told otherwise, so that VLAN is
            // recorded as no VLAN at all.
            let vlan = vlans.pvid.filter(|id| Some(*id) != bridge.default_pvid);
            return DetectedAttachPoint::new(LinkKind::Bridge, &bridge.name, vlan);
        }

        if ctx.has_ovs() {
            let bridges = ovsdb::list_bridges(&mut ctx.connect_ovsdb()?)?;
            for bridge in bridges {
                if let Some(port) = bridge.ports.iter().find(|port| port.name == self.link.name) {
                    let vlan = port.tag.and_then(VlanId::new);
                    return DetectedAttachPoint::new(LinkKind::Ovs, &bridge.name, vlan);
                }
            }
        }
        Err(self.cannot_adopt_error("it is not a port of a bridge"))
    }

    fn detect_parent_nic(&self, ctx: &Context, host_links: &[Link]) -> Result<DetectedAttachPoint> {
        let (Some(mode), Some(parent)) = (
            self.link.nic_mode,
            // For a macvlan or ipvlan, `peer` is the index of its parent.
            find_link_by_index(host_links, self.link.peer),
        ) else {
            return Err(self
                .cannot_adopt_error("the kernel does not report enough about this kind of link"));
        };

        let nic = NicSubinterfaceRecord {
            mode,
            sources: self.link.sources.clone(),
            svlan: None,
            parent: parent.name.parse()?,
            host_shim: false,
        };

        // If netpipe created the parent for `--vlan`, record the NIC below it and the VLAN id.
        let is_auto_vlan = parent.alias == Some(auto_vlan_owner_mark(Some(ctx.store_id()?)));
        let (name, vlan) = match (parent.vlan, find_link_by_index(host_links, parent.peer)) {
            (Some((id, _)), Some(lower_link)) if is_auto_vlan => (&lower_link.name, Some(id)),
            _ => (&parent.name, None),
        };
        Ok(DetectedAttachPoint {
            nic: Some(nic),
            ..DetectedAttachPoint::new(mode.link_kind(), name, vlan)?
        })
    }
}

fn list_permanent_addresses(netns_state: &NetnsSnapshot, link: &Link) -> Vec<IpNetwork> {
    netns_state
        .addresses_on_link(link.index)
        .filter(|address| !address.temporary)
        .map(|address| address.ip)
        .collect()
}

fn list_default_gateways(
    netns_state: &NetnsSnapshot,
    link: &Link,
    addresses: &[IpNetwork],
) -> Vec<std::net::IpAddr> {
    netns_state
        .routes
        .iter()
        .filter(|route| route.link == link.index && route.is_default())
        .filter_map(|route| route.gateway)
        .filter(|gateway| addresses.iter().any(|address| address.contains(*gateway)))
        .collect()
}

fn find_link_by_index(links: &[Link], index: Option<u32>) -> Option<&Link> {
    links.iter().find(|link| Some(link.index) == index)
}

fn add_tenant_settings(
    ctx: &Context,
    record: &mut AttachmentRecord,
    network: &NetworkName,
) -> Result<()> {
    let Some(spec) = ctx.registry()?.network(network)? else {
        return Ok(());
    };
    if spec.tenant.is_none() || !managed_network::is_on_gateway_link(record, &spec) {
        return Ok(());
    }

    managed_network::fill_tenant_and_router_port(record, Some(&spec))?;
    let default_route = managed_network::NetworkDefaultRouteMode::Add;
    managed_network::fill_routes_and_check_ports(record, Some(&spec), default_route)
}

struct DetectedAttachPoint {
    kind: LinkKind,
    link: IfName,
    vlan: Option<VlanId>,
    nic: Option<NicSubinterfaceRecord>,
}

impl DetectedAttachPoint {
    fn new(kind: LinkKind, link_name: &str, vlan: Option<VlanId>) -> Result<Self> {
        Ok(Self { kind, link: link_name.parse()?, vlan, nic: None })
    }
}

/// Guesses which network a stray link was in, from its first address.
///
/// The best evidence is a network in which that address is still recorded for `owner`. Next comes a
/// network on the same link and VLAN whose subnet contains the address, and last the link's default
/// network.
fn infer_network(
    ctx: &Context,
    owner: &AttachmentId,
    attach_point: &DetectedAttachPoint,
    addresses: &[IpNetwork],
) -> Result<NetworkName> {
    let registry = ctx.registry()?;
    let default_network =
        NetworkName::default_network_name_for_link(&attach_point.link, attach_point.vlan);
    let Some(ip) = addresses.first().map(IpNetwork::ip) else {
        return Ok(default_network);
    };

    let mut network_with_subnet = None;
    for space in registry.link_address_spaces(&attach_point.link, attach_point.vlan)? {
        if let Some(address_record) = registry.address_record(&space, ip)?
            && address_record.owner.as_ref() == Some(owner)
        {
            return Ok(address_record.actual_network.unwrap_or(space));
        }
        if let Some(spec) = registry.network(&space)?
            && spec.subnets.iter().any(|subnet| subnet.contains(ip))
        {
            network_with_subnet = Some(space);
        }
    }
    Ok(network_with_subnet.unwrap_or(default_network))
}
