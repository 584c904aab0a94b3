//! What netpipe remembers about a Docker network that has netpipe as its driver.
//!
//! Docker passes a network's options only at its creation, and later names it by its ID alone. So
//! the record has the options, as arguments for `netpipe attach`.
//!
//! With `-o tenant`, the Docker network also *declares* a tenant network. Docker networks on several
//! hosts can declare the same one, whose record lists each in `users`, as `docker:<HOST>/<ID>`.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::keyed_record::KeyedRecord;
use crate::record::{AttachmentRecord, EngineNetworkMembership, NetworkRecord};
use crate::segment::Segment;
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::options::DriverOptions;
use netpipe_spec::{
    AccessLists, AddressRange, AttachLinkOptions, IfName, LinkArg, NetworkName, NetworkRequest,
    NetworkSpec, TenantExitSelector, TenantName,
};

/// The prefix that identifies a Docker network in the `users` list of a tenant network's record.
const NETWORK_USER_PREFIX: &str = "docker:";

/// The length of the short form in which Docker shows a container's ID.
const SHORT_ID_DIGITS: usize = 12;

/// The placeholder for a tenant network's name, used until Docker has reported the real name.
pub const PLACEHOLDER_NETWORK_NAME: &str = "@";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerNetworkRecord {
    pub version: u32,
    pub host: String,
    pub id: String,
    /// The arguments for `netpipe attach`: the LINK, followed by the options.
    #[serde(rename = "words")]
    pub attach_args: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub internal: bool,
    #[serde(default)]
    pub subnets: Vec<IpNetwork>,
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// Whether Docker, rather than the user, may have chosen the gateways. The driver checks this
    /// when a container starts.
    #[serde(rename = "unsure", skip_serializing_if = "std::ops::Not::not", default)]
    pub gateways_unconfirmed: bool,
    /// Whether a container that connects with an unknown option is rejected. Set for every new
    /// network. Without it, existing containers may pass such options, and must still start.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub strict: bool,
    /// Whether netpipe also allocates the network's addresses (`--ipam-driver netpipe`).
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub gives_addresses: bool,
    /// The bridge that was created for this network. The bridge is deleted with the last Docker
    /// network on it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<IfName>,
    /// The gateway addresses that were added to the host on `bridge`.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub bridge_addresses: Vec<IpNetwork>,
    /// The prefix of the interface names in containers. `None` means `eth`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub prefix: Option<String>,
    /// Whether the containers' default route has no gateway.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub on_link: bool,
    /// The tunnel that was created for this network, and is deleted with it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tunnel: Option<IfName>,
    /// The network's tunnel, if that tunnel existed before the network was created.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub joined_tunnel: Option<IfName>,
    /// Whether the network is being created or removed. If either operation is interrupted, Docker
    /// forgets the network.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub unfinished: bool,
    /// The tenant network that this Docker network declares, if it has the option `tenant`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub declaration: Option<DockerTenantNetworkConfig>,
}

impl DockerNetworkRecord {
    /// Returns the `attach_args` of the Docker network that netpipe creates for a network without a
    /// tenant or NAT. The redundant option is its mark.
    pub fn attach_args_for_unmanaged_mirror(network: &NetworkName) -> Vec<String> {
        vec![format!("net:{network}"), format!("--network={network}")]
    }

    /// Returns the network whose mirror this is, if it had no tenant or NAT when netpipe created the
    /// mirror. Such a mirror keeps neither the network nor its link from changing or going.
    pub fn mirrored_unmanaged_network_name(&self) -> Option<NetworkName> {
        let Ok(LinkArg::Network(name)) = self.link_arg() else {
            return None;
        };
        (self.attach_args == Self::attach_args_for_unmanaged_mirror(&name)).then_some(name)
    }

    pub fn is_unmanaged_mirror(&self) -> bool {
        self.mirrored_unmanaged_network_name().is_some()
    }

    /// Returns the link and VLAN that the network's own options name.
    pub fn vlan_segment(&self) -> Option<Segment> {
        let Ok(LinkArg::Link(link)) = self.link_arg() else {
            return None;
        };
        let vlan = self.link_config().ok()?.vlan?;
        Some(Segment::new(&link.name, Some(vlan)))
    }

    /// Returns the name of the tenant network that the option `tenant` declared.
    ///
    /// `None` means that the Docker network has no such option, or that Docker has not reported the
    /// network's name yet.
    pub fn tenant_network_name(&self) -> Option<NetworkName> {
        let Ok(LinkArg::Network(name)) = self.link_arg() else {
            return None;
        };
        if self.declaration.is_none() || name.as_str() == PLACEHOLDER_NETWORK_NAME {
            return None;
        }
        Some(name)
    }

    /// Returns this Docker network's entry for the `users` of a tenant's network.
    pub fn id_in_network_user_list(&self) -> String {
        format!("{NETWORK_USER_PREFIX}{}/{}", self.host, self.id)
    }

    /// Returns the key of the Docker network record that an entry in a network's `users` refers to.
    pub fn user_id_to_docker_network_key(user: &str) -> Option<Vec<u8>> {
        let (host, id) = user.strip_prefix(NETWORK_USER_PREFIX)?.rsplit_once('/')?;
        Some(keys::docker_network_key(host, id))
    }

    pub fn link_arg(&self) -> Result<LinkArg> {
        self.attach_args.first().map_or("", String::as_str).parse()
    }

    pub fn link_config(&self) -> Result<AttachLinkOptions> {
        let mut driver_options =
            DriverOptions::from_args(self.attach_args.get(1..).unwrap_or_default());
        let options = driver_options.take_options()?;
        driver_options.reject_unknown().map(|()| options)
    }
}

impl KeyedRecord for DockerNetworkRecord {
    fn key(&self) -> Vec<u8> {
        keys::docker_network_key(&self.host, &self.id)
    }
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerTenantNetworkConfig {
    pub tenant: TenantName,
    /// Whether the network needs an IPv4 subnet, which netpipe allocates if `subnets` has none.
    pub ipv4: bool,
    /// Whether the network needs an IPv6 subnet, which netpipe allocates if `subnets` has none.
    pub ipv6: bool,
    /// The subnets that the user specified. `gateways` and `exclude` hold the gateways and
    /// auxiliary addresses of these subnets.
    pub subnets: Vec<IpNetwork>,
    pub gateways: Vec<IpAddr>,
    pub exclude: Vec<AddressRange>,
    /// The subnets that Docker's built-in IPAM driver allocated.
    pub pools: Vec<IpNetwork>,
    /// The tokens that identify the pools from netpipe's IPAM driver.
    pub tokens: Vec<String>,
    /// The network's default access lists.
    #[serde(skip_serializing_if = "AccessLists::is_empty", default)]
    pub lists: AccessLists,
    /// The host link or source addresses through which the tenant's outbound traffic leaves, if the
    /// Docker network specifies them.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub exit: Option<TenantExitSelector>,
    /// Whether `lists` and `exit` have been applied to the network once. From then on,
    /// `network add` may change them.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub has_had_lists: bool,
}

impl DockerTenantNetworkConfig {
    pub fn to_network_request(&self, internal: bool) -> NetworkRequest {
        let spec = NetworkSpec {
            tenant: Some(self.tenant.clone()),
            internal,
            subnets: self.subnets.clone(),
            gateways: self.gateways.clone(),
            exclude: self.exclude.clone(),
            exit: self.exit.clone(),
            ..NetworkSpec::default()
        };
        let request = NetworkRequest::from(spec.with_access_lists(self.lists.clone()));
        NetworkRequest { ipv6: self.ipv6, ipv4: self.ipv4, ..request }
    }
}

impl NetworkRecord {
    /// Returns whether a Docker network with the option `tenant` is among the users that declared
    /// this network.
    pub fn is_declared_by_docker(&self) -> bool {
        self.users.iter().any(|user| user.starts_with(NETWORK_USER_PREFIX))
    }
}

impl AttachmentRecord {
    pub fn is_docker_endpoint(&self) -> bool {
        let network = self.engine_network.as_ref();
        network.is_some_and(EngineNetworkMembership::is_docker)
    }

    /// Returns the first 12 digits of the container's ID, or `None` if the ID is unknown or not
    /// hexadecimal.
    ///
    /// Docker does not tell its network drivers which container is connecting. So on a Docker
    /// network, the ID is taken from the container's automatic DNS names, of which it is the first.
    pub fn short_container_id(&self) -> Option<&str> {
        let id = match &self.engine_network {
            Some(network) if network.is_docker() => self.dns.as_ref()?.names.first()?.as_str(),
            Some(network) => network.container.as_str(),
            None => self.container.as_deref()?,
        };

        if !id.bytes().all(|byte| byte.is_ascii_hexdigit()) {
            return None;
        }
        id.get(..SHORT_ID_DIGITS)
    }
}

impl Registry<'_> {
    /// Returns this host's Docker network records, skipping unreadable records.
    pub fn docker_networks(&self) -> Result<Vec<DockerNetworkRecord>> {
        let records = self.list_records(&keys::one_host_docker_networks_prefix(self.host))?;
        Ok(records.into_iter().flatten().collect())
    }
}
