//! Encodes the resource records of netpipe's own answers (RFC 1035 section 4.1.3).

use std::net::IpAddr;

use crate::message;
use netpipe_host::dns::server::PROBE_QUERY_NAME;

/// The maximum number of records in an answer, chosen so that the answer fits in one TCP message.
const MAX_ANSWER_RECORDS: usize = 2000;

/// The record type A. This constant and those below it are the record types, query types and
/// classes of RFC 1035 section 3.2, plus AAAA (RFC 3596) and IXFR (RFC 1995).
pub(super) const TYPE_A: u16 = 1;
pub(super) const TYPE_SOA: u16 = 6;
pub(super) const TYPE_PTR: u16 = 12;
pub(super) const TYPE_MX: u16 = 15;
pub(super) const TYPE_AAAA: u16 = 28;
pub(super) const TYPE_IXFR: u16 = 251;
pub(super) const TYPE_AXFR: u16 = 252;
pub(super) const ANY_TYPE_OR_CLASS: u16 = 255;
pub(super) const CLASS_IN: u16 = 1;

/// A record's owner name, as a compression pointer to the question's name.
pub(super) const QNAME_POINTER: &[u8] = &[0xc0, message::HEADER_BYTES as u8];
pub(super) const ROOT_NAME: &[u8] = &[0];

pub(super) struct TypedRdata {
    record_type: u16,
    data: Vec<u8>,
}

impl TypedRdata {
    pub(super) fn new(record_type: u16, data: Vec<u8>) -> Self {
        Self { record_type, data }
    }
}

pub(super) fn address_to_rdata(address: IpAddr) -> TypedRdata {
    match address {
        IpAddr::V4(ip) => TypedRdata::new(TYPE_A, ip.octets().into()),
        IpAddr::V6(ip) => TypedRdata::new(TYPE_AAAA, ip.octets().into()),
    }
}

/// Encodes the PTR data `NAME.NETWORK`, or just `NAME` if the former is not a valid DNS name.
/// Returns `None` if `NAME` is invalid too, as a 64-digit container ID is.
pub(super) fn build_ptr_rdata(name: &str, network: Option<&str>) -> Option<TypedRdata> {
    if let Some(network) = network
        && let Some(data) = message::encode_name(&format!("{name}.{network}"))
    {
        return Some(TypedRdata::new(TYPE_PTR, data));
    }
    Some(TypedRdata::new(TYPE_PTR, message::encode_name(name)?))
}

pub(super) fn encode_records_of_type(records: &[TypedRdata], qtype: u16, ttl: u32) -> Vec<Vec<u8>> {
    records
        .iter()
        .filter(|record| qtype == record.record_type || qtype == ANY_TYPE_OR_CLASS)
        .take(MAX_ANSWER_RECORDS)
        .map(|record| encode_resource_record(QNAME_POINTER, record.record_type, &record.data, ttl))
        .collect()
}

/// Encodes the SOA record that tells caches how long an empty answer is valid (RFC 2308 section 3).
/// Each name is treated as a separate zone.
pub(super) fn encode_soa_record(zone: &[u8], ttl: u32) -> Vec<u8> {
    let server = message::encode_name(PROBE_QUERY_NAME).unwrap_or_default();
    let mailbox = ROOT_NAME;
    let serial = 1;
    // The four times are the refresh, retry, expiry and minimum fields.
    let serial_and_times = [serial, ttl, ttl, ttl, ttl].map(u32::to_be_bytes).concat();

    let data = [server.as_slice(), mailbox, serial_and_times.as_slice()].concat();
    encode_resource_record(zone, TYPE_SOA, &data, ttl)
}

/// Encodes a record of class IN. `owner` is its name in wire format, or a compression pointer.
fn encode_resource_record(owner: &[u8], record_type: u16, data: &[u8], ttl: u32) -> Vec<u8> {
    let record_type = record_type.to_be_bytes();
    let class = CLASS_IN.to_be_bytes();
    let length = u16::try_from(data.len()).unwrap_or_default().to_be_bytes();
    [owner, &record_type, &class, &ttl.to_be_bytes(), &length, data].concat()
}
