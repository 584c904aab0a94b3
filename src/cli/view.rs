//! How records look: in tables and as JSON. Field names here are stable.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use netpipe_base::Result;
use netpipe_console::output::{Output, Tone};
use netpipe_context::Context;
use netpipe_observe::list::link_of;
use netpipe_observe::service::Services;
use netpipe_registry::ends::{Home, PeerEnd};
use netpipe_registry::lease::{Lease, LeaseKind};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::State;
use netpipe_spec::{
    Alias, IfName, InList, LinkMode, Mac, NetworkName, NetworkSpec, OutList, Pkey, PortVlan,
    Publish, RouteSpec, ServiceName, Shape, TenantName, VlanId,
};

/// Defines the `--json` output of a value, one line a field: name, type and value. Expressions that
/// several fields need follow `where`.
macro_rules! view {
    (
        $(#[$attribute:meta])*
        $visible:vis $name:ident of $value:ident: $source:ty
        $(where $($part:ident = $found:expr),+;)? {
            $($(#[$about:meta])* $field:ident: $type:ty = $content:expr,)*
        }
    ) => {
        $(#[$attribute])*
        #[derive(Debug, serde::Serialize)]
        $visible struct $name<'a> {
            $($(#[$about])* $field: $type,)*
        }

        impl<'a> From<&'a $source> for $name<'a> {
            fn from($value: &'a $source) -> Self {
                $($(let $part = $found;)+)?
                Self { $($field: $content,)* }
            }
        }
    };
}
pub(super) use view;

view! {
    pub AttachmentView of record: AttachmentRecord where
        nic = record.nic.as_ref();
    {
        host: &'a str = &record.owner.host,
        target: String = record.owner.target.to_string(),
        ifname: &'a str = record.owner.ifname.as_str(),
        kind: &'static str = record.kind.word(),
        link: String = link_of(record),
        vlan: Option<&'a PortVlan> = record.vlan.as_ref(),
        /// The provider's VLAN that its VLAN is in.
        svlan: Option<VlanId> = nic.and_then(|nic| nic.svlan),
        /// The parent of a link on a network interface: that interface, or a VLAN of it.
        parent: Option<&'a str> = nic.map(|nic| nic.parent.as_str()),
        mode: Option<LinkMode> = mode(record),
        /// The MACs it accepts, in mode `source`.
        source_macs: &'a [Mac] = nic.map_or(&[], |nic| &nic.sources),
        #[serde(skip_serializing_if = "Option::is_none")]
        port_security: Option<bool> = record.port_security,
        host_shim: Option<String> = shim_name(record),
        #[serde(skip_serializing_if = "Option::is_none")]
        peer: Option<PeerView<'a>> = record.peer.as_ref().map(PeerView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        pkey: Option<Pkey> = record.ipoib.pkey,
        #[serde(skip_serializing_if = "Option::is_none")]
        home: Option<&'a Home> = record.home.as_deref(),
        host_ifname: Option<&'a str> = record.host_ifname.as_ref().map(|name| name.as_str()),
        /// The other end of a routed link, in its tenant's router.
        #[serde(skip_serializing_if = "Option::is_none")]
        router_port: Option<&'a IfName> = record.router_port.as_ref(),
        mac: String = record.mac.to_string(),
        mtu: u32 = record.mtu,
        /// The network of its addresses, unless they are not registered.
        network: Option<&'a str> = record.network.as_ref().map(|name| name.as_str()),
        #[serde(skip_serializing_if = "Option::is_none")]
        tenant: Option<&'a TenantName> = record.tenant.as_ref(),
        addresses: Vec<IpNetwork> = record.own_addresses(),
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        publish: &'a [Publish] = &record.publish,
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        aliases: Vec<&'a Alias> = record.aliases.iter().chain(&record.service).collect(),
        /// The services that it is a backend of.
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        services: Vec<&'a ServiceName> = record.services().map(|it| &it.name).collect(),
        /// Its own access lists.
        #[serde(rename = "in", skip_serializing_if = "Option::is_none")]
        inbound: Option<&'a InList> = record.inbound.as_ref(),
        #[serde(rename = "out", skip_serializing_if = "Option::is_none")]
        outbound: Option<&'a OutList> = record.outbound.as_ref(),
        asks: &'a [LeaseKind] = &record.leasing.asks,
        leases: &'a [Lease] = &record.leasing.leases,
        gateways: &'a [IpAddr] = &record.gateways,
        routes: &'a [RouteSpec] = &record.routes,
        #[serde(skip_serializing_if = "Option::is_none")]
        shape: Option<&'a Shape> = record.shape.as_ref(),
        state: &'static str = record.state_word(),
        container: Option<&'a str> = record.container.as_deref(),
        /// The words by which the container asks for it at each start.
        #[serde(skip_serializing_if = "Option::is_none")]
        at_start: Option<&'a str> = record.at_start.as_deref(),
    }
}

view! {
    PeerView of peer: PeerEnd {
        target: String = peer.target.to_string(),
        ifname: &'a str = peer.ifname.as_str(),
        mac: String = peer.mac.to_string(),
        addresses: &'a [IpNetwork] = &peer.addresses,
        #[serde(skip_serializing_if = "Option::is_none")]
        shape: Option<&'a Shape> = peer.shape.as_ref(),
        container: Option<&'a str> = peer.container.as_deref(),
    }
}

/// The facts about attachments that their own records lack.
pub struct Surroundings {
    /// The networks that have default access lists.
    networks: BTreeMap<NetworkName, NetworkSpec>,
    pub services: Services,
}

impl Surroundings {
    /// Reads the networks only if one of these attachments is in a tenant, and the services only for a backend.
    pub fn read<'r>(
        ctx: &Context,
        mut records: impl Iterator<Item = &'r AttachmentRecord> + Clone,
    ) -> Result<Self> {
        let mut all = match records.clone().any(|record| record.tenant.is_some()) {
            true => ctx.registry()?.readable_networks()?,
            false => Vec::new(),
        };
        all.retain(|(_, spec)| spec.has_lists());
        let services = match records.any(|record| record.backend.is_some()) {
            true => Services::read(ctx)?,
            false => Services::default(),
        };
        let networks = all.into_iter().collect();
        Ok(Self { networks, services })
    }

    /// The default lists of an attachment's network.
    pub fn network_lists(&self, record: &AttachmentRecord) -> netpipe_spec::Lists {
        let network = record
            .network
            .as_ref()
            .and_then(|name| self.networks.get(name));
        network.map(NetworkSpec::lists).unwrap_or_default()
    }

    /// The key and text of each list that applies to an attachment because it has none of its own.
    pub fn defaults(&self, record: &AttachmentRecord) -> Vec<(&'static str, String)> {
        let defaults = self.network_lists(record).texts();
        let both = defaults.into_iter().zip(record.lists().texts());
        let lacking = both.filter(|(_, (_, own))| own.is_none());
        lacking
            .filter_map(|((key, text), _)| Some((key, text?)))
            .collect()
    }

    /// An attachment as JSON, with these lists as `network_in` and `network_out`, and a backend's state as `backend`.
    pub fn view(&self, record: &AttachmentRecord) -> Value {
        let mut view = json!(AttachmentView::from(record));
        for (key, text) in self.defaults(record) {
            view[format!("network_{key}")] = text.into();
        }
        if let Some(state) = self.services.state(&record.owner) {
            view["backend"] = state.word().into();
        }
        view
    }
}

fn mode(record: &AttachmentRecord) -> Option<LinkMode> {
    let of_ipoib = record.ipoib.mode.map(LinkMode::Ipoib);
    record.mode().map(LinkMode::Nic).or(of_ipoib)
}

pub fn shim_name(record: &AttachmentRecord) -> Option<String> {
    let shim = record.shim().ok().flatten();
    shim.map(|shim| shim.name.to_string())
}

pub fn toned_state(state: State, out: &Output) -> String {
    let tone = match state {
        State::Healthy => Tone::Good,
        State::Unhealthy | State::Unreachable => Tone::Bad,
        _ => Tone::Warn,
    };
    out.toned(tone, state.word())
}
