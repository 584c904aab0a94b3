//! A plug as pipework's words describe it, and the attachment that it is on this host.

use std::fmt;

use super::super::{
    AddressSpec, AttachRequest, IfName, LinkKind, LinkMode, LinkSpec, LiteralOrHashedMac, Mac,
    NicSubinterfaceMode, StaticAddress, Target, escape_and_truncate,
};
use super::address::{PipeworkAddress, onlink_route_for_gateway};
use super::{DEFAULT_IFNAME, InterfaceOptions};
use netpipe_base::{Error, Result};

/// The interface in a container on an InfiniBand NIC, if no other is asked for: the kernel's
/// driver is fussy about names.
const DEFAULT_IPOIB_IFNAME: &str = "ib0";

/// The first word: what of the host a container is plugged into.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostLinkArg {
    /// By its name.
    Name(IfName),
    /// By its address: `mac:26:2e:71:98:60:8f`.
    Nic(Mac),
}

/// The host's link of a name.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingLinkKind {
    /// Nothing.
    Missing,
    /// A Linux bridge.
    Bridge,
    /// A bridge of Open vSwitch.
    Ovs,
    /// An IP-over-InfiniBand NIC.
    Infiniband,
    /// Any other link.
    Nic,
}

/// The parts of the request, each well-formed by itself.
#[derive(Debug, Clone)]
pub struct PipeworkAttachArgs {
    pub link: HostLinkArg,
    direct: bool,
    options: InterfaceOptions,
    guest: Target,
    address: PipeworkAddress,
    mac: Option<LiteralOrHashedMac>,
    vlan: Option<String>,
}

/// Resolves pipework's link argument on this host.
#[derive(Debug, Clone)]
pub struct TranslatedAttachRequest {
    pub request: AttachRequest,
    /// Whether its DHCP client is to stay and renew the lease.
    pub stays: bool,
    /// Warnings about words without an equivalent here.
    pub warnings: Vec<String>,
}

impl fmt::Display for HostLinkArg {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Name(name) => name.fmt(f),
            Self::Nic(mac) => write!(f, "mac:{mac}"),
        }
    }
}

impl PipeworkAttachArgs {
    /// Reads the words that are not read yet: the first, and the one with MAC and VLAN.
    ///
    /// # Errors
    /// A usage error that names the word.
    pub(super) fn parse(
        direct: bool,
        link: &str,
        options: InterfaceOptions,
        guest: Target,
        address: PipeworkAddress,
        mac: &str,
    ) -> Result<Self> {
        let link = match link.strip_prefix("mac:") {
            Some(mac) => HostLinkArg::Nic(mac.parse()?),
            None => HostLinkArg::Name(link.parse()?),
        };
        // As the script has it: the VLAN stands between the first two `@`.
        let mut parts = mac.split('@');
        let mac = parts.next().filter(|text| !text.is_empty());
        let vlan = parts.next().filter(|text| !text.is_empty());
        Ok(Self {
            link,
            direct,
            options,
            guest,
            address,
            mac: mac.map(str::parse).transpose()?,
            vlan: vlan.map(str::to_owned),
        })
    }

    /// The name of the NIC to move: with a VLAN, that link of the NIC.
    fn direct_phys_vlan_ifname(&self, nic: &IfName) -> Option<IfName> {
        let vlan = self.vlan.as_ref().filter(|_| self.direct)?;
        format!("{nic}.{vlan}").parse().ok()
    }

    /// The attachment: `name` is the link's, and `found` tells what the host has of a name.
    ///
    /// # Errors
    /// A usage error if the words do not fit that kind of link; not found if there is none and
    /// its name does not say what to make.
    pub fn into_attach_request(
        self,
        name: &IfName,
        mut found: impl FnMut(&IfName) -> Result<ExistingLinkKind>,
    ) -> Result<TranslatedAttachRequest> {
        let there = found(name)?;
        let kind = self.infer_link_kind(name, there)?;
        let warnings = self.ignored_arg_warnings(name, kind);
        let own_vlan = match self
            .direct_phys_vlan_ifname(name)
            .filter(|_| kind == LinkKind::Phys)
        {
            Some(link) if found(&link)? == ExistingLinkKind::Nic => Some(link),
            _ => None,
        };
        let link = build_link_spec(kind, name);
        let mut request = AttachRequest::new(self.guest.clone(), link, Vec::new());
        request.ifname = Some(self.guest_ifname(kind)?);
        request.is_from_pipework = true;
        if kind.has_host_end() {
            request.pid_names = self.options.local.is_none();
            request.host_ifname.clone_from(&self.options.local);
        }
        request.mac.clone_from(&self.mac);
        self.set_request_vlan(&mut request, kind, own_vlan)?;
        // Here is nowhere to allow it but by asking for a VLAN.
        request.vlan_filtering = there == ExistingLinkKind::Bridge && request.vlan.is_some();
        let stays = self.set_request_address(&mut request);
        Ok(TranslatedAttachRequest {
            request: request.validated()?,
            stays,
            warnings,
        })
    }

    /// Warnings about the words that have no effect on a link of this kind.
    fn ignored_arg_warnings(&self, name: &IfName, kind: LinkKind) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut ignored = |what: &str, why: &str| {
            warnings.push(format!("{what} is ignored: {why}, and `{name}` is not"));
        };
        if self.direct && kind != LinkKind::Phys {
            ignored("--direct-phys", "it is for a network interface");
        }
        if self.options.local.is_some() && !kind.has_host_end() {
            ignored("-l", "it is for a bridge");
        }
        if self.vlan.is_some() && kind == LinkKind::Dummy {
            ignored("the VLAN", "it is for a bridge or a network interface");
        }
        warnings
    }

    fn guest_ifname(&self, kind: LinkKind) -> Result<IfName> {
        match (&self.options.ifname, kind) {
            (Some(name), _) => Ok(name.clone()),
            (None, LinkKind::Ipoib) => DEFAULT_IPOIB_IFNAME.parse(),
            (None, _) => DEFAULT_IFNAME.parse(),
        }
    }

    /// The kind of link it will be: by what is there, or else by the name.
    fn infer_link_kind(&self, name: &IfName, there: ExistingLinkKind) -> Result<LinkKind> {
        let starts = |word: &str| name.as_str().starts_with(word);
        let kind = match there {
            ExistingLinkKind::Bridge => LinkKind::Bridge,
            ExistingLinkKind::Ovs => LinkKind::Ovs,
            ExistingLinkKind::Infiniband => LinkKind::Ipoib,
            ExistingLinkKind::Nic if self.direct => LinkKind::Phys,
            ExistingLinkKind::Nic => LinkKind::Macvlan,
            ExistingLinkKind::Missing if starts("br") => LinkKind::Bridge,
            ExistingLinkKind::Missing if starts("ovs") => LinkKind::Ovs,
            ExistingLinkKind::Missing if starts("dummy") => LinkKind::Dummy,
            ExistingLinkKind::Missing => {
                return Err(Error::not_found(format!(
                    "there is no link `{name}` on this host, and the name does not say which kind \
                     to create"
                ))
                .with_hint(
                    "a new bridge is called `br…`, a new Open vSwitch bridge `ovs…`; see `ip link` \
                     for existing links, or use `dummy`",
                ));
            }
        };
        if kind == LinkKind::Ipoib && self.mac.is_some() {
            return Err(Error::usage(format!(
                "`{name}` is an InfiniBand interface, whose MAC cannot be set"
            ))
            .with_hint("leave the MAC out; `@8001` alone is a partition"));
        }
        Ok(kind)
    }

    /// Sets the VLAN, which on InfiniBand is a partition. `own_vlan` is the existing VLAN link of a NIC that moves.
    fn set_request_vlan(
        &self,
        request: &mut AttachRequest,
        kind: LinkKind,
        own_vlan: Option<IfName>,
    ) -> Result<()> {
        let Some(text) = &self.vlan else {
            return Ok(());
        };
        match (kind, own_vlan) {
            (LinkKind::Dummy, _) => {}
            (LinkKind::Ipoib, _) => {
                let key = format!("0x{text}").parse();
                request.pkey = Some(key.map_err(|_| {
                    Error::usage(format!(
                        "`@{}` is not a partition",
                        escape_and_truncate(text)
                    ))
                    .with_hint("on an InfiniBand interface it is a key in hex, as in @8001")
                })?);
            }
            (LinkKind::Phys, Some(vlan)) => request.link = self::build_link_spec(kind, &vlan),
            (LinkKind::Phys, _) => {
                // The script makes that link and moves it. A passthru macvlan on it is as
                // exclusive, has its MAC, and the link goes with it.
                request.link = self::build_link_spec(LinkKind::Macvlan, &request.link.name);
                request.mode = Some(LinkMode::Nic(NicSubinterfaceMode::Passthru));
                request.vlan = Some(text.parse()?);
            }
            _ => request.vlan = Some(text.parse()?),
        }
        Ok(())
    }

    /// Sets addresses, gateway and DHCP client; whether the client is to stay.
    fn set_request_address(&self, request: &mut AttachRequest) -> bool {
        match &self.address {
            PipeworkAddress::Static { ip, gateway } => {
                request.addresses = vec![match *ip {
                    Some(ip) => AddressSpec::Static(StaticAddress { ip, gateway: None }),
                    None => AddressSpec::None,
                }];
                request.gateways.extend(gateway);
                request.routes = gateway
                    .and_then(|to| onlink_route_for_gateway(*ip, to))
                    .into_iter()
                    .collect();
                false
            }
            PipeworkAddress::Dhcp(words) => {
                request.addresses = vec![if words.v6 {
                    AddressSpec::Dhcp6
                } else {
                    AddressSpec::Dhcp
                }];
                request.dhcp_client_id.clone_from(&words.options.client_id);
                request.dhcp_hostname.clone_from(&words.options.hostname);
                request.dhcp_timeout = words.options.timeout;
                words.stays
            }
        }
    }
}

/// The link as a command line would name it: its kind is said where the name does not tell.
fn build_link_spec(kind: LinkKind, name: &IfName) -> LinkSpec {
    LinkSpec {
        kind: Some(kind).filter(|kind| matches!(kind, LinkKind::Phys | LinkKind::Dummy)),
        name: name.clone(),
    }
}
