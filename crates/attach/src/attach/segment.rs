//! Facts that many drafts share: the attachments' link, and the networks.

use std::rc::Rc;

use crate::link::nic;
use netpipe_base::{Error, Result};
use netpipe_context::Context;
use netpipe_context::locks::Links;
use netpipe_host::bridge::filtering;
use netpipe_registry::segment::Networks;
use netpipe_resolve::host::{AttachPoint, Bridge};
use netpipe_spec::{Attachment, LinkSpec, NetworkName, NetworkSpec};
use netpipe_sys::firewall::{self, BridgeRule};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;
use netpipe_tenants::ipam::network;

/// The host's link for a request, and the firewall rules that a bridge lacks.
#[derive(Debug, Clone)]
pub struct Segment {
    pub attach_point: AttachPoint,
    pub rules: Vec<BridgeRule>,
}

impl Segment {
    /// Resolves a request's link. `known` is the result of an earlier look-up by name. The result
    /// is valid while that link is locked.
    fn of(
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &Attachment,
        known: Option<Option<Link>>,
    ) -> Result<Self> {
        let attach_point = nic::attach_point_of(ctx, host, request, known)?;
        request.mode_for(attach_point.kind())?;
        if request.port_vlan().is_some() {
            filtering::check(host, &attach_point, request.vlan_filtering)?;
        }
        let rules = match &attach_point {
            AttachPoint::Bridge(bridge) if !request.no_firewall => {
                firewall::needed(bridge.name(), bridge.nf_call())?
            }
            _ => Vec::new(),
        };
        Ok(Self {
            attach_point,
            rules,
        })
    }

    /// A segment that needs no firewall rules.
    pub fn bare(attach_point: AttachPoint) -> Self {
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
pub struct Common {
    pub networks: Rc<Networks>,
    /// Networks whose records only a newer netpipe can read.
    unreadable: Vec<NetworkName>,
    /// The links that were looked up already.
    links: Links,
    segments: Vec<(LinkSpec, [bool; 3], Segment)>,
}

/// The options that a segment depends on.
fn switches(request: &Attachment) -> [bool; 3] {
    [
        request.no_firewall,
        request.port_vlan().is_some(),
        request.vlan_filtering,
    ]
}

impl Common {
    /// A snapshot with these networks and no links yet.
    pub fn of(networks: Vec<(NetworkName, NetworkSpec)>) -> Self {
        Self {
            networks: networks.into(),
            ..Self::default()
        }
    }

    pub fn read(ctx: &Context, links: Links) -> Result<Self> {
        let mut common = Self {
            links,
            ..Self::default()
        };
        let mut networks = Vec::new();
        for (name, record) in ctx.registry()?.each_network()? {
            match record {
                Ok(record) => {
                    let is_other = |bridge| ctx.records.link_names.is_other(bridge);
                    let spec = match record.spec.bridge.as_ref().is_some_and(is_other) {
                        true => network::with_link_name(ctx, record.spec)?,
                        false => record.spec,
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
    pub fn assume(&mut self, request: &Attachment, segment: Segment) {
        self.segments
            .push((request.link.clone(), switches(request), segment));
    }

    /// `Segment::of`, cached.
    pub fn segment(
        &mut self,
        ctx: &Context,
        host: &mut NetlinkSocket,
        request: &Attachment,
    ) -> Result<Segment> {
        let switches = switches(request);
        let mut known = self.segments.iter();
        let known = known.find(|(link, on, _)| *link == request.link && *on == switches);
        if let Some((.., segment)) = known {
            return Ok(segment.clone());
        }
        let found = self.links.get(&request.link.name).cloned();
        let segment = Segment::of(ctx, host, request, found)?;
        self.warn_of_firewall(ctx, request, &segment);
        self.segments
            .push((request.link.clone(), switches, segment.clone()));
        Ok(segment)
    }

    /// Looks for obstacles where some are likely: for a bridge's first port, after a reload of
    /// iptables, and beside another firewall. Other attachments pay for one question to the kernel.
    fn warn_of_firewall(&self, ctx: &Context, request: &Attachment, segment: &Segment) {
        let AttachPoint::Bridge(bridge) = &segment.attach_point else {
            return;
        };
        let (name, leases) = (bridge.name(), request.asks_network(true));
        let is_used = matches!(bridge, Bridge::Existing(link) if link.carrier);
        let is_likely = || {
            let is_settled = is_used && segment.rules.is_empty() && !leases;
            !is_settled || firewall::has_other_tables().unwrap_or(false)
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
        netpipe_host::firewall::warn(ctx, |survey| {
            survey.bridge(name, &subnets)?;
            if leases { survey.dhcp(name) } else { Ok(()) }
        });
    }

    pub fn network(&self, name: Option<&NetworkName>) -> Result<Option<NetworkSpec>> {
        if let Some(name) = name.filter(|name| self.unreadable.contains(name)) {
            return Err(Error::failed(format!(
                "the record of the network `{name}` cannot be read"
            ))
            .hint("a newer netpipe may have written it: use that one here too"));
        }
        let mut all = self.networks.iter();
        let found = all.find(|(one, _)| Some(one) == name);
        Ok(found.map(|(_, spec)| spec.clone()))
    }
}
