//! Parses the ports of `podman run -p`. netavark passes them to each of the container's networks.

use serde::Deserialize;

use netpipe_base::Result;
use netpipe_spec::PortMapping;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct NetavarkPortMapping {
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// The number of consecutive ports in the mapping.
    range: u16,
    /// One protocol name, or several separated by commas.
    protocol: String,
}

pub(super) fn parse_port_mappings(mappings: &[NetavarkPortMapping]) -> Result<Vec<PortMapping>> {
    let mut ports = Vec::new();
    for mapping in mappings {
        let address = match mapping.host_ip.as_str() {
            "" => None,
            text => Some(netpipe_spec::parse_ip(text)?),
        };
        for protocol in mapping.protocol.split(',') {
            let protocol = if protocol.is_empty() { "tcp" } else { protocol };
            ports.push(PortMapping {
                fabric: false,
                address,
                host_port: mapping.host_port,
                container_port: mapping.container_port,
                count: mapping.range.max(1),
                protocol: protocol.parse()?,
            });
        }
    }
    Ok(PortMapping::make_ipv4_only_if_also_published_on_ipv6(ports))
}
