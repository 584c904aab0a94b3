//! The ports of `podman run -p`. netavark tells them to each of the container's networks.

use serde::Deserialize;

use netpipe_base::Result;
use netpipe_spec::Publish;

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(super) struct PortMapping {
    host_ip: String,
    host_port: u16,
    container_port: u16,
    /// The number of ports.
    range: u16,
    /// One, or several with commas between them.
    protocol: String,
}

pub(super) fn published(all: &[PortMapping]) -> Result<Vec<Publish>> {
    let mut ports = Vec::new();
    for one in all {
        let address = Some(one.host_ip.as_str()).filter(|text| !text.is_empty());
        let address = address.map(netpipe_spec::ip).transpose()?;
        for protocol in one.protocol.split(',') {
            let protocol = Some(protocol).filter(|word| !word.is_empty());
            ports.push(Publish {
                fabric: false,
                address,
                host: one.host_port,
                port: one.container_port,
                count: one.range.max(1),
                protocol: protocol.unwrap_or("tcp").parse()?,
            });
        }
    }
    Ok(Publish::leave_ipv6_to_named(ports))
}
