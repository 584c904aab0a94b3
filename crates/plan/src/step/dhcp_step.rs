//! The steps with which a container's interface gets an address by DHCP or SLAAC, and releases it.
//!
//! netpipe has its own DHCP client. The commands formatted here, with `udhcpc`, `dhclient` and
//! `rdisc6`, are only what `--dry-run` shows as the nearest equivalent.

use std::net::IpAddr;

use ipnetwork::IpNetwork;

use crate::step::shell_command::{
    format_command_in_target_netns, ip_address_add_flags, join_lines,
};
use crate::{NetnsSide, Step};
use netpipe_base::{NsenterPrefix, command};
use netpipe_registry::lease::{AddressLease, INFINITE_LEASE_SECS, LeaseKind};
use netpipe_spec::{DhcpClientId, DhcpHostname, IfName, Mac};

#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DhcpClientIdentity {
    pub dev: IfName,
    pub mac: Mac,
    /// The client identifier for DHCPv4 servers (option 61).
    pub id: DhcpClientId,
    /// The client's identity for DHCPv6 servers: the UUID of its DUID (RFC 6355).
    pub duid: [u8; 16],
    /// The identity association ID (IAID) for DHCPv6.
    pub iaid: u32,
    pub hostname: Option<DhcpHostname>,
    /// The host NIC on which to send the requests, for ipvlan. An ipvlan link shares the NIC's MAC,
    /// and receives no frame until it has the frame's destination address (`ipvlan_addr_lookup` in
    /// drivers/net/ipvlan/ipvlan_core.c).
    pub by_nic: Option<IfName>,
}

impl DhcpClientIdentity {
    /// Returns the namespace and name of the link that sends this client's requests.
    pub fn sending_link(&self) -> (NetnsSide, &IfName) {
        match &self.by_nic {
            Some(nic) => (NetnsSide::Host, nic),
            None => (NetnsSide::Target, &self.dev),
        }
    }
}

/// A request for an address, to a DHCP server or to IPv6 routers.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct DynamicAddressRequest {
    pub kind: LeaseKind,
    pub client: DhcpClientIdentity,
    /// The previous lease, whose address is requested again.
    pub previous_lease: Option<AddressLease>,
    /// Whether to use the previous lease for the rest of its time if no server answers.
    pub keep_previous_on_timeout: bool,
    /// Whether the link is created without the address if none is offered.
    pub optional: bool,
    pub timeout_secs: u32,
    /// Whether the user set the timeout. A user's timeout includes the wait for the bridge port to
    /// forward.
    pub is_user_timeout: bool,
    /// The bridge port that must be forwarding first, because until then every request is lost.
    pub port: Option<IfName>,
    /// The database that has the state of `port`, if the bridge is one of Open vSwitch.
    pub ovs_db: Option<netpipe_spec::OvsdbRemote>,
}

/// The settings with which a link accepts IPv6 router advertisements.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct AcceptRaConfig {
    pub dev: IfName,
    /// Whether the link configures addresses by SLAAC.
    pub autoconf: bool,
    /// Whether the link accepts a default route from an advertisement.
    pub default_route: bool,
    /// The metric of that default route. `None` for the kernel's default.
    pub metric: Option<u32>,
}

impl AcceptRaConfig {
    /// Returns the link's IPv6 sysctls for this configuration, in the order in which to write them.
    pub fn sysctl_values(&self) -> Vec<(&'static str, String)> {
        let flag = |on: bool| u8::from(on).to_string();
        let mut settings =
            vec![("autoconf", flag(self.autoconf)), ("accept_ra_defrtr", flag(self.default_route))];
        if self.default_route
            && let Some(metric) = self.metric
        {
            settings.push(("ra_defrtr_metric", metric.to_string()));
        }

        // The value 2 accepts advertisements even if the target forwards
        // (Documentation/networking/ip-sysctl.rst). Write it last, because advertisements take
        // effect from then on.
        settings.push(("accept_ra", "2".into()));
        settings
    }
}

/// A leased address, which the kernel removes by itself when its lifetime ends.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct ExpiringAddress {
    pub dev: IfName,
    pub ip: IpNetwork,
    /// The address's valid lifetime in seconds.
    pub valid: u32,
    /// The address's preferred lifetime in seconds.
    pub preferred: u32,
    /// Whether this renews an address that the link may already have, instead of adding a new one.
    pub replace: bool,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub enum DhcpStep {
    Ask(Box<DynamicAddressRequest>),
    /// Undoes a request: releases the lease that it obtained.
    Forget(Box<DynamicAddressRequest>),
    Release(Box<(DhcpClientIdentity, AddressLease)>),
    /// Makes a link accept router advertisements.
    Follow(AcceptRaConfig),
    /// Makes a link ignore router advertisements, and deletes the addresses and routes learned from
    /// them.
    Ignore(AcceptRaConfig),
    /// Gives a link an address with a limited lifetime.
    SetAddress(ExpiringAddress),
}

impl DhcpStep {
    /// Returns the step that undoes this one, or `None` if it needs no undo or has none. A release
    /// or a renewal, for example, is not undone.
    pub fn inverse(&self) -> Option<Step> {
        match self {
            // SLAAC has no server at which to release an address.
            Self::Ask(request) if request.kind == LeaseKind::Slaac => None,
            Self::Ask(request) => Some(Step::Dhcp(Self::Forget(request.clone()))),
            Self::Follow(config) => Some(Step::Dhcp(Self::Ignore(config.clone()))),
            Self::SetAddress(address) if !address.replace => {
                Some(Step::build_delete_address_step(NetnsSide::Target, &address.dev, address.ip))
            }
            Self::Forget(_) | Self::Release(_) | Self::Ignore(_) | Self::SetAddress(_) => None,
        }
    }

    pub fn to_shell_command(&self, enter: &NsenterPrefix) -> String {
        match self {
            Self::Ask(request) => format_udhcpc_or_rdisc6_command(request, enter),
            Self::Forget(request) => format_release_command(request.kind, &request.client, enter),
            Self::Release(client_and_lease) => {
                let (client, lease) = &**client_and_lease;
                format_release_command(lease.kind, client, enter)
            }
            Self::Follow(config) => format_accept_ra_commands(config, enter),
            Self::Ignore(AcceptRaConfig { dev, .. }) => {
                let setting = format!("net.ipv6.conf.{dev}.accept_ra=0");
                format_command_in_target_netns(enter, &command!("sysctl -w", setting))
            }
            Self::SetAddress(address) => format_address_command(address, enter),
        }
    }
}

fn format_address_command(address: &ExpiringAddress, enter: &NsenterPrefix) -> String {
    let ExpiringAddress { dev, ip, replace, .. } = address;
    let format_lifetime = |seconds| match seconds {
        INFINITE_LEASE_SECS => "forever".to_owned(),
        seconds => seconds.to_string(),
    };

    let verb = if *replace { "replace" } else { "add" };
    let valid = format_lifetime(address.valid);
    let preferred = format_lifetime(address.preferred);
    let flags = ip_address_add_flags(*ip);
    let lifetimes = command!("valid_lft", valid, "preferred_lft", preferred);
    format_command_in_target_netns(
        enter,
        &command!("ip address", verb, ip, ..flags, "dev", dev, ..lifetimes),
    )
}

fn format_udhcpc_or_rdisc6_command(
    request: &DynamicAddressRequest,
    enter: &NsenterPrefix,
) -> String {
    let seconds = request.timeout_secs;
    let client = &request.client;
    let (enter, dev) = match &client.by_nic {
        Some(nic) => (NsenterPrefix::NONE, nic),
        None => (enter, &client.dev),
    };

    let command = match request.kind {
        LeaseKind::Dhcp => {
            // 0x3d is DHCP option 61, the client identifier.
            let id = format!("0x3d:{}", format_client_id_hex(&client.id));
            let hostname = client.hostname.as_ref().map(|name| format!("hostname:{name}"));
            command!("udhcpc -i", dev, "-n -q -t", seconds, "-T 1 -x", id)
                .option("-x", hostname)
                .option("-r", previous_ipv4_to_request(request.previous_lease.as_ref()))
        }
        LeaseKind::Dhcp6 => command!("udhcpc6 -i", dev, "-n -q -t", seconds, "-T 1"),
        // `rdisc6 -w` takes milliseconds.
        LeaseKind::Slaac => command!("rdisc6 -1 -w", format!("{seconds}000"), dev),
    };
    format_command_in_target_netns(enter, &command)
}

/// Formats a client identifier, with its type byte, as hexadecimal digits without separators.
fn format_client_id_hex(id: &DhcpClientId) -> String {
    let octets = [&[id.type_byte()], id.value()].concat();
    format_colon_hex(&octets).replace(':', "")
}

fn previous_ipv4_to_request(previous_lease: Option<&AddressLease>) -> Option<IpAddr> {
    let ip = previous_lease?.address.ip();
    (ip.is_ipv4() && !ip.is_unspecified()).then_some(ip)
}

fn format_release_command(
    kind: LeaseKind,
    client: &DhcpClientIdentity,
    enter: &NsenterPrefix,
) -> String {
    let dev = &client.dev;
    let family = if kind == LeaseKind::Dhcp { "-4" } else { "-6" };
    format_command_in_target_netns(enter, &command!("dhclient", family, "-r", dev))
}

fn format_accept_ra_commands(config: &AcceptRaConfig, enter: &NsenterPrefix) -> String {
    let dev = &config.dev;
    let format_sysctl = |(key, value): &(&str, String)| {
        let setting = format!("net.ipv6.conf.{dev}.{key}={value}");
        format_command_in_target_netns(enter, &command!("sysctl -w", setting))
    };
    join_lines(config.sysctl_values().iter().map(format_sysctl))
}

/// Formats octets like `01:02:0a`.
pub fn format_colon_hex(octets: &[u8]) -> String {
    let texts: Vec<_> = octets.iter().map(|octet| format!("{octet:02x}")).collect();
    texts.join(":")
}

pub fn parse_colon_hex(text: &str) -> Option<Vec<u8>> {
    let octet = |part: &str| u8::from_str_radix(part, 16).ok();
    text.split(':').map(octet).collect()
}
