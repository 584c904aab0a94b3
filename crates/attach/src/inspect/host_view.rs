//! Speeds up checking many containers, by reading the host's links only once.
//!
//! `HostLinkSnapshot` dumps all links in one request, and remembers each bridge's missing firewall
//! rules. It does not notice later changes.

use std::collections::HashMap;

use super::{BridgeSideState, HostSideState};
use crate::inspect;
use netpipe_base::Result;
use netpipe_context::{Context, links};
use netpipe_registry::record::AttachmentRecord;
use netpipe_spec::{IfName, LinkKind};
use netpipe_sys::firewall::{self, BridgeAcceptRule};
use netpipe_sys::link::Link;
use netpipe_sys::netlink::NetlinkSocket;

pub struct HostLinkSnapshot<'a> {
    ctx: &'a Context,
    netlink: NetlinkSocket,
    links: HashMap<String, Link>,
    names_by_index: HashMap<u32, String>,
    /// Maps each alternative name (altname) of a link to its primary name.
    names_by_altname: HashMap<String, String>,
    rules: HashMap<IfName, Vec<BridgeAcceptRule>>,
}

impl<'a> HostLinkSnapshot<'a> {
    pub fn read(ctx: &'a Context) -> Result<Self> {
        let mut netlink = ctx.open_host_netlink()?;
        let host_links = links::list(&mut netlink)?;
        let names = host_links.iter().map(|link| (link.index, link.name.clone()));
        let altnames = host_links.iter().flat_map(|link| {
            let altnames = link.altnames.iter();
            altnames.map(|altname| (altname.clone(), link.name.clone()))
        });

        Ok(Self {
            ctx,
            names_by_index: names.collect(),
            names_by_altname: altnames.collect(),
            links: host_links.into_iter().map(|link| (link.name.clone(), link)).collect(),
            rules: HashMap::new(),
            netlink,
        })
    }

    fn link_by_name(&self, name: &IfName) -> Option<&Link> {
        let by_altname = || self.links.get(self.names_by_altname.get(name.as_str())?);
        self.links.get(name.as_str()).or_else(by_altname)
    }

    /// Returns the host side of an attachment. Only attachments to a Linux bridge are served from
    /// the dump; the others are read from the kernel.
    pub fn read_host_side(&mut self, record: &AttachmentRecord) -> Result<HostSideState> {
        if record.kind != LinkKind::Bridge {
            return inspect::read_host_side(self.ctx, &mut self.netlink, record);
        }

        let (host_end_name, _mac) = record.host_end()?;
        let bridge_name = &record.link;
        let port = self.link_by_name(host_end_name).cloned();
        let bridge = self.link_by_name(bridge_name).cloned();
        let rules = if record.firewall {
            self.missing_firewall_rules(bridge_name, bridge.as_ref())?
        } else {
            Vec::new()
        };

        let names = &self.names_by_index;
        let links = &self.links;
        let by_index = |_: &mut NetlinkSocket, index| {
            let name = names.get(&index);
            Ok(name.and_then(|name| links.get(name)).cloned())
        };
        let netlink = &mut self.netlink;
        BridgeSideState::from_links(netlink, record, port, bridge, rules, by_index)
            .map(HostSideState::Bridge)
    }

    fn missing_firewall_rules(
        &mut self,
        name: &IfName,
        bridge: Option<&Link>,
    ) -> Result<Vec<BridgeAcceptRule>> {
        if let Some(cached) = self.rules.get(name) {
            return Ok(cached.clone());
        }

        // These flags say whether the bridge passes its frames to the host's firewall.
        let nf_call =
            bridge.filter(|link| link.is_bridge()).map_or_default(|bridge| bridge.nf_call);
        // `name` may be an alternative name, but the rules match the primary one.
        let kernel_name = bridge.map_or(name.as_str(), |bridge| &bridge.name);
        let rules = firewall::missing_bridge_accept_rules(kernel_name, nf_call)?;
        self.rules.insert(name.clone(), rules.clone());
        Ok(rules)
    }
}
