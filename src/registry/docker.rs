//! Networks of Docker whose links netpipe makes. Docker tells their options once, when they are created.

use std::net::IpAddr;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use super::record::{AttachmentRecord, EngineNetwork};
use super::single::Single;
use super::{Registry, keys};
use crate::error::Result;
use crate::spec::options::Given;
use crate::spec::{IfName, LinkArg, LinkConfig};

#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct DockerNetwork {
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
    /// Whether it is being made or removed. If that is cut off, Docker forgets the network.
    #[serde(skip_serializing_if = "std::ops::Not::not", default)]
    pub unfinished: bool,
}

impl DockerNetwork {
    pub fn link(&self) -> Result<LinkArg> {
        self.words.first().map_or("", String::as_str).parse()
    }

    pub fn options(&self) -> Result<LinkConfig> {
        let mut given = Given::of_words(self.words.get(1..).unwrap_or_default());
        let options = given.take()?;
        given.finish().map(|()| options)
    }
}

impl Single for DockerNetwork {
    fn key(&self) -> Vec<u8> {
        keys::docker_network(&self.host, &self.id)
    }
}

impl AttachmentRecord {
    /// Whether the attachment is an endpoint of a Docker network.
    pub fn is_dockers(&self) -> bool {
        let network = self.engine_network.as_ref();
        network.is_some_and(EngineNetwork::is_dockers)
    }
}

impl Registry<'_> {
    /// Those of this host that can be read.
    pub fn docker_networks(&self) -> Result<Vec<DockerNetwork>> {
        let all = self.singles(&keys::docker_networks(self.host))?;
        Ok(all.into_iter().flatten().collect())
    }
}
