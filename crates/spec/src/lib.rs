//! The validated input types of netpipe, and their parsers. A value of any type here is
//! well-formed, so all code that changes the system takes these types instead of text. This crate
//! must not do I/O, or know the kernel or the store.
//!
//! Start reading at `attach_request::AttachRequest`. The main groups of modules are:
//!
//! | Subject | Modules |
//! |---|---|
//! | single values | `address`, `ifname`, `ip`, `mac`, `number`, `route`, `sysctl`, `vlan` |
//! | attaching | `attach_request`, `target`, `link`, `link_config`, `dhcp`, `publish`, `port_index` |
//! | networks | `network`, `managed_network`, `access`, `service` |
//! | a tenant's way out | `exit` |
//! | hosts joined by tunnels | `fabric`, `tunnel`, `tunnel_host`, `tunnel_options`, `tunnel_request` |
//! | traffic shaping | `shape`, `shape_value` |
//! | searches for attachments | `listed_name` |
//! | other sources of requests | `labels`, `compose`, `topology`, `pipework`, `options` |
//! | the wording of messages | `option_spelling`, `short_names`, `engine_program` |
//! | helpers of the parsers | `grammar` |

pub mod access;
mod address;
mod attach_request;
mod bridge_options;
mod carrier;
mod compose;
mod dhcp;
mod engine_program;
mod exit;
mod fabric;
mod grammar;
pub mod guard;
mod ifname;
pub mod ip;
mod ipoib;
pub mod labels;
mod link;
mod link_config;
mod listed_name;
mod mac;
mod managed_network;
mod network;
mod network_guards;
mod network_options;
mod network_settings;
mod nic;
mod number;
mod option_keywords;
mod option_spelling;
mod option_values;
pub mod options;
mod overhead;
mod ovsdb;
mod own_router;
pub mod pipework;
mod port_index;
mod publish;
mod route;
mod service;
mod shape;
mod shape_value;
mod short_names;
mod store_id;
mod stored_args;
mod sysctl;
mod target;
pub mod topology;
mod tunnel;
mod tunnel_host;
mod tunnel_options;
mod tunnel_request;
mod vlan;
mod vlan_defaults;
mod vlan_edits;

pub use access::{AccessLists, InboundList, OutboundList};
pub use address::{
    AddressSpec, GatewayIp, StaticAddress, check_assignable_address, check_gateway_in_subnet,
};
pub use attach_request::{AttachRequest, VethPeerSpec, has_onlink_route_to};
pub use bridge_options::BridgeOptions;
pub use carrier::CarriedBy;
pub use compose::{
    ComposeName, DeclaredNetworkResources, IpReservationSpec, ProviderBridge,
    reservation_label_to_env_name,
};
pub use dhcp::{DhcpClientId, DhcpHostname, DhcpOptions, DhcpTimeout};
pub use engine_program::EngineProgram;
pub use exit::TenantExitSelector;
pub use fabric::{FabricTransport, HexBytes32, is_public_ip};
pub use ifname::IfName;
pub use ip::{default_route_prefix, parse_ip, parse_subnet, parse_subnet_or_host_destination};
pub use ipoib::{IpoibMode, IpoibOptions, Pkey};
pub use labels::{ComposeIdentity, ContainerLabels, ServiceExposureLabels};
pub use link::{BridgeOrPortFlag, LinkArg, LinkKind, LinkSpec, name_starts_with_ovs};
pub use link_config::{AttachLinkArgs, AttachLinkOptions, AttachmentDiff, option_samples};
pub use listed_name::{AttachmentSearchTerm, AttachmentSelectorArg};
pub use mac::{Mac, MacArg};
pub use managed_network::{DnsAlias, NetworkRequest, TenantName, VlanIdChoice};
pub use netpipe_base::escape_and_truncate;
pub use network::{AddressRange, NetworkName, NetworkSpec, subnets_overlap};
pub use network_options::NetworkAddOptions;
pub use nic::{LinkMode, NicSubinterfaceMode};
pub use number::{IPV6_MIN_MTU, Mtu, TunnelKey, TunnelTos, TunnelTtl, UdpPort, Vni};
pub use option_keywords::list_option_keywords;
pub use option_spelling::{OptionSpelling, OptionSyntax};
pub use option_values::{GivenCliOption, collect_given_option_values, format_as_shell_options};
pub use overhead::VLAN_TAG_BYTES;
pub use ovsdb::{OvsDatapath, OvsdbRemote};
pub use own_router::DefaultRouteArg;
pub use port_index::{PortConflict, PortIndex};
pub use publish::{PortMapping, PortProtocol};
pub use route::RouteSpec;
pub use service::{AnnouncedPort, BackendHealth, ParsedServiceLabel, ServiceName};
pub use shape::TrafficShape;
pub use shape_value::{ByteSize, BytesPerSecond, Nanoseconds, Percent};
pub use short_names::shorten_names;
pub use store_id::{OWNER_MARK_PREFIX, StoreId, link_creation_group_for_owner_mark};
pub use stored_args::to_stored_args;
pub use sysctl::{Sysctl, sysctl_values_equal};
pub use target::{HOST_KEYWORD, HOST_NETNS_PATH, NETNS_DIR, Target, TargetArg};
pub use topology::{Topology, TopologyName};
pub use tunnel::{TunnelEncapParams, TunnelKind};
pub use tunnel_host::TunnelHost;
pub use tunnel_options::{TunnelEncapOptions, TunnelLinkOptions};
pub use tunnel_request::{TunnelSpec, check_tunnel_endpoint};
pub use vlan::{PortVlanMode, PortVlans, Trunk, VlanId, VlanProtocol, VlanSet};
pub use vlan_edits::VlanEdits;

// The other modules import the parsers' shared macros and functions from the crate's root.
use grammar::{bounded_number_type, keyword_enum, serde_as_text, validated_string_type};
pub use grammar::{
    comma_list_or_dash, find_similar_name, first_duplicate, invalid_value_error, is_valid_name,
    join_with_commas, parse_digits_only_number, parse_duration_as_seconds,
};

#[cfg(test)]
mod properties;
pub mod stateful;
#[cfg(test)]
mod tests;
