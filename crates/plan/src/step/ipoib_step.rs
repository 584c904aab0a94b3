//! Changes to a child of an InfiniBand NIC. Its hardware address is not netpipe's choice and
//! proves nothing, so before it is marked it is known by its name, its kind and its NIC.

use crate::step::shell_command::netns_path_from_nsenter;
use netpipe_spec::{IfName, IpoibOptions};

/// A child of an InfiniBand NIC, in the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpoibChild {
    pub ifname: IfName,
    pub parent: IfName,
    pub mtu: u32,
    pub ipoib: IpoibOptions,
    pub mark: String,
}

/// One change to such a child.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpoibStep {
    Add(IpoibChild),
    /// Deletes it, if it has the mark, or none and is this NIC's.
    Del(IpoibChild),
}

impl IpoibStep {
    pub fn inverse(&self) -> Option<Self> {
        match self {
            Self::Add(child) => Some(Self::Del(child.clone())),
            Self::Del(_) => None,
        }
    }

    /// The equal command. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        match self {
            Self::Add(child) => {
                let IpoibChild {
                    ifname,
                    parent,
                    mtu,
                    ipoib,
                    ..
                } = child;
                let netns = netns_path_from_nsenter(enter);
                format!("ip link add link {parent} name {ifname} netns {netns} mtu {mtu} {ipoib}")
            }
            Self::Del(child) => format!("{enter} ip link del {}", child.ifname),
        }
    }
}
