//! Describes a dummy, macvlan or ipvlan link that is created directly inside the target.

use std::fmt;

use crate::{NetnsSide, Step};
use netpipe_base::{NsenterPrefix, ShellCommand, command, split_words};
use netpipe_spec::{IfName, Mac, NicSubinterfaceMode};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NewTargetLink {
    pub ifname: IfName,
    /// The link's MAC, by which netpipe recognises the link until its alias is set. `None` if the
    /// link shares its parent's MAC.
    pub mac: Option<Mac>,
    /// The alias that the link will get, if it has no MAC of its own. The link is created in an
    /// interface group derived from this alias, which identifies it until the alias is set.
    pub creation_mark: Option<String>,
    pub mtu: u32,
    pub spec: NewLinkTypeSpec,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum NewLinkTypeSpec {
    Dummy,
    OnNic {
        parent: IfName,
        mode: NicSubinterfaceMode,
        /// The source MACs that the link accepts in macvlan mode `source`.
        sources: Vec<Mac>,
    },
}

impl fmt::Display for NewLinkTypeSpec {
    /// Formats the kind as the trailing arguments of `ip link add`.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Dummy => f.write_str("type dummy"),
            Self::OnNic { mode, sources, .. } => {
                fmt::Display::fmt(&format_type_and_mode_args(*mode, sources), f)
            }
        }
    }
}

/// Formats the `type` and `mode` arguments of `ip link add` or `ip link set` for a macvlan or
/// ipvlan link.
pub fn format_type_and_mode_args(mode: NicSubinterfaceMode, sources: &[Mac]) -> ShellCommand {
    let arguments = command!("type", mode.link_kind(), "mode", mode);
    if mode == NicSubinterfaceMode::Source {
        arguments.literal("macaddr set").words(sources)
    } else {
        arguments
    }
}

impl NewTargetLink {
    /// Returns the step that deletes the link, provided that its MAC, alias or interface group
    /// still identifies it.
    pub fn inverse(self) -> Step {
        Step::DelLink {
            side: NetnsSide::Target,
            name: self.ifname,
            mac: self.mac,
            mark: self.creation_mark,
        }
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        let Self { ifname, mtu, spec, .. } = self;
        let netns = enter.netns_path();
        let parent = match spec {
            NewLinkTypeSpec::Dummy => None,
            NewLinkTypeSpec::OnNic { parent, .. } => Some(parent),
        };
        command!("ip link add")
            .option("link", parent)
            .words(command!("name", ifname, "netns", ..netns))
            .option("address", self.mac)
            .words(command!("mtu", mtu, ..split_words(spec)))
            .into()
    }
}
