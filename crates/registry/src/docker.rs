//! Networks of Docker whose links netpipe makes. Docker tells their options once, when they are created.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use crate::keyed_record::KeyedRecord;
use crate::record::{AttachmentRecord, EngineNetworkMembership, NetworkRecord};
use crate::{Registry, keys};
use netpipe_base::Result;
use netpipe_spec::options::DriverOptions;
use netpipe_spec::{
    AccessLists, AddressRange, AttachLinkOptions, IfName, LinkArg, NetworkName, NetworkRequest,
    NetworkSpec, TenantExitSelector, TenantName,
};

/// The prefix of a Docker network among the users of a tenant's network.
const NETWORK_USER_PREFIX: &str = "docker:";

/// Stands for the name of a tenant's network until Docker has told it.
pub const PLACEHOLDER_NETWORK_NAME: &str = "@";

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerNetworkRecord {
    pub version: u32,
    pub host: String,
    /// Docker's id of it.
    pub id: String,
    /// The LINK of `netpipe attach`, and the options.
    pub words: Vec<String>,
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub internal: bool,
    #[serde(default)]
    pub subnets: Vec<IpNetwork>,
    #[serde(default)]
    pub gateways: Vec<IpAddr>,
    /// Whether Docker may have made the gateways up. Its first container finds that out.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub unsure: bool,
    /// Whether unknown options of a container's connection are refused. Earlier releases ignored them,
    /// so the containers of their networks may have some.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub strict: bool,
    /// Whether its addresses are netpipe's too (`--ipam-driver netpipe`).
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub gives_addresses: bool,
    /// The bridge that was made for it, which goes with the last network on it.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub bridge: Option<IfName>,
    /// The gateways that the host got on that bridge.
    #[serde(skip_serializing_if = "Vec::is_empty", default)]
    pub bridge_addresses: Vec<IpNetwork>,
    /// The start of the names of its interfaces in containers, if it is not `eth`.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub prefix: Option<String>,
    /// Whether the containers' default route has no gateway.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub on_link: bool,
    /// The tunnel that was made for it, with which it goes.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub tunnel: Option<IfName>,
    /// Its tunnel, if that existed before.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub joined_tunnel: Option<IfName>,
    /// Whether it is being made or removed. If that is cut off, Docker forgets the network.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub unfinished: bool,
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub declaration: Option<TenantNetworkDeclaration>,
}

/// The tenant's network that a Docker network with the option `tenant` asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct TenantNetworkDeclaration {
    pub tenant: TenantName,
    pub ipv4: bool,
    pub ipv6: bool,
    /// The subnets that the user gave, with their gateways and auxiliary addresses.
    pub subnets: Vec<IpNetwork>,
    pub gateways: Vec<IpAddr>,
    pub exclude: Vec<AddressRange>,
    /// The subnets of Docker's own allocator.
    pub pools: Vec<IpNetwork>,
    /// The tokens of the pools of netpipe's allocator.
    pub tokens: Vec<String>,
    /// The network's default access lists.
    #[serde(skip_serializing_if = "AccessLists::is_empty", default)]
    pub lists: AccessLists,
    /// The tenant's exit.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub exit: Option<TenantExitSelector>,
    /// Whether the network has had these lists and this exit. From then on `network add` may change them.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub has_had_lists: bool,
}

impl NetworkRecord {
    /// Whether Docker networks with the option `tenant` have created it.
    pub fn is_declared_by_docker(&self) -> bool {
        self.users
            .iter()
            .any(|user| user.starts_with(NETWORK_USER_PREFIX))
    }
}

impl TenantNetworkDeclaration {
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
        NetworkRequest {
            ipv6: self.ipv6,
            ipv4: self.ipv4,
            ..spec.with_access_lists(self.lists.clone()).into()
        }
    }
}

impl DockerNetworkRecord {
    /// The tenant's network that the option `tenant` has asked for, once its name is known.
    pub fn tenant_network_name(&self) -> Option<NetworkName> {
        match self.link_arg() {
            Ok(LinkArg::Network(name)) if name.as_str() != PLACEHOLDER_NETWORK_NAME => {
                self.declaration.is_some().then_some(name)
            }
            _ => None,
        }
    }

    /// Its entry in the users of a tenant's network.
    pub fn network_user_id(&self) -> String {
        format!("{NETWORK_USER_PREFIX}{}/{}", self.host, self.id)
    }

    /// The key of the record that such an entry names.
    pub fn user_id_to_key(user: &str) -> Option<Vec<u8>> {
        let (host, id) = user.strip_prefix(NETWORK_USER_PREFIX)?.rsplit_once('/')?;
        Some(keys::docker_network_key(host, id))
    }

    pub fn link_arg(&self) -> Result<LinkArg> {
        self.words.first().map_or("", String::as_str).parse()
    }

    pub fn link_config(&self) -> Result<AttachLinkOptions> {
        let mut given = DriverOptions::from_args(self.words.get(1..).unwrap_or_default());
        let options = given.take_options()?;
        given.reject_unknown().map(|()| options)
    }
}

impl KeyedRecord for DockerNetworkRecord {
    fn key(&self) -> Vec<u8> {
        keys::docker_network_key(&self.host, &self.id)
    }
}

impl AttachmentRecord {
    /// Whether the attachment is an endpoint of a Docker network.
    pub fn is_docker_endpoint(&self) -> bool {
        let network = self.engine_network.as_ref();
        network.is_some_and(EngineNetworkMembership::is_docker)
    }

    /// The first 12 digits of its container's id, by whichever way it was connected. Docker tells its drivers no
    /// container, so there the id is the first of the automatic DNS names.
    pub fn short_container_id(&self) -> Option<&str> {
        let id = match &self.engine_network {
            Some(network) if network.is_docker() => self.dns.as_ref()?.names.first()?.as_str(),
            Some(network) => network.container.as_str(),
            None => self.container.as_deref()?,
        };
        let is_id = id.bytes().all(|byte| byte.is_ascii_hexdigit());
        id.get(..12).filter(|_| is_id)
    }
}

impl Registry<'_> {
    /// Those of this host that can be read.
    pub fn docker_networks(&self) -> Result<Vec<DockerNetworkRecord>> {
        let all = self.list_records(&keys::one_host_docker_networks_prefix(self.host))?;
        Ok(all.into_iter().flatten().collect())
    }
}
