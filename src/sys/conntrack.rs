//! What connection tracking knows of a ping.
//!
//! Source: linux/netfilter/nfnetlink_conntrack.h, net/netfilter/nf_conntrack_netlink.c.

use std::net::IpAddr;

use netlink_packet_core::NLM_F_ACK;
use netlink_sys::protocols::NETLINK_NETFILTER;

use super::netlink::attribute::{Attributes, Writer, octets};
use super::netlink::{KernelResult, NetlinkSocket, Request};

/// `IPCTNL_MSG_CT_GET` of `NFNL_SUBSYS_CTNETLINK`.
const GET: u16 = 0x0101;
const CTA_TUPLE_ORIG: u16 = 1;
const CTA_STATUS: u16 = 3;
const CTA_TUPLE_IP: u16 = 1;
const CTA_TUPLE_PROTO: u16 = 2;
const CTA_PROTO_NUM: u16 = 1;
const IPS_SRC_NAT: u32 = 1 << 4;

/// Whether this host has given the echo requests with that id another source address. An address is
/// only translated for a connection that is tracked.
pub fn is_translated(source: IpAddr, to: IpAddr, id: u16) -> KernelResult<bool> {
    // The first of the attributes for source and destination, and of those for id, type and code.
    let (family, ip, icmp, protocol, echo) = match to {
        IpAddr::V4(_) => (libc::AF_INET, 1, 4, 1, 8),
        IpAddr::V6(_) => (libc::AF_INET6, 3, 7, 58, 128),
    };
    let mut body = Writer::after(&[family as u8, 0, 0, 0]);
    body.nest(CTA_TUPLE_ORIG, |tuple| {
        tuple.nest(CTA_TUPLE_IP, |ends| {
            ends.put(ip, &octets(source));
            ends.put(ip + 1, &octets(to));
        });
        tuple.nest(CTA_TUPLE_PROTO, |ping| {
            ping.put(CTA_PROTO_NUM, &[protocol]);
            ping.put(icmp, &id.to_be_bytes());
            ping.put(icmp + 1, &[echo]);
            ping.put(icmp + 2, &[0]);
        });
    });
    let status = |body: &[u8]| Attributes(body.get(4..)?).be32(CTA_STATUS);
    let request = Request::new(GET, NLM_F_ACK, &body.0);
    match NetlinkSocket::open_on(NETLINK_NETFILTER)?.ask(request, status) {
        // EINVAL is the answer of a kernel without connection tracking.
        Err(error) if error.is_absent() || error.errno == libc::EINVAL => Ok(false),
        found => Ok(found?.iter().any(|status| status & IPS_SRC_NAT != 0)),
    }
}
