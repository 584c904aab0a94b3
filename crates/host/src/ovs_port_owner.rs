//! Identifies which tool has added a port to an Open vSwitch bridge: netpipe, ovs-docker or
//! pipework.

use std::fmt;

use netpipe_lookup::attach_point::is_mark_of_netpipe_created_bridge;
use netpipe_spec::{OWNER_MARK_PREFIX, StoreId, escape_and_truncate};
use netpipe_sys::ovsdb::{OvsBridgeRow, OvsPortRow};

/// The owner mark of a host link that netpipe has made a port, as with `netpipe bridge add --port`
/// or `netpipe bridge port add`.
pub const PORT_OWNER_MARK: &str = "netpipe:port";

pub const TUNNEL_OWNER_MARK: &str = "netpipe:tunnel";

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OvsPortOwner {
    /// A netpipe attachment, with the store ID (if the mark has one) and `host/target/ifname`.
    Attachment(Option<StoreId>, String),
    /// A port that netpipe added for something other than an attachment, such as a NIC or a tunnel.
    Netpipe,
    /// A port of ovs-docker, which stores the container and interface in `external_ids`.
    OvsDocker { container: String, ifname: String },
    /// A port of pipework, which encodes the interface and PID in the port name: `veth1pl4242` is
    /// eth1 of process 4242.
    Pipework { pid: u32, ifname: String },
    /// A port with none of these traces, such as one that an administrator has added.
    Unknown,
}

impl OvsPortOwner {
    pub fn from_port(port: &OvsPortRow) -> Self {
        // An attachment's mark is `netpipe:[STORE/]host/target/ifname`. Other netpipe marks have no
        // slash.
        if let Some(mark) = port.owner_mark()
            && let Some(unprefixed) = mark.strip_prefix(OWNER_MARK_PREFIX)
        {
            let Some((_, after_store_id)) = unprefixed.split_once('/') else {
                return Self::Netpipe;
            };
            return match StoreId::from_owner_mark(mark) {
                Some(store) => Self::Attachment(Some(store), after_store_id.to_owned()),
                None => Self::Attachment(None, unprefixed.to_owned()),
            };
        }

        let external_id = |key: &str| {
            port.interfaces.iter().find_map(|interface| interface.external_ids.get(key)).cloned()
        };
        if let (Some(container), Some(ifname)) =
            (external_id("container_id"), external_id("container_iface"))
        {
            return Self::OvsDocker { container, ifname };
        }

        parse_pipework_port_name(&port.name).unwrap_or(Self::Unknown)
    }

    /// Returns the name of the other tool that manages the port, or `None` if the owner is netpipe
    /// or unknown.
    pub fn foreign_tool_name(&self) -> Option<&'static str> {
        match self {
            Self::OvsDocker { .. } => Some("ovs-docker"),
            Self::Pipework { .. } => Some("pipework"),
            _ => None,
        }
    }
}

/// Parses the name that pipework gives the host side of a veth pair (`LOCAL_IFNAME` in its script).
fn parse_pipework_port_name(name: &str) -> Option<OvsPortOwner> {
    let (ifname, pid) = name.strip_prefix('v')?.rsplit_once("pl")?;
    let is_numeric = !pid.is_empty() && pid.bytes().all(|byte| byte.is_ascii_digit());
    if !is_numeric || ifname.is_empty() {
        return None;
    }
    Some(OvsPortOwner::Pipework { pid: pid.parse().ok()?, ifname: ifname.to_owned() })
}

impl fmt::Display for OvsPortOwner {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Attachment(_, owner) => write!(f, "netpipe: {}", escape_and_truncate(owner)),
            Self::Netpipe => f.write_str("netpipe"),
            Self::OvsDocker { container, ifname } => write!(
                f,
                "ovs-docker: {} of container {}",
                escape_and_truncate(ifname),
                escape_and_truncate(container)
            ),
            Self::Pipework { pid, ifname } => {
                write!(f, "pipework: {} of process {pid}", escape_and_truncate(ifname))
            }
            Self::Unknown => f.write_str("-"),
        }
    }
}

pub fn is_netpipe_bridge(bridge: &OvsBridgeRow) -> bool {
    bridge.owner_mark().is_some_and(is_mark_of_netpipe_created_bridge)
}

#[cfg(test)]
mod tests {
    use super::OvsPortOwner;
    use netpipe_sys::ovsdb::{OWNER_MARK_EXTERNAL_ID, OvsInterfaceRow, OvsPortRow};

    fn sample_port(name: &str, mark: Option<&str>, external_ids: &[(&str, &str)]) -> OvsPortRow {
        let to_owned_pair = |(key, value): &(&str, &str)| ((*key).to_owned(), (*value).to_owned());
        OvsPortRow {
            name: name.into(),
            external_ids: mark
                .map(|mark| (OWNER_MARK_EXTERNAL_ID.into(), mark.into()))
                .into_iter()
                .collect(),
            interfaces: vec![OvsInterfaceRow {
                external_ids: external_ids.iter().map(to_owned_pair).collect(),
                ..OvsInterfaceRow::default()
            }],
            ..OvsPortRow::default()
        }
    }

    #[test]
    fn each_tool_is_known_by_what_it_leaves() {
        let docker_ids = [("container_id", "web"), ("container_iface", "eth1")];
        for (port, expected) in [
            (sample_port("x", Some("netpipe:0123abcd/h1/web/eth1"), &[]), "netpipe: h1/web/eth1"),
            (sample_port("x", Some("netpipe:h1/web/eth1"), &[]), "netpipe: h1/web/eth1"),
            (sample_port("x", Some("netpipe:port"), &docker_ids), "netpipe"),
            (sample_port("ab12_l", None, &docker_ids), "ovs-docker: eth1 of container web"),
            (sample_port("ab12_l", None, &docker_ids[..1]), "-"),
            (sample_port("veth1pl4242", None, &[]), "pipework: eth1 of process 4242"),
            (sample_port("veth1pl", None, &[]), "-"),
            (sample_port("vpl12", None, &[]), "-"),
            (sample_port("veth1", Some("somebody"), &[]), "-"),
        ] {
            assert_eq!(OvsPortOwner::from_port(&port).to_string(), expected);
        }
    }
}
