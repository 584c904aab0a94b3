//! The validated types and their grammars. A value of one of these types is well-formed, and all code that changes the
//! system takes them. It must not do I/O, or know the kernel or the store.

pub mod access;
mod address;
mod attachment;
mod compose;
mod dhcp;
mod exit;
mod fabric;
mod grammar;
mod ifname;
pub mod ip;
mod ipoib;
pub mod labels;
mod link;
mod link_config;
mod mac;
mod network;
mod nic;
mod number;
pub mod options;
mod ovsdb;
pub mod pipework;
mod publish;
mod route;
mod served;
mod service;
mod shape;
mod shape_value;
mod store_id;
mod sysctl;
mod target;
pub mod topology;
mod tunnel;
mod tunnel_request;
mod vlan;
mod vlan_edits;

pub use access::{InList, Lists, OutList};
pub use address::{AddressSpec, Gateway, StaticAddress, check_gateway, check_host_address};
pub use attachment::{Attachment, PeerSpec, is_on_link};
pub use compose::{ComposeName, Reservation, Segment, SegmentBridge, variable_of};
pub use dhcp::{DhcpClientId, DhcpHostname, DhcpOptions, DhcpTimeout};
pub use exit::Exit;
pub use fabric::{Hex32, Transport, is_public};
pub use ifname::IfName;
pub use ip::{destination, everywhere, ip, subnet};
pub use ipoib::{Ipoib, IpoibMode, Pkey};
pub use labels::{ComposeRole, ContainerLabels, ServicesAndPorts};
pub use link::{BridgeFlag, LinkArg, LinkKind, LinkSpec, is_ovs_name};
pub use link_config::{AttachArgs, Diff, LinkConfig, samples};
pub use mac::{Mac, MacSpec};
pub use netpipe_base::shown;
pub use network::{AddressRange, NetworkName, NetworkSpec, overlap};
pub use nic::{LinkMode, NicMode};
pub use number::{LEAST_MTU_OF_IPV6, Mtu, Tos, Ttl, TunnelKey, UdpPort, Vni};
pub use ovsdb::{Datapath, OvsdbRemote};
pub use publish::{Protocol, Publish};
pub use route::RouteSpec;
pub use served::{Alias, NetworkRequest, TenantName, VlanChoice};
pub use service::{Announced, Health, ServiceLabel, ServiceName};
pub use shape::Shape;
pub use shape_value::{Percent, Rate, Size, Time};
pub use store_id::{MARK, StoreId, birth_group};
pub use sysctl::{Sysctl, same_value};
pub use target::{HOST_PATH, HOST_WORD, NETNS_DIR, Target, TargetArg};
pub use topology::{Topology, TopologyName};
pub use tunnel::{Encap, TunnelKind};
pub use tunnel_request::{TunnelOptions, TunnelSpec, check_end};
pub use vlan::{PortVlan, PortVlans, Trunk, VlanId, VlanProtocol, VlanSet};
pub use vlan_edits::VlanEdits;

pub use grammar::{commas, digits, is_name, listed, near_miss, refused, repeated, seconds};
use grammar::{name, number, serde_as_text, words};

#[cfg(test)]
mod properties;
#[cfg(test)]
mod tests;
