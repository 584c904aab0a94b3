//! Facts that many drafts share: the attachments' link, and the networks.

use std::rc::Rc;

use crate::link::nic;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::locks::HostLinksByName;
use netpipe_host::bridge::vlan_filtering;
use netpipe_lookup::attach_point::{AttachPoint, ExistingOrMissingBridge};
use netpipe_registry::segment::NamedNetworkSpecs;
use netpipe_spec::{AttachRequest, LinkSpec, NetworkName, NetworkSpec};
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_tenants::ipam::network;

/// The host's link for a request, and the firewall rules that a bridge lacks.
#[derive(Debug, Clone)]
pub struct AttachPointAndMissingRules {
    pub attach_point: AttachPoint,
    pub rules: Vec<BridgeAcceptRule>,
}

impl AttachPointAndMissingRules {
    /// Resolves a request's link. `known` is the result of an earlier look-up by name. The result
    /// is valid while that link is locked.
    fn resolve(
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &AttachRequest,
        known: Option<Option<Link>>,
    ) -> Result<Self> {
        let attach_point = nic::resolve_request_attach_point(ctx, host, request, known)?;
        request.validated_nic_mode(attach_point.kind())?;
        if request.port_vlan().is_some() {
            vlan_filtering::check_can_enable(host, &attach_point, request.vlan_filtering)?;
        }
        let rules = match &attach_point {
            AttachPoint::Bridge(bridge) if !request.no_firewall => {
                firewall::missing_bridge_accept_rules(bridge.name(), bridge.nf_call_flags())?
            }
            _ => Vec::new(),
        };
        Ok(Self {
            attach_point,
            rules,
        })
    }

    /// A segment that needs no firewall rules.
    pub fn without_firewall_rules(attach_point: AttachPoint) -> Self {
        Self {
            attach_point,
            rules: Vec::new(),
        }
    }

    pub fn is_on_nic(&self) -> bool {
        matches!(self.attach_point, AttachPoint::OnNic(_))
    }
}

/// A snapshot that drafts share: the networks, and each link looked up once.
#[derive(Default)]
pub struct HostLinksAndNetworks {
    pub networks: Rc<NamedNetworkSpecs>,
    /// Networks whose records only a newer netpipe can read.
    unreadable: Vec<NetworkName>,
    /// The links that were looked up already.
    links: HostLinksByName,
    segments: Vec<(LinkSpec, [bool; 3], AttachPointAndMissingRules)>,
}

/// The options that a segment depends on.
fn request_to_link_cache_key(request: &AttachRequest) -> [bool; 3] {
    [
        request.no_firewall,
        request.port_vlan().is_some(),
        request.vlan_filtering,
    ]
}

impl HostLinksAndNetworks {
    /// A snapshot with these networks and no links yet.
    pub fn from_networks(networks: Vec<(NetworkName, NetworkSpec)>) -> Self {
        Self {
            networks: networks.into(),
            ..Self::default()
        }
    }

    pub fn read(ctx: &Context, links: HostLinksByName) -> Result<Self> {
        let mut common = Self {
            links,
            ..Self::default()
        };
        let mut networks = Vec::new();
        for (name, record) in ctx.registry()?.network_record_results()? {
            match record {
                Ok(record) => {
                    let is_other = |bridge| ctx.records.link_names.is_altname(bridge);
                    let spec = if record.spec.bridge.as_ref().is_some_and(is_other) {
                        network::resolve_bridge_altname(ctx, record.spec)?
                    } else {
                        record.spec
                    };
                    networks.push((name, spec));
                }
                Err(_) => common.unreadable.push(name),
            }
        }
        common.networks = networks.into();
        Ok(common)
    }

    /// Takes this for the segment of a request, whose link does not exist yet.
    pub fn insert_planned_link(
        &mut self,
        request: &AttachRequest,
        segment: AttachPointAndMissingRules,
    ) {
        self.segments.push((
            request.link.clone(),
            request_to_link_cache_key(request),
            segment,
        ));
    }

    /// `AttachPointAndMissingRules::resolve`, cached.
    pub fn resolve_link_cached(
        &mut self,
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &AttachRequest,
    ) -> Result<AttachPointAndMissingRules> {
        let switches = request_to_link_cache_key(request);
        let mut known = self.segments.iter();
        let known = known.find(|(link, on, _)| *link == request.link && *on == switches);
        if let Some((.., segment)) = known {
            return Ok(segment.clone());
        }
        let found = self.links.get(&request.link.name).cloned();
        let segment = AttachPointAndMissingRules::resolve(ctx, host, request, found)?;
        self.warn_if_firewall_blocks(ctx, request, &segment);
        self.segments
            .push((request.link.clone(), switches, segment.clone()));
        Ok(segment)
    }

    /// Looks for obstacles where some are likely: for a bridge's first port, after a reload of
    /// iptables, and beside another firewall. Other attachments pay for one question to the kernel.
    fn warn_if_firewall_blocks(
        &self,
        ctx: &Context,
        request: &AttachRequest,
        segment: &AttachPointAndMissingRules,
    ) {
        let AttachPoint::Bridge(bridge) = &segment.attach_point else {
            return;
        };
        let name = bridge.name();
        let leases = request.wants_lease_for_family(true);
        let is_used = matches!(bridge, ExistingOrMissingBridge::Existing(link) if link.carrier);
        let is_likely = || {
            let is_settled = is_used && segment.rules.is_empty() && !leases;
            !is_settled || firewall::has_tables_besides_iptables_and_engines().unwrap_or(false)
        };
        if request.no_firewall || !is_likely() {
            return;
        }
        let networks = self.networks.iter().map(|(_, spec)| spec);
        let networks = networks.filter(|spec| spec.bridge.as_ref() == Some(&request.link.name));
        let given = request.static_addresses().map(|address| address.ip);
        let subnets: Vec<_> = given
            .chain(networks.flat_map(|spec| spec.subnets.clone()))
            .collect();
        netpipe_host::firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_bridge(name, &subnets)?;
            if leases {
                survey.check_dhcp(name)
            } else {
                Ok(())
            }
        });
    }

    pub fn network_by_name(&self, name: Option<&NetworkName>) -> Result<Option<NetworkSpec>> {
        if let Some(name) = name.filter(|name| self.unreadable.contains(name)) {
            return Err(Error::failed(format!(
                "the record of the network `{name}` cannot be read"
            ))
            .with_hint("a newer netpipe may have written it: use that one here too"));
        }
        let mut all = self.networks.iter();
        let found = all.find(|(one, _)| Some(one) == name);
        Ok(found.map(|(_, spec)| spec.clone()))
    }
}
