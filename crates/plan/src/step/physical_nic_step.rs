//! Changes to a NIC of the host that moves into a target, and comes home.

use crate::step::shell_command::netns_path_from_nsenter;
use netpipe_registry::link_ends::OriginalNicState;
use netpipe_spec::IfName;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NicMovedIntoTarget {
    pub name: IfName,
    pub ifname: IfName,
    pub mark: String,
    pub home: OriginalNicState,
}

/// One change to a NIC.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PhysicalNicStep {
    /// Moves it into the target, under its name there, down: one message. A wireless one
    /// moves with its radio, and gets its name by a second message.
    MoveIn(NicMovedIntoTarget),
    /// Brings it home from the target, or from wherever on the host the kernel has put it,
    /// and gives it what it had: name, MTU, MAC, settings, addresses, up, routes. Several
    /// messages; what it has already is left out.
    GoHome(NicMovedIntoTarget),
    Unmark(NicMovedIntoTarget),
}

impl PhysicalNicStep {
    pub fn inverse(&self) -> Option<Self> {
        match self {
            Self::MoveIn(nic) => Some(Self::GoHome(nic.clone())),
            Self::GoHome(_) | Self::Unmark(_) => None,
        }
    }

    /// The equal commands. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        match self {
            Self::MoveIn(nic) => {
                let NicMovedIntoTarget { name, ifname, .. } = nic;
                let netns = netns_path_from_nsenter(enter);
                match nic.home.radio {
                    Some(radio) => format!(
                        "iw phy#{radio} set netns name {netns}\n{enter} ip link set {name} name {ifname}"
                    ),
                    None => format!("ip link set {name} netns {netns} name {ifname}"),
                }
            }
            Self::GoHome(nic) => nic.format_return_to_host_commands(enter).join("\n"),
            Self::Unmark(NicMovedIntoTarget { name, home, .. }) => {
                format!("ip link set {name} alias '{}'", home.alias)
            }
        }
    }
}

impl NicMovedIntoTarget {
    /// Without `enter` it is on the host already, perhaps under another name.
    fn format_return_to_host_commands(&self, enter: &str) -> Vec<String> {
        let Self {
            name, ifname, home, ..
        } = self;
        let mut lines = match home.radio {
            _ if enter.is_empty() && ifname == name => Vec::new(),
            _ if enter.is_empty() => vec![format!("ip link set {ifname} down name {name}")],
            Some(radio) => vec![
                format!("{enter} iw phy#{radio} set netns 1"),
                format!("ip link set {ifname} name {name}"),
            ],
            None => vec![format!("{enter} ip link set {ifname} netns 1 name {name}")],
        };
        lines.push(format!(
            "ip link set {name} mtu {} address {}",
            home.mtu, home.mac
        ));
        let settings = home.settings.iter();
        lines.extend(settings.map(|setting| format!("sysctl -w '{setting}'")));
        if home.up {
            lines.push(format!("ip link set {name} up"));
        }
        let addresses = home.addresses.iter();
        lines.extend(addresses.map(|held| format!("ip address add {held} dev {name}")));
        let routes = home.routes.iter();
        lines.extend(routes.map(|route| format!("ip route add {route} dev {name}")));
        lines
    }
}
