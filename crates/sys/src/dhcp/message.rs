//! Encodes a DHCPv4 client's messages, and parses a server's replies (RFC 2131 section 2). The fixed
//! fields keep the RFC's names: `xid` is the transaction id, `ciaddr` the address that the client
//! has, `yiaddr` the one that it is given, `siaddr` a server's, and `chaddr` the client's MAC.

use std::net::{IpAddr, Ipv4Addr};
use std::ops::Range;

use super::lease::{Dhcp4ClientConfig, Dhcp4Lease};
use super::options::{
    OPTION_CLASSLESS_ROUTES, OPTION_CLIENT_ID, OPTION_DOMAIN, OPTION_END, OPTION_HOSTNAME,
    OPTION_LEASE_TIME, OPTION_MESSAGE_TYPE, OPTION_MICROSOFT_CLASSLESS_ROUTES, OPTION_MTU,
    OPTION_NAME_SERVERS, OPTION_PARAMETER_REQUEST_LIST, OPTION_REBINDING_TIME, OPTION_RENEWAL_TIME,
    OPTION_REQUESTED_IP, OPTION_ROUTERS, OPTION_SEARCH_LIST, OPTION_SERVER_ID, OPTION_SUBNET_MASK,
    ReceivedOptions, append_option,
};

const DHCPDISCOVER: u8 = 1;
const DHCPOFFER: u8 = 2;
const DHCPREQUEST: u8 = 3;
const DHCPDECLINE: u8 = 4;
const DHCPACK: u8 = 5;
const DHCPNAK: u8 = 6;
const DHCPRELEASE: u8 = 7;

const BOOTREQUEST: u8 = 1;
const BOOTREPLY: u8 = 2;

const BROADCAST_FLAG: [u8; 2] = [0x80, 0];

// The positions of a message's fixed fields (RFC 2131 figure 1).
const XID_FIELD: Range<usize> = 4..8;
const SECS_FIELD: Range<usize> = 8..10;
const FLAGS_FIELD: Range<usize> = 10..12;
const CIADDR_FIELD: Range<usize> = 12..16;
const YIADDR_FIELD: Range<usize> = 16..20;
const SIADDR_FIELD: Range<usize> = 20..24;
pub(super) const CHADDR_MAC_FIELD: Range<usize> = 28..34;
const SNAME_FIELD: Range<usize> = 44..108;
const FILE_FIELD: Range<usize> = 108..236;
const MAGIC_COOKIE_FIELD: Range<usize> = 236..240;

const OPTIONS_OFFSET: usize = MAGIC_COOKIE_FIELD.end;
const MAGIC_COOKIE: [u8; 4] = [99, 130, 83, 99];

/// The least size that old servers and relays accept (RFC 1542 section 2.1).
const MIN_MESSAGE_BYTES: usize = 300;

/// The classless routes must come before the routers (RFC 3442, "DHCP Client Behavior").
const PARAMETER_REQUEST_LIST: [u8; 9] = [
    OPTION_SUBNET_MASK,
    OPTION_CLASSLESS_ROUTES,
    OPTION_MICROSOFT_CLASSLESS_ROUTES,
    OPTION_ROUTERS,
    OPTION_NAME_SERVERS,
    OPTION_HOSTNAME,
    OPTION_DOMAIN,
    OPTION_MTU,
    OPTION_SEARCH_LIST,
];

/// What a client wants. It decides the message's type, and where the addresses go.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Purpose {
    Discover,
    /// Takes a server's offer.
    Select {
        address: Ipv4Addr,
        server: Ipv4Addr,
    },
    /// Asks for a previous address that the link no longer has (INIT-REBOOT).
    Reboot {
        address: Ipv4Addr,
    },
    /// Renews or rebinds the address that the link has.
    Extend {
        address: Ipv4Addr,
    },
    Decline {
        address: Ipv4Addr,
        server: Ipv4Addr,
    },
    Release {
        address: Ipv4Addr,
        server: Ipv4Addr,
    },
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) struct ClientMessage {
    pub(super) purpose: Purpose,
    pub(super) xid: u32,
    /// How long the client has been trying. Relays and standby servers may answer only after a while.
    pub(super) secs: u16,
}

impl ClientMessage {
    pub(super) fn encode(&self, client_config: &Dhcp4ClientConfig) -> Vec<u8> {
        // RFC 2131 tables 4 and 5.
        let (kind, ciaddr, requested_ip, server_id) = match self.purpose {
            Purpose::Discover => (DHCPDISCOVER, None, None, None),
            Purpose::Select { address, server } => (DHCPREQUEST, None, Some(address), Some(server)),
            Purpose::Reboot { address } => (DHCPREQUEST, None, Some(address), None),
            Purpose::Extend { address } => (DHCPREQUEST, Some(address), None, None),
            Purpose::Decline { address, server } => {
                (DHCPDECLINE, None, Some(address), Some(server))
            }
            Purpose::Release { address, server } => {
                (DHCPRELEASE, Some(address), None, Some(server))
            }
        };

        let mut bytes = vec![0; OPTIONS_OFFSET];
        // The hardware type is Ethernet, with addresses of six bytes.
        bytes[..3].copy_from_slice(&[BOOTREQUEST, 1, 6]);
        bytes[XID_FIELD].copy_from_slice(&self.xid.to_be_bytes());
        bytes[SECS_FIELD].copy_from_slice(&self.secs.to_be_bytes());
        if client_config.is_ipvlan && ciaddr.is_none() {
            bytes[FLAGS_FIELD].copy_from_slice(&BROADCAST_FLAG);
        }
        bytes[CIADDR_FIELD].copy_from_slice(&ciaddr.unwrap_or(Ipv4Addr::UNSPECIFIED).octets());
        bytes[CHADDR_MAC_FIELD].copy_from_slice(&client_config.mac.0);
        bytes[MAGIC_COOKIE_FIELD].copy_from_slice(&MAGIC_COOKIE);

        let client_id = [&[client_config.id.type_byte()], client_config.id.value()].concat();
        append_option(&mut bytes, OPTION_MESSAGE_TYPE, &[kind]);
        append_option(&mut bytes, OPTION_CLIENT_ID, &client_id);
        if let Some(address) = requested_ip {
            append_option(&mut bytes, OPTION_REQUESTED_IP, &address.octets());
        }
        if let Some(server) = server_id {
            append_option(&mut bytes, OPTION_SERVER_ID, &server.octets());
        }
        if matches!(kind, DHCPDISCOVER | DHCPREQUEST) {
            if let Some(name) = &client_config.hostname {
                append_option(&mut bytes, OPTION_HOSTNAME, name.as_bytes());
            }
            append_option(&mut bytes, OPTION_PARAMETER_REQUEST_LIST, &PARAMETER_REQUEST_LIST);
        }

        bytes.push(OPTION_END);
        bytes.resize(bytes.len().max(MIN_MESSAGE_BYTES), 0);
        bytes
    }
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) struct ServerReply {
    pub(super) xid: u32,
    pub(super) answer: Answer,
}

#[derive(Debug, Clone, PartialEq, Eq)]
pub(super) enum Answer {
    Offer(Dhcp4Lease),
    Ack(Dhcp4Lease),
    Nak {
        server: Option<Ipv4Addr>,
    },
    /// Says for the user what the server sent, and what is wrong with it.
    Unusable(String),
}

impl ServerReply {
    /// A request for the host's address would already end the host's own lease.
    pub(super) fn refuse_host_addresses(mut self, addresses: &[IpAddr]) -> Self {
        if let Answer::Offer(lease) | Answer::Ack(lease) = &self.answer
            && addresses.contains(&lease.address.into())
        {
            self.answer = Answer::Unusable(format!(
                "server {} offered this host's own {}, perhaps because an ipvlan has the host's MAC",
                lease.server, lease.address
            ));
        }
        self
    }

    /// Returns `None` if `bytes` is no DHCP message from a server.
    pub(super) fn parse(bytes: &[u8]) -> Option<Self> {
        if bytes.get(MAGIC_COOKIE_FIELD)? != MAGIC_COOKIE || bytes[0] != BOOTREPLY {
            return None;
        }
        let word_at = |field: Range<usize>| bytes[field].try_into().ok().map(u32::from_be_bytes);
        let options = ReceivedOptions::parse(
            &bytes[OPTIONS_OFFSET..],
            &bytes[FILE_FIELD],
            &bytes[SNAME_FIELD],
        );

        let address = Ipv4Addr::from(word_at(YIADDR_FIELD)?);
        let server_id = options.first_ipv4_of_option(OPTION_SERVER_ID);
        let server = match server_id {
            Some(server) if !server.is_unspecified() => server,
            _ => word_at(SIADDR_FIELD)?.into(),
        };
        let unusable = |what: String| match server_id {
            Some(server) => Answer::Unusable(format!("server {server} {what}")),
            None => Answer::Unusable(format!("a server without an identifier {what}")),
        };

        let answer = match options.byte(OPTION_MESSAGE_TYPE).unwrap_or_default() {
            DHCPOFFER => match parse_lease(address, server, &options) {
                Ok(lease) => Answer::Offer(lease),
                Err(flaw) => unusable(format!("offered {address} {flaw}")),
            },
            DHCPACK => match parse_lease(address, server, &options) {
                Ok(lease) => Answer::Ack(lease),
                Err(flaw) => unusable(format!("gave {address} {flaw}")),
            },
            DHCPNAK => Answer::Nak { server: server_id },
            kind => unusable(format!("sent a message of type {kind}")),
        };
        Some(Self { xid: word_at(XID_FIELD)?, answer })
    }
}

/// Parses a lease with 0 < T1 < T2 < lease time, and validates no other field. The error is a phrase
/// that the caller appends to its message.
fn parse_lease(
    address: Ipv4Addr,
    server: Ipv4Addr,
    options: &ReceivedOptions,
) -> Result<Dhcp4Lease, String> {
    let Some(seconds) = options.be_u32(OPTION_LEASE_TIME) else {
        return Err("without a lease time".into());
    };
    // The defaults are from RFC 2131 section 4.4.5. They also replace timers that are out of order.
    let default_renew = seconds / 2;
    let default_rebind = (u64::from(seconds) * 7 / 8) as u32;
    let timer = |code| options.be_u32(code).filter(|secs| (1..seconds).contains(secs));
    let given = (
        timer(OPTION_RENEWAL_TIME).unwrap_or(default_renew),
        timer(OPTION_REBINDING_TIME).unwrap_or(default_rebind),
    );
    let (renew, rebind) = [given, (default_renew, default_rebind)]
        .into_iter()
        .find(|&(renew, rebind)| 0 < renew && renew < rebind)
        .ok_or_else(|| format!("for {seconds} s, which is too short to renew"))?;

    let mask = options.first_ipv4_of_option(OPTION_SUBNET_MASK);
    Ok(Dhcp4Lease {
        address,
        mask: mask.unwrap_or(Ipv4Addr::UNSPECIFIED),
        server,
        seconds,
        renew,
        rebind,
        routers: options.addresses(OPTION_ROUTERS),
        routes: options.classless_routes(),
        mtu: options.be_u16(OPTION_MTU),
        dns: options.addresses(OPTION_NAME_SERVERS),
        search: options.search_domains(),
        domain: options.text(OPTION_DOMAIN),
    })
}

#[cfg(test)]
mod tests {
    use std::net::Ipv4Addr;

    use super::super::lease::Dhcp4ClientConfig;
    use super::super::options::iter_options;
    use super::{Answer, ClientMessage, Purpose, ServerReply};
    use netpipe_spec::Mac;

    fn encode(purpose: Purpose) -> Vec<u8> {
        let client_config = Dhcp4ClientConfig {
            dev: "eth1".parse().unwrap(),
            link: 2,
            mac: Mac([2, 0, 0, 0, 0, 1]),
            id: "web".parse().unwrap(),
            hostname: Some("web".into()),
            is_ipvlan: false,
        };
        let xid = 7;
        let secs = 0;
        ClientMessage { purpose, xid, secs }.encode(&client_config)
    }

    #[test]
    fn each_message_has_the_fields_of_rfc_2131_table_5() {
        let address = Ipv4Addr::new(10, 9, 0, 70);
        let server = Ipv4Addr::new(10, 9, 0, 1);
        let rows: [(Purpose, u8, bool, &[u8]); 6] = [
            (Purpose::Discover, 1, false, &[12, 55]),
            (Purpose::Select { address, server }, 3, false, &[50, 54, 12, 55]),
            (Purpose::Reboot { address }, 3, false, &[50, 12, 55]),
            (Purpose::Extend { address }, 3, true, &[12, 55]),
            (Purpose::Decline { address, server }, 4, false, &[50, 54]),
            (Purpose::Release { address, server }, 7, true, &[54]),
        ];
        for (purpose, kind, has_ciaddr, further_codes) in rows {
            let message = encode(purpose);
            let ciaddr = if has_ciaddr { address.octets() } else { [0; 4] };
            assert_eq!((message.len(), &message[12..16]), (300, &ciaddr[..]));

            let options: Vec<_> = iter_options(&message[240..]).collect();
            assert_eq!(options[..2], [(53, &[kind][..]), (61, &b"\0web"[..])]);
            let codes: Vec<u8> = options[2..].iter().map(|(code, _)| *code).collect();
            assert_eq!(codes, further_codes, "{purpose:?}");
            assert_eq!(ServerReply::parse(&message), None);
        }
    }

    /// Parses a DHCPACK with the lease time, T1, T2 and another lease time, as far as they are given.
    fn parse_ack(times: &[u32]) -> Answer {
        let mut message = encode(Purpose::Discover);
        message[0] = 2;
        message[16..20].copy_from_slice(&[10, 9, 0, 70]);
        message.truncate(240);
        message.extend([53, 1, 5, 54, 4, 10, 9, 0, 1]);
        for (code, secs) in [51, 58, 59, 51].into_iter().zip(times) {
            message.extend([code, 4]);
            message.extend(secs.to_be_bytes());
        }
        ServerReply::parse(&message).unwrap().answer
    }

    #[test]
    fn missing_and_disordered_timers_get_defaults() {
        for (times, expected) in [
            (&[60][..], (30, 52)),
            (&[60, 0, 0], (30, 52)),
            (&[60, 10], (10, 52)),
            (&[60, 59], (30, 52)),
            (&[60, 20, 60], (20, 52)),
            (&[60, 50, 20], (30, 52)),
            (&[60; 3], (30, 52)),
            (&[u32::MAX; 3], (0x7fff_ffff, 0xdfff_ffff)),
        ] {
            let Answer::Ack(lease) = parse_ack(times) else {
                panic!("{times:?}");
            };
            assert_eq!((lease.renew, lease.rebind), expected);
        }
    }

    #[test]
    fn of_a_repeated_number_the_first_counts() {
        let Answer::Ack(lease) = parse_ack(&[60, 10, 20, 90]) else {
            panic!("no lease");
        };
        assert_eq!(lease.seconds, 60);
    }

    #[test]
    fn a_missing_or_short_lease_time_is_described() {
        for (times, flaw) in
            [(&[][..], "without a lease time"), (&[1], "for 1 s, which is too short to renew")]
        {
            let expected = format!("server 10.9.0.1 gave 10.9.0.70 {flaw}");
            assert_eq!(parse_ack(times), Answer::Unusable(expected));
        }
    }
}
