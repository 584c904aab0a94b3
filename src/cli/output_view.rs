//! How records are shown in tables and as JSON.
//!
//! Scripts depend on the JSON output, so it cannot simply follow netpipe's internal records. Each
//! kind of value instead has a *view*: a struct whose field names are the stable JSON keys.

use std::collections::BTreeMap;
use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde_json::{Value, json};

use netpipe_base::Result;
use netpipe_console::output::{ConsolePrinter, StatusColour};
use netpipe_context::Context;
use netpipe_observe::list::attach_point_name;
use netpipe_observe::service::AllServicesStatus;
use netpipe_registry::lease::{AddressLease, LeaseKind};
use netpipe_registry::link_ends::{OriginalNicState, VethPeerRecord};
use netpipe_registry::record::AttachmentRecord;
use netpipe_registry::service::BackendState;
use netpipe_spec::{
    DnsAlias, IfName, InboundList, LinkMode, Mac, NetworkName, NetworkSpec, OutboundList, Pkey,
    PortMapping, PortVlanMode, RouteSpec, ServiceName, TenantName, TrafficShape, VlanId,
};

/// Defines a struct for the `--json` output of a value. Each field is written as
/// `name: type = expression`. Expressions that several fields share follow `where`.
macro_rules! define_json_view {
    (
        $(#[$attribute:meta])*
        $visible:vis $name:ident of $value:ident: $source:ty
        $(where $($part:ident = $part_value:expr),+;)? {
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
                $($(let $part = $part_value;)+)?
                Self { $($field: $content,)* }
            }
        }
    };
}
pub(super) use define_json_view;

define_json_view! {
    pub AttachmentView of record: AttachmentRecord where
        nic = record.nic.as_ref();
    {
        host: &'a str = &record.owner.host,
        target: String = record.owner.target.to_string(),
        ifname: &'a str = record.owner.ifname.as_str(),
        kind: &'static str = record.kind.as_str(),
        link: String = attach_point_name(record),
        vlan: Option<&'a PortVlanMode> = record.vlan.as_ref(),
        /// The outer (provider) VLAN of a QinQ attachment.
        svlan: Option<VlanId> = nic.and_then(|nic| nic.svlan),
        /// The parent of a macvlan or ipvlan: a NIC of the host, or a VLAN interface on that NIC.
        parent: Option<&'a str> = nic.map(|nic| nic.parent.as_str()),
        mode: Option<LinkMode> = attachment_link_mode(record),
        /// The source MACs that a macvlan in mode `source` accepts.
        source_macs: &'a [Mac] = nic.map_or(&[], |nic| &nic.sources),
        #[serde(skip_serializing_if = "Option::is_none")]
        port_security: Option<bool> = record.port_security,
        /// The name of the interface through which the host reaches a macvlan or ipvlan
        /// (`--host-shim`).
        host_shim: Option<String> = host_shim_name(record),
        #[serde(skip_serializing_if = "Option::is_none")]
        peer: Option<VethPeerView<'a>> = record.peer.as_ref().map(VethPeerView::from),
        #[serde(skip_serializing_if = "Option::is_none")]
        pkey: Option<Pkey> = record.ipoib.pkey,
        /// For a NIC that was moved into the target, the NIC's original state on the host.
        #[serde(skip_serializing_if = "Option::is_none")]
        home: Option<&'a OriginalNicState> = record.original_nic_state.as_deref(),
        host_ifname: Option<&'a str> = record.host_ifname.as_ref().map(|name| name.as_str()),
        /// For a routed attachment, the name of the veth peer in the tenant's router.
        #[serde(skip_serializing_if = "Option::is_none")]
        router_port: Option<&'a IfName> = record.router_port.as_ref(),
        mac: String = record.mac.to_string(),
        mtu: u32 = record.mtu,
        /// The network in which the addresses are registered, or `None` if they are unregistered.
        network: Option<&'a str> = record.network.as_ref().map(|name| name.as_str()),
        #[serde(skip_serializing_if = "Option::is_none")]
        tenant: Option<&'a TenantName> = record.tenant.as_ref(),
        addresses: Vec<IpNetwork> = record.static_and_leased_addresses(),
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        publish: &'a [PortMapping] = &record.publish,
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        aliases: Vec<&'a DnsAlias> = record.aliases.iter().chain(&record.service).collect(),
        /// The services that the attachment is a backend of.
        #[serde(skip_serializing_if = "<[_]>::is_empty")]
        services: Vec<&'a ServiceName> = record.services().map(|service| &service.name).collect(),
        /// The attachment's own inbound access list, not the network's default.
        #[serde(rename = "in", skip_serializing_if = "Option::is_none")]
        inbound: Option<&'a InboundList> = record.inbound.as_ref(),
        #[serde(rename = "out", skip_serializing_if = "Option::is_none")]
        outbound: Option<&'a OutboundList> = record.outbound.as_ref(),
        /// The kinds of lease that the attachment requests.
        asks: &'a [LeaseKind] = &record.leasing.requested_kinds,
        leases: &'a [AddressLease] = &record.leasing.leases,
        gateways: &'a [IpAddr] = &record.gateways,
        routes: &'a [RouteSpec] = &record.routes,
        #[serde(skip_serializing_if = "Option::is_none")]
        shape: Option<&'a TrafficShape> = record.shape.as_ref(),
        state: &'static str = record.state_label(),
        container: Option<&'a str> = record.container.as_deref(),
        /// The attach arguments with which the container requests this attachment at each start.
        #[serde(skip_serializing_if = "Option::is_none")]
        at_start: Option<&'a str> = record.at_start.as_deref(),
    }
}

define_json_view! {
    VethPeerView of peer: VethPeerRecord {
        target: String = peer.target.to_string(),
        ifname: &'a str = peer.ifname.as_str(),
        mac: String = peer.mac.to_string(),
        addresses: &'a [IpNetwork] = &peer.addresses,
        #[serde(skip_serializing_if = "Option::is_none")]
        shape: Option<&'a TrafficShape> = peer.shape.as_ref(),
        container: Option<&'a str> = peer.container.as_deref(),
    }
}

/// The data about attachments that is not in their records: the networks' default access lists, and
/// the status of services.
pub struct AttachmentDetailsLookup {
    /// The networks that have default access lists.
    networks: BTreeMap<NetworkName, NetworkSpec>,
    pub services: AllServicesStatus,
}

impl AttachmentDetailsLookup {
    /// Reads the data for `records`. Networks are read only if some attachment belongs to a tenant,
    /// and services only if some attachment is a backend.
    pub fn read<'r>(
        ctx: &Context,
        mut records: impl Iterator<Item = &'r AttachmentRecord> + Clone,
    ) -> Result<Self> {
        let mut networks = if records.clone().any(|record| record.tenant.is_some()) {
            ctx.registry()?.list_decodable_networks()?
        } else {
            Vec::new()
        };
        networks.retain(|(_, spec)| spec.has_access_lists());

        let services = if records.any(|record| record.backend.is_some()) {
            AllServicesStatus::read(ctx)?
        } else {
            AllServicesStatus::default()
        };
        let networks = networks.into_iter().collect();
        Ok(Self { networks, services })
    }

    pub fn network_access_lists(&self, record: &AttachmentRecord) -> netpipe_spec::AccessLists {
        let network = record.network.as_ref().and_then(|name| self.networks.get(name));
        network.map_or_default(NetworkSpec::default_access_lists)
    }

    /// Returns the direction and text of each default access list that an attachment inherits from
    /// its network.
    pub fn inherited_access_lists(&self, record: &AttachmentRecord) -> Vec<(&'static str, String)> {
        let defaults = self.network_access_lists(record).format_access_list_per_direction();
        let overrides = record.own_access_lists().format_access_list_per_direction();

        let mut inherited = Vec::new();
        for ((direction, default_list), (_, own_list)) in defaults.into_iter().zip(overrides) {
            // An attachment's own list replaces the network's default for that direction.
            if let Some(text) = default_list
                && own_list.is_none()
            {
                inherited.push((direction, text));
            }
        }
        inherited
    }

    pub fn attachment_to_json(&self, record: &AttachmentRecord) -> Value {
        let mut view = json!(AttachmentView::from(record));
        for (key, text) in self.inherited_access_lists(record) {
            view[format!("network_{key}")] = text.into();
        }
        if let Some(state) = self.services.backend_state(&record.owner) {
            view["backend"] = state.as_str().into();
        }
        view
    }
}

/// Returns the mode of a macvlan, an ipvlan or an InfiniBand child. Other kinds of link have no
/// mode.
fn attachment_link_mode(record: &AttachmentRecord) -> Option<LinkMode> {
    let ipoib_mode = record.ipoib.mode.map(LinkMode::Ipoib);
    record.nic_mode().map(LinkMode::Nic).or(ipoib_mode)
}

pub fn host_shim_name(record: &AttachmentRecord) -> Option<String> {
    let shim = record.host_shim().ok().flatten();
    shim.map(|shim| shim.name.to_string())
}

pub fn colourize_backend_state(state: BackendState, out: &ConsolePrinter) -> String {
    let colour = match state {
        BackendState::Healthy => StatusColour::Good,
        BackendState::Unhealthy | BackendState::Unreachable => StatusColour::Bad,
        _ => StatusColour::Warn,
    };
    out.colourize(colour, state.as_str())
}
