//! Steps that lend a host NIC to a container (the *target*), as in `netpipe attach web phys:eth1`,
//! and bring it back.
//!
//! Moving a NIC to another namespace strips it of its addresses and routes, and it may get another
//! name there. So each step carries the NIC's original state, from which the return restores it. If
//! the container exits first, the kernel moves the NIC back by itself, and netpipe finds it by its
//! alias, the *owner mark*.

use crate::step::shell_command::netns_path_from_nsenter;
use netpipe_registry::link_ends::OriginalNicState;
use netpipe_spec::IfName;

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct NicMovedIntoTarget {
    /// The NIC's name on the host.
    pub name: IfName,
    /// The NIC's name in the target.
    pub ifname: IfName,
    pub mark: String,
    pub original_state: OriginalNicState,
}

/// One change to a host NIC that is moved into a target.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PhysicalNicStep {
    /// Moves the NIC into the target and renames it, leaving it down, in one message. A wireless
    /// NIC moves with its radio, and is renamed by a second message.
    MoveIn(NicMovedIntoTarget),
    /// Moves the NIC back from the target, or finds it wherever the kernel has put it on the host.
    /// Then restores its name, MTU, MAC, sysctls, addresses, up state and routes, skipping what is
    /// already correct. Takes several messages.
    ReturnToHost(NicMovedIntoTarget),
    /// Gives the returned NIC its original alias back, in place of the one that netpipe set.
    Unmark(NicMovedIntoTarget),
}

impl PhysicalNicStep {
    pub fn inverse(&self) -> Option<Self> {
        match self {
            Self::MoveIn(nic) => Some(Self::ReturnToHost(nic.clone())),
            Self::ReturnToHost(_) | Self::Unmark(_) => None,
        }
    }

    /// Returns the equivalent shell commands. `enter` is the command prefix that runs a program in
    /// the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        match self {
            Self::MoveIn(nic) => {
                let NicMovedIntoTarget { name, ifname, .. } = nic;
                let netns = netns_path_from_nsenter(enter);
                match nic.original_state.radio {
                    Some(radio) => format!(
                        "iw phy#{radio} set netns name {netns}\n{enter} ip link set {name} name \
                         {ifname}"
                    ),
                    None => format!("ip link set {name} netns {netns} name {ifname}"),
                }
            }
            Self::ReturnToHost(nic) => nic.format_return_to_host_commands(enter).join("\n"),
            Self::Unmark(NicMovedIntoTarget {
                name,
                original_state,
                ..
            }) => {
                format!("ip link set {name} alias '{}'", original_state.alias)
            }
        }
    }
}

impl NicMovedIntoTarget {
    /// Returns the commands that restore the NIC on the host. An empty `enter` means that the NIC
    /// is already on the host, perhaps under another name.
    fn format_return_to_host_commands(&self, enter: &str) -> Vec<String> {
        let Self {
            name,
            ifname,
            original_state,
            ..
        } = self;
        let mut lines = match original_state.radio {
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
            original_state.mtu, original_state.mac
        ));
        let settings = original_state.settings.iter();
        lines.extend(settings.map(|setting| format!("sysctl -w '{setting}'")));
        if original_state.up {
            lines.push(format!("ip link set {name} up"));
        }

        let addresses = original_state.addresses.iter();
        lines.extend(addresses.map(|address| format!("ip address add {address} dev {name}")));
        let routes = original_state.routes.iter();
        lines.extend(routes.map(|route| format!("ip route add {route} dev {name}")));
        lines
    }
}
