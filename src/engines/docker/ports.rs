//! Docker's `-p`. It tells a container's ports to the one network that is the container's way out, and
//! takes them back when another one becomes that.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use serde::Deserialize;
use serde_json::Value;

use super::links as networks;
use super::read;
use super::way_out::{self, Port};
use crate::engines::builtin::Map;
use crate::error::{Error, Result};
use crate::ops::Context;
use crate::spec::{self, Protocol};

const PORTS: &str = "com.docker.network.portmap";

/// True if another network is the container's way out for IPv6.
const NO_IPV6: &str = "com.docker.network.driver.private.no_proxy_6to4";

/// `PortBinding` of moby's libnetwork/types.
#[derive(Deserialize, Default)]
#[serde(rename_all = "PascalCase", default)]
struct Binding {
    /// The number of the protocol in IP.
    proto: u8,
    port: u16,
    #[serde(rename = "HostIP")]
    host_ip: String,
    /// 0 for any port.
    host_port: u16,
    host_port_end: u16,
}

impl Binding {
    fn port(&self) -> Result<Port> {
        let protocol = match self.proto {
            6 => Protocol::Tcp,
            17 => Protocol::Udp,
            other => {
                let name = if other == 132 { "SCTP" } else { "its protocol" };
                let why = format!(
                    "port {} cannot be published: netpipe does not forward {name}",
                    self.port
                );
                return Err(Error::usage(why).hint("publish only ports of TCP and UDP"));
            }
        };
        let address = Some(self.host_ip.as_str()).filter(|text| !text.is_empty());
        let (first, last) = (self.host_port, self.host_port_end.max(self.host_port));
        Ok(Port {
            address: address.map(spec::ip).transpose()?,
            host: (first > 0).then_some(first..=last),
            port: self.port,
            protocol,
        })
    }
}

/// Answers `ProgramExternalConnectivity`.
pub(super) fn program(ctx: &Context, endpoint: &str, options: &Map) -> Result<()> {
    let bindings: Option<Vec<Binding>> = read(options.get(PORTS).cloned().unwrap_or_default())?;
    let bindings = bindings.unwrap_or_default();
    let Some((record, spec)) = networks::served(ctx, endpoint)? else {
        return match bindings.is_empty() {
            true => Ok(()),
            false => Err(Error::usage(
                "ports cannot be published: the gateway of this network is not this host",
            )
            .hint("leave them out: the container has an address of its own in the network")),
        };
    };
    let mut ports: Vec<_> = bindings.iter().map(Binding::port).collect::<Result<_>>()?;
    // If each family has a way out of its own, Docker tells all ports to both.
    let family: Option<IpAddr> = match options.get(NO_IPV6) == Some(&Value::Bool(true)) {
        _ if record.addresses.iter().all(ipnetwork::IpNetwork::is_ipv6) => {
            Some(Ipv6Addr::UNSPECIFIED.into())
        }
        true => Some(Ipv4Addr::UNSPECIFIED.into()),
        false => None,
    };
    if let Some(any) = family {
        ports.retain_mut(|one| one.address.get_or_insert(any).is_ipv4() == any.is_ipv4());
    }
    way_out::open(ctx, endpoint, &spec, &ports)
}
