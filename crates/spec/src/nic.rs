//! The modes of links on a NIC, and the checks of their other options.

use std::fmt;
use std::str::FromStr;

use crate::{
    AttachLinkOptions, IpoibMode, LinkKind, first_duplicate, invalid_value_error, join_with_commas,
    keyword_enum, serde_as_text,
};
use netpipe_base::{Error, Result};

keyword_enum! {
    /// The mode of a macvlan or ipvlan, in the words of iproute2.
    NicSubinterfaceMode, "a mode",
    format!(
        "those of macvlan are {}; those of ipvlan {}",
        format_modes_for_link_kind(LinkKind::Macvlan),
        format_modes_for_link_kind(LinkKind::Ipvlan)
    ),
    {
        /// macvlan: those of one NIC reach each other.
        Bridge = "bridge",
        /// macvlan: they do not.
        Private = "private",
        /// macvlan: they do if the switch sends back what came from it.
        Vepa = "vepa",
        /// macvlan: it has the NIC for itself, with its MAC.
        Passthru = "passthru",
        /// macvlan: it accepts frames of certain MACs alone.
        Source = "source",
        /// ipvlan: frames are told apart by their IP address, and ARP is answered.
        L2 = "l2",
        /// ipvlan: packets are routed by the NIC's side; there is no broadcast.
        L3 = "l3",
        /// ipvlan: the same, and packets pass the host's firewall.
        L3s = "l3s",
    }
}

impl NicSubinterfaceMode {
    /// The kind of link that has it.
    pub fn link_kind(self) -> LinkKind {
        match self {
            Self::L2 | Self::L3 | Self::L3s => LinkKind::Ipvlan,
            _ => LinkKind::Macvlan,
        }
    }

    /// The one that a kind of link has unless told; none if it has no modes.
    pub fn default_for_link_kind(kind: LinkKind) -> Option<Self> {
        match kind {
            LinkKind::Macvlan => Some(Self::Bridge),
            LinkKind::Ipvlan => Some(Self::L2),
            _ => None,
        }
    }

    /// Whether the link has the NIC's own MAC, and no say in it.
    pub fn shares_parent_mac(self) -> bool {
        self == Self::Passthru || self.link_kind() == LinkKind::Ipvlan
    }

    /// Whether there is no ARP on the link: neighbours cannot be told anything.
    pub fn is_routed(self) -> bool {
        matches!(self, Self::L3 | Self::L3s)
    }

    /// Whether a link of the host's in the same mode reaches it.
    pub fn supports_host_shim(self) -> bool {
        matches!(self, Self::Bridge | Self::L2)
    }
}

/// The modes of a kind of link, for messages.
fn format_modes_for_link_kind(kind: LinkKind) -> String {
    let own = NicSubinterfaceMode::ALL
        .into_iter()
        .filter(|mode| mode.link_kind() == kind);
    join_with_commas(own)
}

/// The most MACs that a macvlan accepts: each is one more comparison a frame.
const MAX_SOURCE_MACS: usize = 64;

impl AttachLinkOptions {
    /// Checks that the options of a link on a NIC agree with each other.
    pub(super) fn check_nic_options(&self) -> Result<()> {
        if let Some(mac) = first_duplicate(&self.source_macs) {
            return Err(Error::usage(format!("--source-mac {mac} is given twice")));
        }
        if self.source_macs.len() > MAX_SOURCE_MACS {
            return Err(Error::usage(format!(
                "{} MACs are more than the {MAX_SOURCE_MACS} that a link accepts",
                self.source_macs.len()
            )));
        }
        if self.svlan.is_some() && self.port_vlan().is_none() {
            return Err(Error::usage("--svlan needs --vlan")
                .with_hint("specify both: --svlan 100 --vlan 10"));
        }
        match (self.nic_mode(), self.source_macs.is_empty()) {
            (Some(NicSubinterfaceMode::Source), true) => Err(Error::usage(
                "mode `source` needs the MACs whose frames it accepts",
            )
            .with_hint("pass --source-mac MAC once for each MAC")),
            (Some(NicSubinterfaceMode::Source), false) | (_, true) => Ok(()),
            (_, false) => Err(
                Error::usage("--source-mac is for a macvlan in mode `source`")
                    .with_hint("pass --mode source as well"),
            ),
        }
    }

    /// Checks those options against the kind of link, and gives the link's mode if it has one.
    ///
    /// # Errors
    /// A usage error that names the option that is not for this kind.
    pub fn validated_nic_mode(&self, kind: LinkKind) -> Result<Option<NicSubinterfaceMode>> {
        let Some(usual) = NicSubinterfaceMode::default_for_link_kind(kind) else {
            let given = [
                (self.nic_mode().is_some(), "--mode"),
                (self.svlan.is_some(), "--svlan"),
                (self.host_shim, "--host-shim"),
            ];
            return match given.into_iter().find(|(given, _)| *given) {
                None => Ok(None),
                Some((_, option)) => Err(Error::usage(format!(
                    "{option} is for a macvlan or ipvlan on a network interface, and this is a \
                     {kind}"
                ))),
            };
        };
        let mode = self.nic_mode().unwrap_or(usual);
        if mode.link_kind() != kind {
            return Err(Error::usage(format!(
                "`{mode}` is a mode of {}, and this is a {kind}",
                mode.link_kind()
            ))
            .with_hint(format!(
                "the modes of {kind} are {}; for that one write LINK as `{}:…`",
                format_modes_for_link_kind(kind),
                mode.link_kind()
            )));
        }
        if self.host_shim && !mode.supports_host_shim() {
            return Err(Error::usage(format!(
                "--host-shim cannot reach a {kind} in mode `{mode}`"
            ))
            .with_hint("it is for macvlan in mode `bridge` and for ipvlan in mode `l2`"));
        }
        Ok(Some(mode))
    }
}

/// A mode: the names of the kinds' modes are all different.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum LinkMode {
    /// The mode of a link on a NIC.
    Nic(NicSubinterfaceMode),
    /// The mode of a child of an InfiniBand NIC.
    Ipoib(IpoibMode),
}

impl LinkMode {
    /// That of a link on a NIC, if it is one.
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
        let nic = text.parse().map(Self::Nic);
        nic.or_else(|_| text.parse().map(Self::Ipoib)).map_err(|_| {
            let hint = "those of macvlan are bridge, private, vepa, passthru, source; those of \
                        ipvlan l2, l3, l3s; those of ipoib datagram, connected";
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

#[cfg(test)]
mod tests {
    use super::{AttachLinkOptions, NicSubinterfaceMode};
    use crate::LinkKind;

    #[test]
    fn a_mode_is_of_one_kind() {
        let options = |mode: &str| AttachLinkOptions {
            mode: Some(mode.parse().unwrap()),
            ..AttachLinkOptions::default()
        };
        assert!(options("l2").validated_nic_mode(LinkKind::Macvlan).is_err());
        assert!(
            options("vepa")
                .validated_nic_mode(LinkKind::Ipvlan)
                .is_err()
        );
        assert!(
            options("vepa")
                .validated_nic_mode(LinkKind::Bridge)
                .is_err()
        );
        assert!(options("source").check_nic_options().is_err());
        let usual = AttachLinkOptions::default()
            .validated_nic_mode(LinkKind::Ipvlan)
            .unwrap();
        assert_eq!(usual, Some(NicSubinterfaceMode::L2));
    }
}
