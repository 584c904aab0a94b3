//! The options of `netpipe attach` for a container that shares one of the host's NICs.
//!
//! `check_nic_options` compares the options with each other. A plain `eth0` does not say which kind
//! of link is meant, so `validated_nic_mode` does the rest once the kind is known.

use std::fmt;
use std::str::FromStr;

use crate::{
    AttachLinkOptions, IpoibMode, LinkKind, first_duplicate, invalid_value_error, join_with_commas,
    keyword_enum, serde_as_text,
};
use netpipe_base::{Error, Result};

/// The value of `--mode`. The macvlan, ipvlan and IPoIB modes all have distinct names, so one
/// option covers them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkMode {
    Nic(NicSubinterfaceMode),
    Ipoib(IpoibMode),
}

impl LinkMode {
    pub fn nic_mode(self) -> Option<NicSubinterfaceMode> {
        match self {
            Self::Nic(mode) => Some(mode),
            Self::Ipoib(_) => None,
        }
    }
}

impl FromStr for LinkMode {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let nic_mode = text.parse().map(Self::Nic);
        nic_mode.or_else(|_| text.parse().map(Self::Ipoib)).map_err(|_| {
            let hint = "macvlan has the modes bridge, private, vepa, passthru, source; ipvlan has \
                     l2, l3, l3s; ipoib has datagram, connected";
            invalid_value_error(text, "a mode", hint)
        })
    }
}

impl fmt::Display for LinkMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Nic(mode) => mode.fmt(f),
            Self::Ipoib(mode) => mode.fmt(f),
        }
    }
}

serde_as_text!(LinkMode);

keyword_enum! {
    /// The mode of a macvlan or ipvlan, named as in iproute2.
    NicSubinterfaceMode, "a mode",
    format!(
        "those of macvlan are {}; those of ipvlan {}",
        format_modes_for_link_kind(LinkKind::Macvlan),
        format_modes_for_link_kind(LinkKind::Ipvlan)
    ),
    {
        /// Macvlans on the same NIC can reach each other directly.
        Bridge = "bridge",
        /// Macvlans on the same NIC cannot reach each other.
        Private = "private",
        /// Macvlans on the same NIC reach each other only if the external switch reflects their
        /// frames.
        Vepa = "vepa",
        /// A single macvlan takes over the NIC, and uses the NIC's MAC address.
        Passthru = "passthru",
        /// The macvlan accepts frames only from the listed source MAC addresses.
        Source = "source",
        /// The ipvlan works at layer 2: it receives frames by destination IP address, and answers
        /// ARP.
        L2 = "l2",
        /// The ipvlan's packets are routed in the parent NIC's namespace, without broadcasts.
        L3 = "l3",
        /// Like `L3`, but the ipvlan's packets also pass the host's firewall.
        L3s = "l3s",
    }
}

impl NicSubinterfaceMode {
    pub fn link_kind(self) -> LinkKind {
        match self {
            Self::L2 | Self::L3 | Self::L3s => LinkKind::Ipvlan,
            _ => LinkKind::Macvlan,
        }
    }

    pub fn default_for_link_kind(kind: LinkKind) -> Option<Self> {
        match kind {
            LinkKind::Macvlan => Some(Self::Bridge),
            LinkKind::Ipvlan => Some(Self::L2),
            _ => None,
        }
    }

    pub fn shares_parent_mac(self) -> bool {
        self == Self::Passthru || self.link_kind() == LinkKind::Ipvlan
    }

    /// Returns whether the mode is routed (`l3` or `l3s`). A routed link has no ARP, so addresses
    /// cannot be announced to neighbours.
    pub fn is_routed(self) -> bool {
        matches!(self, Self::L3 | Self::L3s)
    }

    /// Returns whether the host can reach a subinterface in this mode through a host shim, which is
    /// a sibling subinterface in the same mode.
    pub fn supports_host_shim(self) -> bool {
        matches!(self, Self::Bridge | Self::L2)
    }
}

fn format_modes_for_link_kind(kind: LinkKind) -> String {
    let modes = NicSubinterfaceMode::ALL.into_iter().filter(|mode| mode.link_kind() == kind);
    join_with_commas(modes)
}

/// The maximum number of source MACs of a macvlan. Each MAC costs one more comparison per frame.
const MAX_SOURCE_MACS: usize = 64;

impl AttachLinkOptions {
    pub(super) fn check_nic_options(&self) -> Result<()> {
        self.check_source_mac_list()?;
        if self.svlan.is_some() && self.port_vlan().is_none() {
            return Err(Error::usage("--svlan needs --vlan")
                .with_hint("specify both: --svlan 100 --vlan 10"));
        }
        self.check_source_macs_match_mode()
    }

    fn check_source_mac_list(&self) -> Result<()> {
        if self.source_macs.len() > MAX_SOURCE_MACS {
            return Err(Error::usage(format!(
                "{} MACs are more than the {MAX_SOURCE_MACS} that a link accepts",
                self.source_macs.len()
            )));
        }
        if let Some(mac) = first_duplicate(&self.source_macs) {
            return Err(Error::usage(format!("--source-mac {mac} is given twice")));
        }
        Ok(())
    }

    fn check_source_macs_match_mode(&self) -> Result<()> {
        let is_source_mode = self.nic_mode() == Some(NicSubinterfaceMode::Source);
        if is_source_mode && self.source_macs.is_empty() {
            return Err(Error::usage("mode `source` needs the MACs whose frames it accepts")
                .with_hint("pass --source-mac MAC once for each MAC"));
        }
        if !is_source_mode && !self.source_macs.is_empty() {
            return Err(Error::usage("--source-mac applies only to a macvlan in mode `source`")
                .with_hint("pass --mode source as well"));
        }
        Ok(())
    }

    /// Returns the first given option that applies only to a macvlan or ipvlan.
    fn first_macvlan_or_ipvlan_option_given(&self) -> Option<&'static str> {
        if self.nic_mode().is_some() {
            Some("--mode")
        } else if self.svlan.is_some() {
            Some("--svlan")
        } else if self.host_shim {
            Some("--host-shim")
        } else {
            None
        }
    }

    fn reject_subinterface_options(&self, kind: LinkKind) -> Result<()> {
        let Some(option) = self.first_macvlan_or_ipvlan_option_given() else {
            return Ok(());
        };
        Err(Error::usage(format!(
            "{option} applies only to a macvlan or ipvlan on a network interface, and \
                 this is a {kind}"
        )))
    }

    /// Checks the NIC options against the link kind. Returns the macvlan or ipvlan mode, which is the
    /// kind's default without `--mode`. Returns `None` for other kinds.
    pub fn validated_nic_mode(&self, kind: LinkKind) -> Result<Option<NicSubinterfaceMode>> {
        let Some(default_mode) = NicSubinterfaceMode::default_for_link_kind(kind) else {
            self.reject_subinterface_options(kind)?;
            return Ok(None);
        };

        let mode = self.nic_mode().unwrap_or(default_mode);
        if mode.link_kind() != kind {
            return Err(Error::usage(format!(
                "`{mode}` is a mode of {}, and this is a {kind}",
                mode.link_kind()
            ))
            .with_hint(format!(
                "the modes of {kind} are {}; to use this mode, write LINK as `{}:…`",
                format_modes_for_link_kind(kind),
                mode.link_kind()
            )));
        }

        if self.host_shim && !mode.supports_host_shim() {
            return Err(Error::usage(format!(
                "--host-shim cannot reach a {kind} in mode `{mode}`"
            ))
            .with_hint("it requires macvlan in mode `bridge`, or ipvlan in mode `l2`"));
        }
        Ok(Some(mode))
    }
}

#[cfg(test)]
mod tests {
    use super::{AttachLinkOptions, NicSubinterfaceMode};
    use crate::LinkKind;

    #[test]
    fn modes_are_validated_and_defaulted_by_link_kind() {
        let options = |mode: &str| AttachLinkOptions {
            mode: Some(mode.parse().unwrap()),
            ..AttachLinkOptions::default()
        };
        assert!(options("l2").validated_nic_mode(LinkKind::Macvlan).is_err());
        assert!(options("vepa").validated_nic_mode(LinkKind::Ipvlan).is_err());
        assert!(options("vepa").validated_nic_mode(LinkKind::Bridge).is_err());
        assert!(options("source").check_nic_options().is_err());

        let default_mode =
            AttachLinkOptions::default().validated_nic_mode(LinkKind::Ipvlan).unwrap();
        assert_eq!(default_mode, Some(NicSubinterfaceMode::L2));
    }
}
