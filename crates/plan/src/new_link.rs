//! A link that is made straight in the target.

use std::fmt;

use crate::command::netns_of;
use crate::{Side, Step};
use netpipe_spec::{IfName, Mac, NicMode};

/// A link to be made in the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewLink {
    pub ifname: IfName,
    /// Its MAC, if it has one of its own: with the alias not set yet, it proves whose link
    /// this is.
    pub mac: Option<Mac>,
    /// Its later mark, if it has no MAC of its own.
    pub birth: Option<String>,
    pub mtu: u32,
    pub what: Virtual,
}

/// The kind of a new link, with its properties.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Virtual {
    Dummy,
    OnNic {
        parent: IfName,
        mode: NicMode,
        /// The MACs that it accepts, in mode `source`.
        sources: Vec<Mac>,
    },
}

impl fmt::Display for Virtual {
    /// As the rest of a line of `ip link add`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dummy => f.write_str("type dummy"),
            Self::OnNic { mode, sources, .. } => f.write_str(&on_nic(*mode, sources)),
        }
    }
}

/// The rest of a line of `ip link add` or `ip link set` for a link on a NIC.
pub fn on_nic(mode: NicMode, sources: &[Mac]) -> String {
    let mut text = format!("type {} mode {mode}", mode.kind());
    if mode == NicMode::Source {
        text += " macaddr set";
        for mac in sources {
            text += &format!(" {mac}");
        }
    }
    text
}

impl NewLink {
    /// The step that deletes it again, if it is the one that was made.
    pub fn inverse(self) -> Step {
        Step::DelLink {
            side: Side::Target,
            name: self.ifname,
            mac: self.mac,
            mark: self.birth,
        }
    }

    /// The equal command of iproute2. `enter` is what runs a program in the target.
    pub fn command(&self, enter: &str) -> String {
        let Self {
            ifname, mtu, what, ..
        } = self;
        let netns = netns_of(enter);
        let on = match what {
            Virtual::Dummy => String::new(),
            Virtual::OnNic { parent, .. } => format!("link {parent} "),
        };
        let address = self.mac.map(|mac| format!("address {mac} "));
        format!(
            "ip link add {on}name {ifname} netns {netns} {}mtu {mtu} {what}",
            address.unwrap_or_default()
        )
    }
}
