//! A link that is made straight in the target.

use std::fmt;

use crate::step::shell_command::netns_path_from_nsenter;
use crate::{NetnsSide, Step};
use netpipe_spec::{IfName, Mac, NicSubinterfaceMode};

/// A link to be made in the target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTargetLink {
    pub ifname: IfName,
    /// Its MAC, if it has one of its own: with the alias not set yet, it proves whose link
    /// this is.
    pub mac: Option<Mac>,
    /// Its later mark, if it has no MAC of its own.
    pub birth: Option<String>,
    pub mtu: u32,
    pub what: DummyOrSubinterfaceSpec,
}

/// The kind of a new link, with its properties.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DummyOrSubinterfaceSpec {
    Dummy,
    OnNic {
        parent: IfName,
        mode: NicSubinterfaceMode,
        /// The MACs that it accepts, in mode `source`.
        sources: Vec<Mac>,
    },
}

impl fmt::Display for DummyOrSubinterfaceSpec {
    /// As the rest of a line of `ip link add`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dummy => f.write_str("type dummy"),
            Self::OnNic { mode, sources, .. } => {
                f.write_str(&format_type_and_mode_args(*mode, sources))
            }
        }
    }
}

/// The rest of a line of `ip link add` or `ip link set` for a link on a NIC.
pub fn format_type_and_mode_args(mode: NicSubinterfaceMode, sources: &[Mac]) -> String {
    let mut text = format!("type {} mode {mode}", mode.link_kind());
    if mode == NicSubinterfaceMode::Source {
        text += " macaddr set";
        for mac in sources {
            text += &format!(" {mac}");
        }
    }
    text
}

impl NewTargetLink {
    /// The step that deletes it again, if it is the one that was made.
    pub fn inverse(self) -> Step {
        Step::DelLink {
            side: NetnsSide::Target,
            name: self.ifname,
            mac: self.mac,
            mark: self.birth,
        }
    }

    /// The equal command of iproute2. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        let Self {
            ifname, mtu, what, ..
        } = self;
        let netns = netns_path_from_nsenter(enter);
        let on = match what {
            DummyOrSubinterfaceSpec::Dummy => String::new(),
            DummyOrSubinterfaceSpec::OnNic { parent, .. } => format!("link {parent} "),
        };
        let address = self.mac.map(|mac| format!("address {mac} "));
        format!(
            "ip link add {on}name {ifname} netns {netns} {}mtu {mtu} {what}",
            address.unwrap_or_default()
        )
    }
}
