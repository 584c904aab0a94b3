//! Encodes netpipe's accept rules as nf_tables expressions, and recognises them among the kernel's
//! rules.
//!
//! The rules live in the `filter` table that others manage with `iptables-nft`, so they are written
//! as that program would write them. Reading is strict, because netpipe deletes the rules that it
//! takes for its own: a rule with a further condition, or with an owner mark that does not fit its
//! conditions, is someone else's. The form after `iptables-save` and `iptables-restore` counts too.
//!
//! Source: linux/netfilter/nf_tables.h; iptables/nft-shared.c of iptables 1.8.9.

use ipnetwork::IpNetwork;

use super::accept_rule::{AcceptRuleMatch, IpFamily};
use super::bridge_name::{IFNAMSIZ, IptablesSafeBridgeName};
use super::foreign_rules::find_verdict_attribute;
use super::nat_subnet_accept::SubnetTrafficMatch;
use super::nft_expr::{self, NftExpr};
use super::route_accept::{MatchDirection, RuleSubnet};
use super::uapi::*;
use crate::netlink::attribute::{AttributeReader, AttributeWriter, parse_c_string};

/// The type of a comment in a rule's user data (`NFTNL_UDATA_RULE_COMMENT` in libnftnl/udata.h).
/// Each entry is a type byte, a length byte, and the text.
const UDATA_COMMENT: u8 = 0;

/// Encodes an accept rule's expressions and comment. The caller has already written the table and
/// chain.
pub(super) fn encode_nft_accept_rule(body: &mut AttributeWriter, subject: &AcceptRuleMatch) {
    body.put_nested(NFTA_RULE_EXPRESSIONS, |list| {
        match subject {
            AcceptRuleMatch::Bridge(bridge) => {
                encode_ifname_match(list, MatchDirection::From, bridge.as_str());
                encode_ifname_match(list, MatchDirection::To, bridge.as_str());
            }
            AcceptRuleMatch::Route(subnet, direction) => {
                nft_expr::emit_subnet_match(list, direction.packet_side(), subnet.get());
            }
            AcceptRuleMatch::Nat(flow) => {
                encode_ifname_match(list, flow.direction, &flow.link);
                nft_expr::emit_subnet_match(list, flow.direction.packet_side(), flow.subnet);
            }
        }
        nft_expr::emit_named_expr_element(list, "counter", |_| {});
        NftExpr::Accept.encode(list);
    });

    body.put(NFTA_RULE_USERDATA, &encode_userdata_comment(&subject.owner_comment()));
}

/// Encodes a match of the input or output link's name. A trailing `*` in `name` makes it a prefix
/// match.
fn encode_ifname_match(attrs: &mut AttributeWriter, direction: MatchDirection, name: &str) {
    let first_register = 0;
    nft_expr::emit_ifname_load(attrs, direction.packet_side(), first_register);
    // With a trailing NUL, the kernel compares the whole name; without it, only a prefix.
    let terminated = format!("{name}\0");
    let bytes = name.strip_suffix('*').unwrap_or(&terminated).as_bytes();
    nft_expr::emit_cmp(attrs, NFT_CMP_EQ, bytes);
}

/// Encodes a rule comment as nft stores it: type, length including the NUL, text, NUL.
pub(super) fn encode_userdata_comment(mark: &str) -> Vec<u8> {
    let len = u8::try_from(mark.len() + 1).unwrap_or(u8::MAX);
    let mut bytes = vec![UDATA_COMMENT, len];
    bytes.extend_from_slice(mark.as_bytes());
    bytes.push(0);
    bytes
}

/// Parses a kernel rule into its handle and the traffic that it accepts. Returns `None` unless the
/// rule has the conditions, verdict and comment that [`encode_nft_accept_rule`] writes, possibly as
/// iptables re-encodes them. Handles are never reused within a table.
pub(super) fn parse_own_rule(rule: AttributeReader<'_>) -> Option<(u64, AcceptRuleMatch)> {
    let handle = rule.find_be64(NFTA_RULE_HANDLE)?;
    let mut parser = AcceptRuleParser::default();
    for (kind, element) in rule.find_nested(NFTA_RULE_EXPRESSIONS)? {
        if kind == NFTA_LIST_ELEM {
            parser.parse_next_accept_rule_expression(AttributeReader(element))?;
        }
    }

    // The comment is in the rule's user data, or failing that in a `comment` match.
    let mark = rule.find(NFTA_RULE_USERDATA).and_then(parse_userdata_comment).or(parser.comment)?;
    let subject = parser.parsed_conditions_to_accept_match()?;
    (parser.accepts && mark == subject.owner_comment()).then_some((handle, subject))
}

/// Finds the comment among the entries of a rule's user data. Returns `None` if there is none, or
/// the data is malformed.
pub(super) fn parse_userdata_comment(mut data: &[u8]) -> Option<&str> {
    while let [kind, len, rest @ ..] = data {
        let (value, tail) = rest.split_at_checked(usize::from(*len))?;
        if *kind == UDATA_COMMENT {
            return parse_c_string(value);
        }
        data = tail;
    }
    None
}

/// What the previous expression has loaded into the register for the next comparison.
#[derive(Clone, Copy)]
enum LoadedRegister {
    Meta(u32),
    /// The register holds `length` bytes of the network header, starting at `offset`. Only the
    /// first `bits` bits are significant; the rest are masked out.
    Header {
        offset: u32,
        length: u32,
        bits: u32,
    },
}

/// Collects a rule's conditions, one expression at a time. Each `consume_*` method returns `None`
/// if the expression shows that the rule is not netpipe's, and the parser is then discarded.
#[derive(Default)]
struct AcceptRuleParser<'a> {
    loaded: Option<LoadedRegister>,
    /// The input link name that the rule matches. A trailing `*` means a prefix match.
    input: Option<String>,
    /// The output link name that the rule matches. A trailing `*` means a prefix match.
    output: Option<String>,
    subnet: Option<(RuleSubnet, MatchDirection)>,
    comment: Option<&'a str>,
    accepts: bool,
}

impl<'a> AcceptRuleParser<'a> {
    /// Returns the traffic that the parsed conditions match, or `None` if no netpipe rule has such
    /// conditions.
    fn parsed_conditions_to_accept_match(&self) -> Option<AcceptRuleMatch> {
        let input = self.input.as_deref();
        let output = self.output.as_deref();
        let Some((subnet, direction)) = self.subnet else {
            // Without a subnet, the rule must lead from a bridge to itself.
            if input != output {
                return None;
            }
            return Some(AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new(input?).ok()?));
        };

        // A route's rule matches just a subnet. A NAT subnet's rule also matches a link on the same
        // side, as in `-s 10.0.0.0/24 -i br0`. No rule of netpipe's has a link on the other side.
        let (link_on_subnet_side, link_on_other_side) = match direction {
            MatchDirection::From => (input, output),
            MatchDirection::To => (output, input),
        };
        if link_on_other_side.is_some() {
            return None;
        }
        let Some(link) = link_on_subnet_side else {
            return Some(AcceptRuleMatch::Route(subnet, direction));
        };
        let nat_match = SubnetTrafficMatch::try_new(link, subnet.get(), direction).ok()?;
        Some(AcceptRuleMatch::Nat(nat_match))
    }

    fn parse_next_accept_rule_expression(&mut self, element: AttributeReader<'a>) -> Option<()> {
        let name = element.find_str(NFTA_EXPR_NAME)?;
        // A counter does not affect which packets the rule accepts.
        if name == "counter" {
            return Some(());
        }

        let data = element.find_nested(NFTA_EXPR_DATA)?;
        // A condition takes several expressions: a load (`meta` or `payload`), perhaps a mask
        // (`bitwise`), and a comparison (`cmp`). `immediate` is the verdict.
        match name {
            "meta" => self.loaded = Some(LoadedRegister::Meta(data.find_be32(NFTA_META_KEY)?)),
            "payload" => self.consume_payload_load(data)?,
            "bitwise" => self.consume_bitwise_mask(data)?,
            "cmp" => self.consume_cmp(data)?,
            "immediate" => {
                self.accepts =
                    find_verdict_attribute(data)?.find_be32(NFTA_VERDICT_CODE)? == NF_ACCEPT;
            }
            // After `iptables-restore` of a saved table, the rule's comment is a `comment` match
            // instead of user data.
            "match" if data.find_str(NFTA_MATCH_NAME)? == "comment" => {
                self.comment = Some(data.find_str(NFTA_MATCH_INFO)?);
            }
            _ => return None,
        }
        Some(())
    }

    /// Parses a load from the packet. Returns `None` unless it loads at most an address's length
    /// from the network header.
    fn consume_payload_load(&mut self, attrs: AttributeReader<'a>) -> Option<()> {
        let length = attrs.find_be32(NFTA_PAYLOAD_LEN)?;
        let is_network_header = attrs.find_be32(NFTA_PAYLOAD_BASE)? == NFT_PAYLOAD_NETWORK_HEADER;
        if length > MAX_ADDRESS_BYTES || !is_network_header {
            return None;
        }

        self.loaded = Some(LoadedRegister::Header {
            offset: attrs.find_be32(NFTA_PAYLOAD_OFFSET)?,
            length,
            bits: length.checked_mul(8)?,
        });
        Some(())
    }

    /// Parses a bitwise expression on the loaded address. Returns `None` unless it applies a
    /// netmask.
    fn consume_bitwise_mask(&mut self, attrs: AttributeReader<'a>) -> Option<()> {
        let Some(LoadedRegister::Header { length, bits, .. }) = &mut self.loaded else {
            return None;
        };

        // `bitwise` computes `(register & mask) ^ xor`. For a subnet, the mask is a run of leading
        // ones and `xor` is zero.
        let find_operand = |kind| attrs.find_nested(kind)?.find(NFTA_DATA_VALUE);
        let mask = find_operand(NFTA_BITWISE_MASK)?;
        let xor = find_operand(NFTA_BITWISE_XOR)?;
        let prefix_bits: u32 = mask.iter().map(|byte| byte.count_ones()).sum();
        let is_netmask = mask == prefix_to_netmask(prefix_bits as usize, *length as usize);
        if !is_netmask || xor.iter().any(|byte| *byte != 0) {
            return None;
        }

        *bits = prefix_bits;
        Some(())
    }

    /// Parses the comparison of what the previous expression has loaded. Returns `None` unless it
    /// tests a link's name or an address for equality.
    fn consume_cmp(&mut self, attrs: AttributeReader<'a>) -> Option<()> {
        let value = attrs.find_nested(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?;
        if attrs.find_be32(NFTA_CMP_OP)? != NFT_CMP_EQ {
            return None;
        }

        match self.loaded.take()? {
            LoadedRegister::Meta(key) => self.consume_ifname_cmp(key, value),
            LoadedRegister::Header { offset, length, bits } => {
                if value.len() != length as usize {
                    return None;
                }
                let subnet_match = parse_subnet_match(offset, value, bits)?;
                set_once(&mut self.subnet, subnet_match)
            }
        }
    }

    /// Records the comparison of a link's name. `key` is the `meta` field that was loaded, and has
    /// to be the input or the output link.
    fn consume_ifname_cmp(&mut self, key: u32, value: &'a [u8]) -> Option<()> {
        let name = parse_compared_ifname(value)?;
        let slot = match key {
            NFT_META_IIFNAME => &mut self.input,
            NFT_META_OIFNAME => &mut self.output,
            _ => return None,
        };
        set_once(slot, name)
    }
}

/// Parses the interface name that a `cmp` expression compares. A prefix gets a trailing `*`.
fn parse_compared_ifname(value: &[u8]) -> Option<String> {
    let name = parse_c_string(value)?;
    // A name that really ends in `*` could not be told from a prefix afterwards, and netpipe writes
    // no such name.
    if value.len() > IFNAMSIZ || name.ends_with('*') {
        return None;
    }

    // With a trailing NUL, the kernel compares the whole name; without it, only a prefix.
    if *value.last()? == 0 {
        return Some(name.to_owned());
    }
    // A prefix has no NUL at all, so its text has to fill the whole value.
    let has_inner_nul = name.len() != value.len();
    if has_inner_nul {
        return None;
    }
    Some(format!("{name}*"))
}

/// Fills `slot`. Returns `None` if it was already filled: netpipe's rules repeat no condition.
fn set_once<T>(slot: &mut Option<T>, value: T) -> Option<()> {
    let previous = slot.replace(value);
    previous.is_none().then_some(())
}

/// The length of an IPv6 address, which is the most that an accept rule loads from a packet.
const MAX_ADDRESS_BYTES: u32 = 16;

/// Returns a netmask of `mask_bytes` bytes, whose first `prefix_bits` bits are set.
fn prefix_to_netmask(prefix_bits: usize, mask_bytes: usize) -> Vec<u8> {
    let mut mask = vec![0; mask_bytes];
    for bit in 0..prefix_bits.min(mask_bytes * 8) {
        mask[bit / 8] |= 0x80 >> (bit % 8);
    }
    mask
}

/// Reconstructs the subnet, and whether it is matched as source or destination, from a header
/// comparison at `offset`. `prefix_bytes` may be shorter than an address, because iptables loads
/// only the prefix if it ends on a byte boundary.
fn parse_subnet_match(
    offset: u32,
    prefix_bytes: &[u8],
    bits: u32,
) -> Option<(RuleSubnet, MatchDirection)> {
    // The source and destination addresses of IPv4 and IPv6 are at four different offsets, so the
    // offset reveals both the family and the direction.
    let (family, direction) = IpFamily::ALL
        .into_iter()
        .flat_map(|family| MatchDirection::BOTH.map(|direction| (family, direction)))
        .find(|(family, direction)| {
            direction.packet_side().address_offset_in_ip_header(*family) == offset
        })?;

    let ip: std::net::IpAddr = match family {
        IpFamily::V4 => pad_with_zeros::<4>(prefix_bytes)?.into(),
        IpFamily::V6 => pad_with_zeros::<16>(prefix_bytes)?.into(),
    };
    let network = IpNetwork::new(ip, u8::try_from(bits).ok()?).ok()?;
    Some((RuleSubnet::new(network).ok()?, direction))
}

fn pad_with_zeros<const N: usize>(prefix_bytes: &[u8]) -> Option<[u8; N]> {
    let mut padded = [0; N];
    padded.get_mut(..prefix_bytes.len())?.copy_from_slice(prefix_bytes);
    Some(padded)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round_trip_bridge_rule(name: &str, edit: impl FnOnce(&mut Vec<u8>)) -> Option<String> {
        let subject = AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new(name).unwrap());
        match round_trip_rule(&subject, edit)? {
            AcceptRuleMatch::Bridge(bridge) => Some(bridge.as_str().to_owned()),
            other => panic!("{other:?}"),
        }
    }

    fn route_traffic(subnet: &str, direction: MatchDirection) -> AcceptRuleMatch {
        AcceptRuleMatch::Route(RuleSubnet::new(subnet.parse().unwrap()).unwrap(), direction)
    }

    fn encode_rule_with_handle(subject: &AcceptRuleMatch) -> Vec<u8> {
        let mut writer = AttributeWriter::default();
        writer.put(NFTA_RULE_HANDLE, &9u64.to_be_bytes());
        encode_nft_accept_rule(&mut writer, subject);
        writer.0
    }

    /// Encodes a rule, lets `edit` change its bytes, and parses it again.
    fn round_trip_rule(
        subject: &AcceptRuleMatch,
        edit: impl FnOnce(&mut Vec<u8>),
    ) -> Option<AcceptRuleMatch> {
        let mut bytes = encode_rule_with_handle(subject);
        edit(&mut bytes);
        parse_own_rule(AttributeReader(&bytes)).map(|(_, subject)| subject)
    }

    #[test]
    fn knows_its_own_rule() {
        for name in ["br0", "b", "a23456789012345", "br-é"] {
            assert_eq!(round_trip_bridge_rule(name, |_| {}).as_deref(), Some(name));
        }
    }

    #[test]
    fn knows_the_rules_of_its_routes() {
        for subnet in ["10.2.0.0/24", "10.2.0.0/22", "128.0.0.0/1", "10.2.3.4/32", "fd02::/61"] {
            for direction in MatchDirection::BOTH {
                let subject = route_traffic(subnet, direction);
                assert_eq!(round_trip_rule(&subject, |_| {}), Some(subject));
            }
        }
    }

    #[test]
    fn damaged_bytes_never_name_another_route() {
        let subject = route_traffic("10.2.0.0/22", MatchDirection::To);
        for offset in 0..encode_rule_with_handle(&subject).len() {
            for value in 0..=u8::MAX {
                let parsed = round_trip_rule(&subject, |bytes| bytes[offset] = value);
                // The mark names only the subnet, so a rule for the opposite direction is also
                // netpipe's.
                let mark = parsed.as_ref().map(AcceptRuleMatch::owner_comment);
                let has_same_mark = mark.is_none_or(|mark| mark == subject.owner_comment());
                assert!(has_same_mark, "byte {offset} = {value}: {parsed:?}");
            }
        }
    }

    #[test]
    fn damaged_bytes_never_panic_and_never_name_another_bridge() {
        let subject = AcceptRuleMatch::Bridge(IptablesSafeBridgeName::new("br0").unwrap());
        for offset in 0..encode_rule_with_handle(&subject).len() {
            for value in 0..=u8::MAX {
                let parsed = round_trip_bridge_rule("br0", |bytes| bytes[offset] = value);
                assert!(matches!(parsed.as_deref(), None | Some("br0")), "byte {offset} = {value}");
            }
        }
    }
}
