//! Translates a `pipework` command line into the request that `netpipe attach` would make.
//!
//! The same words mean different things depending on the host's links. So
//! `PipeworkAttachArgs::parse` reads what the text alone decides, and `into_attach_request` does
//! the rest with a callback that looks up those links.

use std::fmt;

use super::super::{
    AddressSpec, AttachRequest, IfName, LinkKind, LinkMode, LinkSpec, Mac, MacArg,
    NicSubinterfaceMode, StaticAddress, Target, escape_and_truncate,
};
use super::address::{PipeworkAddress, onlink_route_for_gateway};
use super::{DEFAULT_IFNAME, InterfaceOptions};
use netpipe_base::{Error, Result};

/// The default name of a container's interface on an InfiniBand NIC. The name differs from the
/// usual `eth1`, because the kernel's IPoIB driver is picky about names.
const DEFAULT_IPOIB_IFNAME: &str = "ib0";

/// pipework's first argument: the host link that the container is attached to.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum HostLinkArg {
    Name(IfName),
    Nic(Mac),
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ExistingLinkKind {
    Missing,
    Bridge,
    Ovs,
    Infiniband,
    Nic,
}

/// The parsed arguments of a pipework attach command, not yet checked against each other or the
/// host's links.
#[derive(Debug, Clone)]
pub struct PipeworkAttachArgs {
    pub link: HostLinkArg,
    /// Whether to move the NIC itself into the container, instead of creating a macvlan on it.
    direct_phys: bool,
    options: InterfaceOptions,
    guest: Target,
    address: PipeworkAddress,
    mac: Option<MacArg>,
    /// The text after `@` in the MAC argument. It stays unparsed until the link's kind is known: on
    /// InfiniBand it is a partition key in hex, and otherwise a VLAN ID.
    vlan: Option<String>,
}

#[derive(Debug, Clone)]
pub struct TranslatedAttachRequest {
    pub request: AttachRequest,
    /// Whether the DHCP client keeps running to renew the lease.
    pub keeps_renewing: bool,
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
    pub(super) fn parse(
        direct_phys: bool,
        link: &str,
        options: InterfaceOptions,
        guest: Target,
        address: PipeworkAddress,
        mac_and_vlan: &str,
    ) -> Result<Self> {
        let link = match link.strip_prefix("mac:") {
            Some(nic_mac) => HostLinkArg::Nic(nic_mac.parse()?),
            None => HostLinkArg::Name(link.parse()?),
        };

        // As in pipework, the VLAN is the text between the first two `@`, and the rest is ignored.
        let mut parts = mac_and_vlan.split('@');
        let mac_text = parts.next().filter(|text| !text.is_empty());
        let vlan = parts.next().filter(|text| !text.is_empty());

        Ok(Self {
            link,
            direct_phys,
            options,
            guest,
            address,
            mac: mac_text.map(str::parse).transpose()?,
            vlan: vlan.map(str::to_owned),
        })
    }

    /// Returns `<NIC>.<VLAN>`, the name of the VLAN link that `--direct-phys` moves. Returns `None`
    /// if `--direct-phys` or the VLAN is missing, or the result is not a valid interface name.
    fn direct_phys_vlan_ifname(&self, nic: &IfName) -> Option<IfName> {
        if !self.direct_phys {
            return None;
        }
        let vlan = self.vlan.as_ref()?;
        format!("{nic}.{vlan}").parse().ok()
    }

    /// Builds the attach request. `link_name` is the host link's name, and `lookup_link` reports
    /// which kind of link the host has under a name.
    ///
    /// # Errors
    /// A usage error if the arguments do not fit the kind of link. A not-found error if the link
    /// does not exist and its name does not imply a kind to create.
    pub fn into_attach_request(
        self,
        link_name: &IfName,
        mut lookup_link: impl FnMut(&IfName) -> Result<ExistingLinkKind>,
    ) -> Result<TranslatedAttachRequest> {
        // Two kinds are in play: `existing_kind` is what the host has under the name, and `kind` is
        // how the container gets connected. An existing NIC, for example, gives a macvlan.
        let existing_kind = lookup_link(link_name)?;
        let kind = self.infer_link_kind(link_name, existing_kind)?;
        self.reject_mac_on_infiniband(link_name, kind)?;
        let existing_vlan_link = self.find_vlan_link_to_move(link_name, kind, lookup_link)?;

        let mut request = self.build_base_request_with_ifnames(link_name, kind)?;
        request.mac.clone_from(&self.mac);
        self.apply_vlan_arg(&mut request, kind, existing_vlan_link)?;
        // pipework has no `--vlan-filtering`, so requesting a VLAN on an existing Linux bridge
        // implies that option.
        request.vlan_filtering =
            existing_kind == ExistingLinkKind::Bridge && request.vlan.is_some();
        self.apply_address_arg(&mut request);

        Ok(TranslatedAttachRequest {
            request: request.validated()?,
            keeps_renewing: matches!(&self.address, PipeworkAddress::Dhcp(dhcp) if dhcp.keeps_renewing),
            warnings: self.ignored_arg_warnings(link_name, kind),
        })
    }

    /// Returns the VLAN link `<NIC>.<VLAN>` if `--direct-phys` is to move it and it exists.
    fn find_vlan_link_to_move(
        &self,
        nic: &IfName,
        kind: LinkKind,
        mut lookup_link: impl FnMut(&IfName) -> Result<ExistingLinkKind>,
    ) -> Result<Option<IfName>> {
        if kind != LinkKind::Phys {
            return Ok(None);
        }
        let Some(vlan_link) = self.direct_phys_vlan_ifname(nic) else {
            return Ok(None);
        };

        let exists = lookup_link(&vlan_link)? == ExistingLinkKind::Nic;
        Ok(exists.then_some(vlan_link))
    }

    fn build_base_request_with_ifnames(
        &self,
        name: &IfName,
        kind: LinkKind,
    ) -> Result<AttachRequest> {
        let link = build_link_spec(kind, name);
        let mut request = AttachRequest::new(self.guest.clone(), link, Vec::new());
        request.ifname = Some(self.guest_ifname(kind)?);
        request.is_from_pipework = true;
        if kind.is_kind_with_veth_end_on_host() {
            // Without `-l`, pipework names the host's end after the guest's PID, as in `veth1pl4242`.
            request.pid_names = self.options.host_ifname.is_none();
            request.host_ifname.clone_from(&self.options.host_ifname);
        }
        Ok(request)
    }

    fn ignored_arg_warnings(&self, name: &IfName, kind: LinkKind) -> Vec<String> {
        let mut warnings = Vec::new();
        let mut warn_ignored = |argument: &str, reason: &str| {
            warnings.push(format!("{argument} is ignored: {reason}, and `{name}` is not"));
        };

        if self.direct_phys && kind != LinkKind::Phys {
            warn_ignored("--direct-phys", "it is for a network interface");
        }
        if self.options.host_ifname.is_some() && !kind.is_kind_with_veth_end_on_host() {
            warn_ignored("-l", "it is for a bridge");
        }
        if self.vlan.is_some() && kind == LinkKind::Dummy {
            warn_ignored("the VLAN", "it is for a bridge or a network interface");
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

    fn infer_link_kind(&self, name: &IfName, existing_kind: ExistingLinkKind) -> Result<LinkKind> {
        let has_prefix = |prefix: &str| name.as_str().starts_with(prefix);
        let kind = match existing_kind {
            ExistingLinkKind::Bridge => LinkKind::Bridge,
            ExistingLinkKind::Ovs => LinkKind::Ovs,
            ExistingLinkKind::Infiniband => LinkKind::Ipoib,
            ExistingLinkKind::Nic if self.direct_phys => LinkKind::Phys,
            ExistingLinkKind::Nic => LinkKind::Macvlan,
            ExistingLinkKind::Missing if has_prefix("br") => LinkKind::Bridge,
            ExistingLinkKind::Missing if has_prefix("ovs") => LinkKind::Ovs,
            ExistingLinkKind::Missing if has_prefix("dummy") => LinkKind::Dummy,
            ExistingLinkKind::Missing => {
                return Err(Error::not_found(format!(
                    "no such link on this host: {name}, and the name does not imply which kind \
                     to create"
                ))
                .with_hint(
                    "a new bridge is called `br…`, a new Open vSwitch bridge `ovs…`; see `ip link` \
                     for existing links, or use `dummy`",
                ));
            }
        };
        Ok(kind)
    }

    fn reject_mac_on_infiniband(&self, name: &IfName, kind: LinkKind) -> Result<()> {
        if kind == LinkKind::Ipoib && self.mac.is_some() {
            return Err(Error::usage(format!(
                "`{name}` is an InfiniBand interface, whose MAC cannot be set"
            ))
            .with_hint("omit the MAC; `@8001` alone is a partition"));
        }
        Ok(())
    }

    /// Applies the `@<VLAN>` argument: sets the request's VLAN, or on InfiniBand its partition key.
    ///
    /// What `@10` does depends on the kind of link:
    ///
    /// - On a bridge or with a macvlan, it selects VLAN 10.
    /// - On InfiniBand, it is the partition key `0x10`.
    /// - On a dummy link, it is ignored.
    /// - With `--direct-phys eth1`, the container is to get `eth1.10` rather than `eth1` itself, so
    ///   the request's link is replaced. It becomes `existing_vlan_link` if the host has that link,
    ///   and otherwise a macvlan.
    fn apply_vlan_arg(
        &self,
        request: &mut AttachRequest,
        kind: LinkKind,
        existing_vlan_link: Option<IfName>,
    ) -> Result<()> {
        let Some(vlan_text) = &self.vlan else {
            return Ok(());
        };

        match (kind, existing_vlan_link) {
            (LinkKind::Dummy, _) => {}
            (LinkKind::Ipoib, _) => {
                let key = format!("0x{vlan_text}").parse();
                request.pkey = Some(key.map_err(|_| {
                    Error::usage(format!(
                        "`@{}` is not a partition",
                        escape_and_truncate(vlan_text)
                    ))
                    .with_hint("on an InfiniBand interface it is a key in hex, as in @8001")
                })?);
            }
            (LinkKind::Phys, Some(vlan_link)) => request.link = build_link_spec(kind, &vlan_link),
            (LinkKind::Phys, _) => {
                // The NIC's VLAN link does not exist. The pipework script would create it and move
                // it into the container. Use a passthru macvlan on the VLAN link instead, which is
                // equivalent: it has exclusive use of the link and shares its MAC, and the VLAN
                // link is deleted with the macvlan.
                request.link = build_link_spec(LinkKind::Macvlan, &request.link.name);
                request.mode = Some(LinkMode::Nic(NicSubinterfaceMode::Passthru));
                request.vlan = Some(vlan_text.parse()?);
            }
            _ => request.vlan = Some(vlan_text.parse()?),
        }
        Ok(())
    }

    fn apply_address_arg(&self, request: &mut AttachRequest) {
        match &self.address {
            PipeworkAddress::Static { ip, gateway } => {
                request.addresses = vec![match *ip {
                    Some(ip) => AddressSpec::Static(StaticAddress { ip, gateway: None }),
                    None => AddressSpec::None,
                }];
                if let Some(gateway) = *gateway {
                    request.gateways.push(gateway);
                    request.routes = Vec::from_iter(onlink_route_for_gateway(*ip, gateway));
                }
            }
            PipeworkAddress::Dhcp(dhcp) => {
                request.addresses =
                    vec![if dhcp.v6 { AddressSpec::Dhcp6 } else { AddressSpec::Dhcp }];
                request.dhcp_client_id.clone_from(&dhcp.options.client_id);
                request.dhcp_hostname.clone_from(&dhcp.options.hostname);
                request.dhcp_timeout = dhcp.options.timeout;
            }
        }
    }
}

/// Builds the link as `netpipe attach` would name it, with an explicit kind only for `phys` and
/// `dummy`, which the name does not imply.
fn build_link_spec(kind: LinkKind, name: &IfName) -> LinkSpec {
    LinkSpec {
        kind: matches!(kind, LinkKind::Phys | LinkKind::Dummy).then_some(kind),
        name: name.clone(),
    }
}
