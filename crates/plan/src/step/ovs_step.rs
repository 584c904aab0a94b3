//! Steps that change Open vSwitch through its database at `db`.
//!
//! Bridges and ports have their owner mark in `external_ids`. A step that deletes one carries the
//! expected `mark`, so that it does not remove someone else's bridge or port of the same name.

use std::fmt::Display;

use crate::step::shell_command::format_command_in_target_netns;
use netpipe_base::{NsenterPrefix, ShellCommand, command};
use netpipe_spec::{IfName, Mac, OvsdbRemote, VlanId};
use netpipe_sys::ovsdb::{
    OWNER_MARK_EXTERNAL_ID, OvsBridgeConfig, OvsBridgeSetting, OvsPortConfig,
    vsctl_vlan_column_values,
};

/// The default address of the Open vSwitch database. Commands for this address need no `--db`
/// option.
pub const DEFAULT_OVSDB_SOCKET: &str = "unix:/var/run/openvswitch/db.sock";

/// One change to Open vSwitch. Each variant except `DisableChecksumOffload` is one database
/// transaction, and ends when the switch has applied it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum OvsStep {
    AddBridge {
        db: OvsdbRemote,
        bridge: OvsBridgeConfig,
    },
    DelBridge {
        db: OvsdbRemote,
        name: IfName,
        mark: String,
        /// Whether to keep the bridge if it has ports or the host has addresses on it.
        only_unused: bool,
    },
    MarkBridge {
        db: OvsdbRemote,
        name: IfName,
        /// The new owner mark. Empty to remove the mark.
        mark: String,
        before: String,
    },
    SetBridge {
        db: OvsdbRemote,
        name: IfName,
        setting: OvsBridgeSetting,
        before: OvsBridgeSetting,
    },
    AddPort {
        db: OvsdbRemote,
        port: OvsPortConfig,
    },
    SetPort {
        db: OvsdbRemote,
        port: Box<OvsPortConfig>,
        before: Box<OvsPortConfig>,
    },
    DelPort {
        db: OvsdbRemote,
        name: IfName,
        mark: String,
    },
    /// Keeps the bridge from learning `mac` on another port. The entry goes with the port.
    PinMac {
        db: OvsdbRemote,
        bridge: IfName,
        port: IfName,
        vlan: VlanId,
        mac: Mac,
    },
    /// Disables checksum offload on this link of the target. A userspace datapath reads frames as
    /// they are, so a checksum left for hardware would never be filled in.
    DisableChecksumOffload {
        dev: IfName,
    },
}

impl OvsStep {
    /// A deleted bridge or port is not recreated.
    pub fn inverse(&self) -> Option<Self> {
        match self.clone() {
            Self::AddBridge { db, bridge } => Some(Self::DelBridge {
                db,
                name: bridge.name,
                mark: bridge.mark,
                only_unused: true,
            }),
            Self::MarkBridge { db, name, mark, before } => {
                Some(Self::MarkBridge { db, name, mark: before, before: mark })
            }
            Self::SetBridge { db, name, setting, before } => {
                Some(Self::SetBridge { db, name, setting: before, before: setting })
            }
            Self::AddPort { db, port } => {
                Some(Self::DelPort { db, name: port.name, mark: port.mark })
            }
            Self::SetPort { db, port, before } => {
                Some(Self::SetPort { db, port: before, before: port })
            }
            Self::DelBridge { .. }
            | Self::DelPort { .. }
            | Self::PinMac { .. }
            | Self::DisableChecksumOffload { .. } => None,
        }
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        let (db, arguments) = match self {
            Self::AddBridge { db, bridge } => (db, format_add_bridge_args(bridge)),
            Self::DelBridge { db, name, .. } => (db, command!("del-br", name)),
            Self::MarkBridge { db, name, mark, .. } if mark.is_empty() => {
                (db, command!("remove Bridge", name, "external_ids", OWNER_MARK_EXTERNAL_ID))
            }
            Self::MarkBridge { db, name, mark, .. } => {
                (db, command!("set Bridge", name, ..format_owner_mark_arg(mark)))
            }
            Self::SetBridge { db, name, setting, .. } => {
                (db, format_bridge_setting_args(name, setting))
            }
            Self::AddPort { db, port } => {
                (db, command!("add-port", port.bridge, ..format_port_args(port)))
            }
            Self::SetPort { db, port, .. } => {
                let clear = command!("clear Port", port.name, "tag trunks vlan_mode")
                    .words(command!("-- set Port", port.name, "protected=false"));
                (db, command!(..clear, "-- set Port", ..format_port_args(port)))
            }
            Self::DelPort { db, name, .. } => (db, command!("del-port", name)),
            Self::PinMac { bridge, port, vlan, mac, .. } => {
                return command!("ovs-appctl fdb/add", bridge, port, vlan, mac).into();
            }
            Self::DisableChecksumOffload { dev } => {
                return format_command_in_target_netns(
                    enter,
                    &command!("ethtool -K", dev, "tx off"),
                );
            }
        };
        format_vsctl_prefix(db).append(&arguments).into()
    }
}

fn format_add_bridge_args(bridge: &OvsBridgeConfig) -> ShellCommand {
    let name = &bridge.name;
    let datapath = bridge.datapath_type.as_ref().map(|kind| format!("datapath_type={kind}"));
    let arguments = command!("add-br", name, "-- set Bridge", name, ..datapath)
        .append_literal_if(bridge.stp, "stp_enable=true")
        .words(format_mac_arg(&bridge.mac))
        .words(format_owner_mark_arg(&bridge.mark));
    match bridge.mtu {
        Some(mtu) => command!(..arguments, "-- set Interface", name, format!("mtu_request={mtu}")),
        None => arguments,
    }
}

fn format_bridge_setting_args(name: &IfName, setting: &OvsBridgeSetting) -> ShellCommand {
    match setting {
        OvsBridgeSetting::Stp(on) => command!("set Bridge", name).joined("stp_enable=", on),
        OvsBridgeSetting::Mac(mac) => command!("set Bridge", name, ..format_mac_arg(mac)),
        OvsBridgeSetting::Mtu(Some(mtu)) => {
            command!("set Interface", name).joined("mtu_request=", mtu)
        }
        OvsBridgeSetting::Mtu(None) => command!("clear Interface", name, "mtu_request"),
    }
}

fn format_port_args(port: &OvsPortConfig) -> ShellCommand {
    let OvsPortConfig { name, kind, options, vlan, mark, .. } = port;

    let mut columns = vsctl_vlan_column_values(vlan);
    if port.protected {
        columns.push(("protected", "true".into()));
    }
    let columns = columns.iter().map(|(column, value)| format!("{column}={value}"));

    let kind = kind.as_ref().map(|kind| format!("type={kind}"));
    let options = options.iter().map(|(key, value)| format!("options:{key}={value}"));
    let mark = format_owner_mark_arg(mark);
    command!(name, ..columns)
        .append(&mark)
        .words(command!("-- set Interface", name, ..kind, ..options))
        .append(&mark)
}

fn format_vsctl_prefix(db: &OvsdbRemote) -> ShellCommand {
    match db.to_string() {
        address if address == DEFAULT_OVSDB_SOCKET => command!("ovs-vsctl"),
        other => command!("ovs-vsctl").joined("--db=", &other),
    }
}

fn format_owner_mark_arg(mark: &str) -> ShellCommand {
    format_string_column(&format!("external_ids:{OWNER_MARK_EXTERNAL_ID}="), mark)
}

fn format_mac_arg(mac: &impl Display) -> ShellCommand {
    format_string_column("other_config:hwaddr=", &mac.to_string())
}

/// `ovs-vsctl` takes a string with a colon only in JSON's quotes.
fn format_string_column(key: &str, value: &str) -> ShellCommand {
    ShellCommand::default().joined(key, &format!("{value:?}"))
}

#[cfg(test)]
mod tests {
    use super::{NsenterPrefix, OvsStep};
    use netpipe_sys::ovsdb::{OvsPortConfig, OvsPortVlans};

    fn sample_add_port_step(vlan: Option<&str>) -> OvsStep {
        OvsStep::AddPort {
            db: super::DEFAULT_OVSDB_SOCKET.parse().unwrap(),
            port: OvsPortConfig {
                bridge: "ovs0".parse().unwrap(),
                name: "p0".parse().unwrap(),
                kind: None,
                options: [].into(),
                vlan: OvsPortVlans::for_container(vlan.map(|text| text.parse().unwrap())),
                protected: false,
                mark: "netpipe:x".into(),
            },
        }
    }

    #[test]
    fn a_port_is_the_command_it_equals() {
        let mark = "external_ids:netpipe-mark='\"netpipe:x\"'";
        for (vlan, columns) in [
            (None, " trunks=0"),
            (Some("10"), " tag=10"),
            (Some("trunk:10,20-21"), " vlan_mode=trunk trunks=10,20,21"),
            (Some("trunk:10,native=5"), " vlan_mode=native-untagged tag=5 trunks=10"),
        ] {
            assert_eq!(
                sample_add_port_step(vlan).to_shell_command(NsenterPrefix::NONE),
                format!("ovs-vsctl add-port ovs0 p0{columns} {mark} -- set Interface p0 {mark}")
            );
        }
    }

    #[test]
    fn a_port_is_taken_back_by_its_mark() {
        let undo = sample_add_port_step(None).inverse();
        std::assert_matches!(undo, Some(OvsStep::DelPort { mark, .. }) if mark == "netpipe:x");
    }
}
