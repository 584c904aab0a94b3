//! Caches the host state that several attachment drafts share: the resolved attach points and the
//! registered networks. An *attach point* is the object on this host that a request's link refers
//! to, such as a bridge or a NIC.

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

/// The attach point of a request, and the firewall rules that are missing for it if it is a bridge.
#[derive(Debug, Clone)]
pub struct AttachPointAndMissingRules {
    pub attach_point: AttachPoint,
    pub rules: Vec<BridgeAcceptRule>,
}

impl AttachPointAndMissingRules {
    /// Resolves a request's link. `cached_link` is the result of an earlier lookup by name, or
    /// `None` if there was no lookup. A cached result stays valid while the link is locked.
    fn resolve(
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &AttachRequest,
        cached_link: Option<Option<Link>>,
    ) -> Result<Self> {
        let attach_point = nic::resolve_request_attach_point(ctx, host, request, cached_link)?;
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

    /// Wraps an attach point that needs no firewall rules.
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

/// The host state that attachment drafts share: the registered networks, and a cache of resolved
/// links.
#[derive(Default)]
pub struct HostLinksAndNetworks {
    pub networks: Rc<NamedNetworkSpecs>,
    /// The networks whose records cannot be decoded, for example because a newer netpipe wrote
    /// them.
    unreadable: Vec<NetworkName>,
    /// The host links that have already been looked up by name.
    links: HostLinksByName,
    /// The attach points that have already been resolved.
    attach_points: Vec<(AttachPointKey, AttachPointAndMissingRules)>,
}

/// The parts of a request that affect how its link is resolved.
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

impl HostLinksAndNetworks {
    /// Creates a snapshot with the given networks and no cached links.
    pub fn from_networks(networks: Vec<(NetworkName, NetworkSpec)>) -> Self {
        Self {
            networks: networks.into(),
            ..Self::default()
        }
    }

    /// Reads the registered networks from the store. `links` are the host links that the caller has
    /// already looked up.
    pub fn read(ctx: &Context, links: HostLinksByName) -> Result<Self> {
        let mut snapshot = Self {
            links,
            ..Self::default()
        };

        let mut networks = Vec::new();
        for (name, record) in ctx.registry()?.network_record_results()? {
            match record {
                Ok(record) => {
                    let is_altname = |bridge| ctx.records.link_names.is_altname(bridge);
                    let spec = if record.spec.bridge.as_ref().is_some_and(is_altname) {
                        network::resolve_bridge_altname(ctx, record.spec)?
                    } else {
                        record.spec
                    };
                    networks.push((name, spec));
                }
                Err(_) => snapshot.unreadable.push(name),
            }
        }

        snapshot.networks = networks.into();
        Ok(snapshot)
    }

    /// Caches `resolved_link` as the attach point of a request whose link does not exist yet.
    pub fn insert_planned_link(
        &mut self,
        request: &AttachRequest,
        resolved_link: AttachPointAndMissingRules,
    ) {
        self.attach_points
            .push((AttachPointKey::new(request), resolved_link));
    }

    /// Resolves a request's link like `AttachPointAndMissingRules::resolve`, and caches the result.
    /// On a cache miss, also warns if a firewall blocks the bridge.
    pub fn resolve_link_cached(
        &mut self,
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &AttachRequest,
    ) -> Result<AttachPointAndMissingRules> {
        let cache_key = AttachPointKey::new(request);
        let cached = self.attach_points.iter().find(|(key, _)| *key == cache_key);
        if let Some((_, resolved_link)) = cached {
            return Ok(resolved_link.clone());
        }

        let cached_link = self.links.get(&request.link.name).cloned();
        let resolved_link = AttachPointAndMissingRules::resolve(ctx, host, request, cached_link)?;
        self.warn_if_firewall_blocks(ctx, request, &resolved_link);
        self.attach_points.push((cache_key, resolved_link.clone()));
        Ok(resolved_link)
    }

    /// Warns about firewall rules that would block the bridge's traffic. The full check runs only
    /// where blocking is likely: for a bridge without carrier, when netpipe's accept rules are
    /// missing (as after an iptables reload), with DHCP, or if the host has another firewall. In
    /// other cases this costs one kernel query.
    fn warn_if_firewall_blocks(
        &self,
        ctx: &Context,
        request: &AttachRequest,
        resolved_link: &AttachPointAndMissingRules,
    ) {
        let AttachPoint::Bridge(bridge) = &resolved_link.attach_point else {
            return;
        };

        let name = bridge.name();
        let wants_dhcp = request.wants_ipv4_lease();
        let has_carrier = matches!(bridge, ExistingOrMissingBridge::Existing(link) if link.carrier);
        let is_blocking_likely = || {
            let is_known_to_work = has_carrier && resolved_link.rules.is_empty() && !wants_dhcp;
            !is_known_to_work
                || firewall::has_tables_besides_iptables_and_engines().unwrap_or(false)
        };
        if request.no_firewall || !is_blocking_likely() {
            return;
        }

        let network_subnets = self
            .networks
            .iter()
            .map(|(_, spec)| spec)
            .filter(|spec| spec.bridge.as_ref() == Some(&request.link.name))
            .flat_map(|spec| spec.subnets.clone());
        let subnets: Vec<_> = request
            .static_addresses()
            .map(|address| address.ip)
            .chain(network_subnets)
            .collect();
        netpipe_host::firewall_check::warn_of_blocking_rules(ctx, |survey| {
            survey.check_bridge(name, &subnets)?;
            if wants_dhcp {
                survey.check_dhcp(name)
            } else {
                Ok(())
            }
        });
    }

    /// Returns the spec of the registered network `name`, or `None` if there is no such network.
    /// Fails if the network's record cannot be read.
    pub fn network_by_name(&self, name: Option<&NetworkName>) -> Result<Option<NetworkSpec>> {
        if let Some(name) = name.filter(|name| self.unreadable.contains(name)) {
            return Err(Error::failed(format!(
                "the record of the network `{name}` cannot be read"
            ))
            .with_hint("a newer netpipe may have written it: upgrade netpipe on this host"));
        }

        let network = self
            .networks
            .iter()
            .find(|(candidate, _)| Some(candidate) == name);
        Ok(network.map(|(_, spec)| spec.clone()))
    }
}
