//! The options of a bridge, shared by `netpipe bridge add`, topology files and Compose services.
//!
//! Some options fit only a Linux bridge, and some only Open vSwitch. The choice partly depends on
//! the argument that names the bridge, which the methods receive as `link`.

use crate::topology::{BridgeItem, BridgePortItem, FilePosition};
use crate::{
    IfName, LinkKind, LinkSpec, MacArg, Mtu, OvsDatapath, StaticAddress, VlanProtocol,
    define_options, name_starts_with_ovs,
};
use netpipe_base::{Error, Result};

define_options! {
    #[derive(serde::Serialize)]
    pub struct BridgeOptions {
        /// Create an Open vSwitch bridge
        #[arg(long)]
        ovs: bool,
        /// The datapath of Open vSwitch: `system` (kernel) or `netdev` (userspace) [default: system, if
        /// the kernel has it]
        #[arg(long, value_name = "TYPE")]
        datapath: Option<OvsDatapath>,
        /// An IP address for the host on the bridge; repeatable
        #[arg(long = "address", value_name = "ADDRESS", value_delimiter = ',')]
        addresses: Vec<StaticAddress>,
        /// The MTU in bytes
        #[arg(long)]
        mtu: Option<Mtu>,
        /// The MAC address [default: a stable address derived from the host and the bridge name]
        #[arg(long)]
        mac: Option<MacArg>,
        /// Enable the Spanning Tree Protocol (STP)
        #[arg(long)]
        stp: bool,
        /// Enable VLAN filtering; new ports are untagged members of VLAN 1
        #[arg(long)]
        vlan_filtering: bool,
        /// The VLAN protocol: 802.1Q, or 802.1ad for the outer tags of QinQ [default: 802.1Q]
        #[arg(long, value_name = "PROTOCOL", requires = "vlan_filtering")]
        vlan_protocol: Option<VlanProtocol>,
        /// A host interface to add as a port; repeatable
        #[arg(long = "port", value_name = "IF")]
        ports: Vec<IfName>,
    }
}

impl BridgeOptions {
    /// Returns whether the bridge is an Open vSwitch bridge. An explicit kind in `link` decides;
    /// otherwise `--ovs` or a name that starts with `ovs` selects Open vSwitch.
    pub fn selects_ovs(&self, link: &LinkSpec) -> bool {
        match link.kind {
            None => self.ovs || name_starts_with_ovs(&link.name),
            Some(kind) => kind == LinkKind::Ovs,
        }
    }

    pub fn validate_for_bridge(&self, link: &LinkSpec) -> Result<()> {
        let usage_error = |message: &str, hint: &str| Err(Error::usage(message).with_hint(hint));
        let is_ovs = self.selects_ovs(link);

        if let Some(kind) = link.kind
            && !matches!(kind, LinkKind::Bridge | LinkKind::Ovs)
        {
            let message = format!("`{kind}` is not a kind of bridge");
            return usage_error(&message, "specify a plain name, `bridge:NAME` or `ovs:NAME`");
        }
        let flag_conflicts_with_explicit_kind = self.ovs && link.kind == Some(LinkKind::Bridge);
        if flag_conflicts_with_explicit_kind {
            let message = "`bridge:` specifies a Linux bridge, but `ovs` an Open vSwitch bridge";
            return usage_error(message, "use only one of the two");
        }

        if self.datapath.is_some() && !is_ovs {
            let message = "`datapath` applies only to an Open vSwitch bridge";
            return usage_error(message, "write the bridge's name as `ovs:NAME`");
        }
        if is_ovs && self.vlan_protocol.unwrap_or_default() != VlanProtocol::Dot1q {
            return usage_error(
                "`vlan-protocol` applies only to a Linux bridge",
                "on Open vSwitch, set the protocol for each port: `ovs-vsctl set Port … \
                 vlan_mode=dot1q-tunnel`",
            );
        }

        let address_with_gateway = self.addresses.iter().find(|address| address.gateway.is_some());
        if let Some(address) = address_with_gateway {
            let message = format!("`{address}` names a gateway");
            return usage_error(&message, "the address of a bridge has no gateway");
        }
        Ok(())
    }

    /// Validates the options, and converts them into the form in which a topology file declares the
    /// bridge `link`.
    pub fn into_validated_topology_bridge(self, link: &LinkSpec) -> Result<BridgeItem> {
        self.validate_for_bridge(link)?;
        Ok(BridgeItem {
            // Options have no position in a file. The parser of topology files fills this in.
            position: FilePosition::default(),
            name: link.name.clone(),
            ovs: self.selects_ovs(link),
            datapath: self.datapath,
            addresses: self.addresses.iter().map(|address| address.ip).collect(),
            mtu: self.mtu,
            mac: self.mac,
            stp: self.stp,
            vlan_protocol: self.vlan_filtering.then_some(self.vlan_protocol.unwrap_or_default()),
            ports: self.ports.into_iter().map(BridgePortItem::from).collect(),
        })
    }
}
