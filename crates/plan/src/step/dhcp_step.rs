//! Changes that servers and routers have a say in: to ask for an address, to give it back,
//! and to have it for as long as it was given.

use std::net::Ipv4Addr;

use ipnetwork::IpNetwork;

use crate::NetnsSide;
use crate::step::shell_command::{ip_address_add_flags, join_lines};
use netpipe_registry::lease::{AddressLease, INFINITE_LEASE_SECS, LeaseKind};
use netpipe_spec::{DhcpClientId, DhcpHostname, IfName, Mac};

/// The identity of a DHCP client.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpClientIdentity {
    pub dev: IfName,
    pub mac: Mac,
    pub id: DhcpClientId,
    /// The client's identity for DHCPv6 servers: the UUID of its DUID (RFC 6355).
    pub duid: [u8; 16],
    /// The number of the association at a DHCPv6 server.
    pub iaid: u32,
    pub hostname: Option<DhcpHostname>,
    /// The NIC of the host to ask by: a link that has the NIC's MAC gets no frame before
    /// it has the address that the frame is for (`ipvlan_addr_lookup` in
    /// drivers/net/ipvlan/ipvlan_core.c).
    pub by_nic: Option<IfName>,
}

impl DhcpClientIdentity {
    /// The link that sends its requests.
    pub fn sending_link(&self) -> (NetnsSide, &IfName) {
        match &self.by_nic {
            Some(nic) => (NetnsSide::Host, nic),
            None => (NetnsSide::Target, &self.dev),
        }
    }
}

/// One question to a server or to routers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpOrSlaacRequest {
    pub kind: LeaseKind,
    pub client: DhcpClientIdentity,
    pub before: Option<AddressLease>,
    /// Whether the lease of `before` is used for the rest of its time if no server answers.
    pub keeps: bool,
    /// Whether the link is made without the address if there is none.
    pub optional: bool,
    /// How many seconds an answer is waited for.
    pub seconds: u32,
    /// Whether that is the user's own limit: then the wait for the port is part of it.
    pub limited: bool,
    /// The port of a bridge that must forward first: until then, every question is lost.
    pub port: Option<IfName>,
}

/// How a link follows routers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptRaConfig {
    pub dev: IfName,
    pub autoconf: bool,
    pub default_route: bool,
    pub metric: Option<u32>,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AddressWithLifetimes {
    pub dev: IfName,
    pub ip: IpNetwork,
    /// How many seconds it is valid.
    pub valid: u32,
    /// How many seconds it is preferred.
    pub preferred: u32,
    /// Whether the link keeps it for a new time; it may have it or not.
    pub kept: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DhcpStep {
    Ask(Box<DhcpOrSlaacRequest>),
    Forget(Box<DhcpOrSlaacRequest>),
    Release(Box<(DhcpClientIdentity, AddressLease)>),
    Follow(AcceptRaConfig),
    /// Has a link follow routers no more, and drops what it has of them.
    Ignore(AcceptRaConfig),
    /// Gives a link an address for a time.
    SetAddress(AddressWithLifetimes),
}

impl DhcpStep {
    pub fn inverse(&self) -> Option<crate::Step> {
        let step = match self {
            Self::Ask(question) if question.kind == LeaseKind::Slaac => return None,
            Self::Ask(question) => Self::Forget(question.clone()),
            Self::Follow(following) => Self::Ignore(following.clone()),
            Self::SetAddress(AddressWithLifetimes { dev, ip, kept, .. }) if !kept => {
                return Some(crate::Step::new_delete_address(
                    crate::NetnsSide::Target,
                    dev,
                    *ip,
                ));
            }
            Self::Forget(_) | Self::Release(_) | Self::Ignore(_) | Self::SetAddress(_) => {
                return None;
            }
        };
        Some(crate::Step::Dhcp(step))
    }

    /// The equal command. `enter` is what runs a program in the target.
    pub fn to_shell_command(&self, enter: &str) -> String {
        match self {
            Self::Ask(question) => format_udhcpc_or_rdisc6_command(question, enter),
            Self::Forget(question) => {
                format_release_command(question.kind, &question.client, enter)
            }
            Self::Release(held) => format_release_command(held.1.kind, &held.0, enter),
            Self::Follow(following) => format_accept_ra_commands(following, enter),
            Self::Ignore(AcceptRaConfig { dev, .. }) => {
                format!("{enter} sysctl -w net.ipv6.conf.{dev}.accept_ra=0")
            }
            Self::SetAddress(address) => format_address_command(address, enter),
        }
    }
}

fn format_address_command(address: &AddressWithLifetimes, enter: &str) -> String {
    let AddressWithLifetimes { dev, ip, kept, .. } = address;
    let time = |seconds| match seconds {
        INFINITE_LEASE_SECS => "forever".to_owned(),
        seconds => seconds.to_string(),
    };
    let verb = if *kept { "replace" } else { "add" };
    let valid = time(address.valid);
    let preferred = time(address.preferred);
    let flags = ip_address_add_flags(*ip);
    format!(
        "{enter} ip address {verb} {ip} {flags} dev {dev} valid_lft {valid} \
         preferred_lft {preferred}"
    )
}

fn format_udhcpc_or_rdisc6_command(question: &DhcpOrSlaacRequest, enter: &str) -> String {
    let DhcpOrSlaacRequest {
        kind,
        client,
        before,
        seconds,
        ..
    } = question;
    let (enter, dev) = match &client.by_nic {
        Some(nic) => (String::new(), nic),
        None => (format!("{enter} "), &client.dev),
    };
    match kind {
        LeaseKind::Dhcp => {
            let name = client.hostname.as_ref();
            let name = name.map_or_else(String::new, |name| format!(" -x hostname:{name}"));
            let wanted = match before.as_ref().map(|lease| lease.address.ip()) {
                Some(std::net::IpAddr::V4(ip)) if ip != Ipv4Addr::UNSPECIFIED => {
                    format!(" -r {ip}")
                }
                _ => String::new(),
            };
            let id = format_colon_hex(&[&[client.id.type_byte()], client.id.value()].concat())
                .replace(':', "");
            format!("{enter}udhcpc -i {dev} -n -q -t {seconds} -T 1 -x 0x3d:{id}{name}{wanted}")
        }
        LeaseKind::Dhcp6 => format!("{enter}udhcpc6 -i {dev} -n -q -t {seconds} -T 1"),
        LeaseKind::Slaac => format!("{enter}rdisc6 -1 -w {seconds}000 {dev}"),
    }
}

fn format_release_command(kind: LeaseKind, client: &DhcpClientIdentity, enter: &str) -> String {
    let dev = &client.dev;
    let family = if kind == LeaseKind::Dhcp { "-4" } else { "-6" };
    format!("{enter} dhclient {family} -r {dev}")
}

fn format_accept_ra_commands(following: &AcceptRaConfig, enter: &str) -> String {
    let dev = &following.dev;
    let set = |(key, value): &(&str, String)| {
        format!("{enter} sysctl -w net.ipv6.conf.{dev}.{key}={value}")
    };
    join_lines(following.sysctl_values().iter().map(set))
}

impl AcceptRaConfig {
    /// The settings of the link for that, in this order.
    pub fn sysctl_values(&self) -> Vec<(&'static str, String)> {
        let flag = |on: bool| u8::from(on).to_string();
        let mut settings = vec![
            ("autoconf", flag(self.autoconf)),
            ("accept_ra_defrtr", flag(self.default_route)),
        ];
        if let (true, Some(metric)) = (self.default_route, self.metric) {
            settings.push(("ra_defrtr_metric", metric.to_string()));
        }
        // 2: although the target forwards (Documentation/networking/ip-sysctl.rst). Last, for
        // with it the first advertisement counts.
        settings.push(("accept_ra", "2".into()));
        settings
    }
}

/// Octets as `01:02:0a`.
pub fn format_colon_hex(octets: &[u8]) -> String {
    let texts: Vec<_> = octets.iter().map(|octet| format!("{octet:02x}")).collect();
    texts.join(":")
}

pub fn parse_colon_hex(text: &str) -> Option<Vec<u8>> {
    let octet = |part: &str| u8::from_str_radix(part, 16).ok();
    text.split(':').map(octet).collect()
}
