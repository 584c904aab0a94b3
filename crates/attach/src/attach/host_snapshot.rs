//! Caches what has been read about the host while several attach requests are planned: the
//! networks, and each attach point, so that a firewall warning about it is worked out only once.

use std::rc::Rc;

use ipnetwork::IpNetwork;

use crate::link::nic;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::locks::HostLinksByName;
use netpipe_host::bridge::{mtu_limits, vlan_filtering};
use netpipe_lookup::attach_point::{AttachPoint, RequestedBridge};
use netpipe_plan::mtu::MtuLimits;
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{AttachRequest, LinkSpec, NetworkName, NetworkSpec};
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_tenants::ipam::network;

#[derive(Default)]
pub struct HostSnapshot {
    pub networks: Rc<NamedNetworkSpecs>,
    /// The networks whose records cannot be decoded, for example because a newer netpipe wrote
    /// them.
    unreadable: Vec<NetworkName>,
    links: HostLinksByName,
    attach_points: Vec<(AttachPointKey, ResolvedAttachPoint)>,
}

impl HostSnapshot {
    pub fn from_networks(networks: Rc<NamedNetworkSpecs>) -> Self {
        Self { networks, ..Self::default() }
    }

    /// `links` are the host links that the caller has already looked up.
    pub fn read(ctx: &Context, links: HostLinksByName) -> Result<Self> {
        let mut snapshot = Self { links, ..Self::default() };

        let mut networks = Vec::new();
        for (name, record) in ctx.registry()?.list_networks_with_decode_errors()? {
            match record {
                Ok(record) => {
                    networks.push((name, with_bridge_altname_resolved(ctx, record.spec)?));
                }
                Err(_) => snapshot.unreadable.push(name),
            }
        }

        snapshot.networks = networks.into();
        Ok(snapshot)
    }

    /// Caches the attach point of a request whose link does not exist yet.
    pub fn cache_planned_attach_point(
        &mut self,
        request: &AttachRequest,
        resolved_point: ResolvedAttachPoint,
    ) {
        self.attach_points.push((AttachPointKey::new(request), resolved_point));
    }

    /// On a cache miss, also warns if a firewall blocks the bridge.
    pub fn resolve_link_cached(
        &mut self,
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &AttachRequest,
    ) -> Result<ResolvedAttachPoint> {
        let cache_key = AttachPointKey::new(request);
        let cached = self.attach_points.iter().find(|(key, _)| *key == cache_key);
        if let Some((_, resolved_point)) = cached {
            return Ok(resolved_point.clone());
        }

        let earlier_lookup = self.links.get(&request.link.name).cloned();
        let resolved_point = ResolvedAttachPoint::resolve(ctx, host, request, earlier_lookup)?;
        self.warn_if_firewall_blocks(ctx, request, &resolved_point);
        // An attach point on a NIC includes the request's VLAN links, and the key has no VLAN IDs.
        if !resolved_point.is_on_nic() {
            self.attach_points.push((cache_key, resolved_point.clone()));
        }
        Ok(resolved_point)
    }

    /// Warns about firewall rules that would block the bridge's traffic. The full check runs only
    /// where blocking is likely. In other cases this costs one kernel query.
    fn warn_if_firewall_blocks(
        &self,
        ctx: &Context,
        request: &AttachRequest,
        resolved_point: &ResolvedAttachPoint,
    ) {
        let AttachPoint::Bridge(bridge) = &resolved_point.attach_point else {
            return;
        };

        if request.no_firewall
            || !is_firewall_likely_to_block_bridge(request, bridge, &resolved_point.rules)
        {
            return;
        }

        let name = bridge.name();
        let wants_dhcp = request.wants_ipv4_lease();
        let subnets = self.list_subnets_on_bridge(request);
        netpipe_host::firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_bridge(name, &subnets)?;
            if wants_dhcp { survey.check_dhcp(name) } else { Ok(()) }
        });
    }

    fn list_subnets_on_bridge(&self, request: &AttachRequest) -> Vec<IpNetwork> {
        let mut subnets: Vec<_> = request.static_addresses().map(|address| address.ip).collect();
        for (_, spec) in self.networks.iter() {
            if spec.bridge.as_ref() == Some(&request.link.name) {
                subnets.extend(&spec.subnets);
            }
        }
        subnets
    }

    /// Returns `None` if no such network is registered, and fails if its record cannot be read.
    pub fn network_by_name(&self, name: Option<&NetworkName>) -> Result<Option<NetworkSpec>> {
        if let Some(name) = name.filter(|name| self.unreadable.contains(name)) {
            return Err(Error::failed(format!(
                "the record of the network `{name}` cannot be read"
            ))
            .with_hint("a newer netpipe may have written it: upgrade netpipe on this host"));
        }

        let network = self.networks.iter().find(|(candidate, _)| Some(candidate) == name);
        Ok(network.map(|(_, spec)| spec.clone()))
    }
}

fn with_bridge_altname_resolved(ctx: &Context, spec: NetworkSpec) -> Result<NetworkSpec> {
    if let Some(bridge) = &spec.bridge
        && ctx.records.link_names.is_altname(bridge)
    {
        return network::resolve_bridge_altname(ctx, spec);
    }
    Ok(spec)
}

/// Returns whether the full firewall check is worth its time. netpipe's accept rules are missing
/// after an iptables reload, for example.
fn is_firewall_likely_to_block_bridge(
    request: &AttachRequest,
    bridge: &RequestedBridge,
    missing_rules: &[BridgeAcceptRule],
) -> bool {
    let has_carrier = matches!(bridge, RequestedBridge::Existing(link) if link.carrier);
    !has_carrier
        || !missing_rules.is_empty()
        || request.wants_ipv4_lease()
        || firewall::has_tables_besides_iptables_and_engines().unwrap_or(false)
}

#[derive(Debug, Clone)]
pub struct ResolvedAttachPoint {
    pub attach_point: AttachPoint,
    pub rules: Vec<BridgeAcceptRule>,
    pub mtu_limits: MtuLimits,
}

impl ResolvedAttachPoint {
    /// `earlier_lookup` is `None` if the link has not been looked up by name, and `Some(None)` if
    /// the lookup found nothing. Its result stays valid while the link is locked.
    fn resolve(
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &AttachRequest,
        earlier_lookup: Option<Option<Link>>,
    ) -> Result<Self> {
        let attach_point = nic::resolve_request_attach_point(ctx, host, request, earlier_lookup)?;
        // Reject a `--mode` that does not fit this kind of attach point.
        request.validated_nic_mode(attach_point.kind())?;
        if request.port_vlan().is_some() {
            vlan_filtering::check_can_enable(host, &attach_point, request.vlan_filtering)?;
        }

        let rules = match &attach_point {
            AttachPoint::Bridge(bridge) if !request.no_firewall => {
                firewall::missing_bridge_accept_rules(
                    bridge.name(),
                    bridge.bridge_netfilter_call_flags(),
                )?
            }
            _ => Vec::new(),
        };
        Ok(Self {
            mtu_limits: mtu_limits::read_for_new_link(ctx, host, &attach_point)?,
            attach_point,
            rules,
        })
    }

    pub fn without_firewall_rules(attach_point: AttachPoint) -> Self {
        Self {
            mtu_limits: MtuLimits::from_attach_point(&attach_point),
            attach_point,
            rules: Vec::new(),
        }
    }

    pub fn is_on_nic(&self) -> bool {
        matches!(self.attach_point, AttachPoint::OnNic(_))
    }
}

/// The parts of a request by which its resolved link is cached. The VLAN ID, the NIC mode and the
/// network are not among them.
#[derive(PartialEq)]
struct AttachPointKey {
    link: LinkSpec,
    no_firewall: bool,
    has_vlan: bool,
    vlan_filtering: bool,
}

impl AttachPointKey {
    fn new(request: &AttachRequest) -> Self {
        Self {
            link: request.link.clone(),
            no_firewall: request.no_firewall,
            has_vlan: request.port_vlan().is_some(),
            vlan_filtering: request.vlan_filtering,
        }
    }
}
