//! Steps for a child interface of an InfiniBand NIC. netpipe cannot choose its hardware address, so
//! until netpipe has set the link's alias (the owner mark), the link is identified by its name,
//! kind and parent NIC.

use crate::step::shell_command::format_command_in_target_netns;
use netpipe_base::{NsenterPrefix, command, split_words};
use netpipe_spec::{IfName, IpoibOptions};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct IpoibChild {
    pub ifname: IfName,
    pub parent: IfName,
    pub mtu: u32,
    pub ipoib: IpoibOptions,
    pub mark: String,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum IpoibStep {
    Add(IpoibChild),
    /// Deletes the child interface if it has the owner mark, or if it has no mark and belongs to
    /// this NIC.
    Del(IpoibChild),
}

impl IpoibStep {
    pub fn inverse(&self) -> Option<Self> {
        match self {
            Self::Add(child) => Some(Self::Del(child.clone())),
            Self::Del(_) => None,
        }
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        match self {
            Self::Add(child) => {
                let IpoibChild { ifname, parent, mtu, ipoib, .. } = child;
                let netns = enter.netns_path();
                command!("ip link add link", parent, "name", ifname, "netns", ..netns, "mtu", mtu)
                    .words(split_words(ipoib))
                    .into()
            }
            Self::Del(child) => {
                format_command_in_target_netns(enter, &command!("ip link del", child.ifname))
            }
        }
    }
}
