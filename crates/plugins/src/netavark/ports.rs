//! The ports of `podman run -p`. netavark tells them to each of the container's networks.

use serde::Deserialize;

use netpipe_base::Result;
use netpipe_spec::PortMapping;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct NetavarkPortMapping {
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// The number of ports.
    range: u16,
    /// One, or several with commas between them.
    protocol: String,
}

pub(super) fn parse_port_mappings(all: &[NetavarkPortMapping]) -> Result<Vec<PortMapping>> {
    let mut ports = Vec::new();
    for one in all {
        let address = Some(one.host_ip.as_str()).filter(|text| !text.is_empty());
        let address = address.map(netpipe_spec::parse_ip).transpose()?;
        for protocol in one.protocol.split(',') {
            let protocol = Some(protocol).filter(|word| !word.is_empty());
            ports.push(PortMapping {
                fabric: false,
                address,
                host: one.host_port,
                port: one.container_port,
                count: one.range.max(1),
                protocol: protocol.unwrap_or("tcp").parse()?,
            });
        }
    }
    Ok(PortMapping::restrict_overlaps_to_ipv4(ports))
}
