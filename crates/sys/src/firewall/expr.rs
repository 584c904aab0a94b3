//! The expressions of the rules that `iptables-nft -i br0 -o br0 -j ACCEPT`, or `-s SUBNET` and
//! `-d SUBNET`, would write, and the test whether a rule in the kernel is the same and carries
//! netpipe's mark.
//!
//! Source: linux/netfilter/nf_tables.h; iptables/nft-shared.c of iptables 1.8.9.

use ipnetwork::IpNetwork;

use super::bridge::{Bridge, IFNAMSIZ};
use super::nat::NatFlow;
use super::others::verdict_of;
use super::route::{Direction, Subnet};
use super::rule::{Family, Subject};
use super::term::{self, Term};
use super::uapi::*;
use crate::netlink::attribute::{Attributes, Writer, c_string};

/// `NFTNL_UDATA_RULE_COMMENT` (libnftnl/udata.h): a byte of type, one of length, text.
const UDATA_COMMENT: u8 = 0;

/// Writes the attributes of the new rule that follow its table and chain.
pub(super) fn write(body: &mut Writer, subject: &Subject) {
    body.nest(NFTA_RULE_EXPRESSIONS, |list| {
        match subject {
            Subject::Bridge(bridge) => {
                write_link(list, Direction::From, bridge.as_str());
                write_link(list, Direction::To, bridge.as_str());
            }
            Subject::Route(subnet, direction) => term::within(list, direction.end(), subnet.get()),
            Subject::Nat(flow) => {
                write_link(list, flow.direction, &flow.link);
                term::within(list, flow.direction.end(), flow.subnet);
            }
        }
        term::expression(list, "counter", |_| {});
        Term::Accept.write(list);
    });
    body.put(NFTA_RULE_USERDATA, &comment(&subject.mark()));
}

fn write_link(list: &mut Writer, direction: Direction, name: &str) {
    term::load_link(list, direction.end(), 0);
    // With its NUL the name is compared as a whole; without, as a prefix.
    let whole = format!("{name}\0");
    let bytes = name.strip_suffix('*').unwrap_or(&whole).as_bytes();
    term::compare(list, NFT_CMP_EQ, bytes);
}

/// The bytes of an IPv6 address. No rule of netpipe's loads more.
const LONGEST_ADDRESS: u32 = 16;

fn mask(prefix: usize, length: usize) -> Vec<u8> {
    let bits = |byte: usize| prefix.saturating_sub(byte * 8).min(8);
    let byte = |byte| !(0xffu16 >> bits(byte)) as u8;
    (0..length).map(byte).collect()
}

/// The comment as nft stores it: type, length with the NUL, text, NUL.
pub(super) fn comment(mark: &str) -> Vec<u8> {
    let len = u8::try_from(mark.len() + 1).unwrap_or(u8::MAX);
    let mut bytes = vec![UDATA_COMMENT, len];
    bytes.extend_from_slice(mark.as_bytes());
    bytes.push(0);
    bytes
}

/// Reads a rule from the kernel: `Some` if it is exactly the rule [`write`] makes. A rule
/// with anything more or less to it, or without the mark, is somebody else's. The first part is
/// the handle, which is never given twice in a table.
pub(super) fn read(rule: Attributes<'_>) -> Option<(u64, Subject)> {
    let handle = rule.be64(NFTA_RULE_HANDLE)?;
    let mut shape = Shape::default();
    for (kind, element) in rule.inside(NFTA_RULE_EXPRESSIONS)? {
        if kind == NFTA_LIST_ELEM {
            shape.take(Attributes(element))?;
        }
    }
    let mark = rule
        .find(NFTA_RULE_USERDATA)
        .and_then(stored_comment)
        .or(shape.comment)?;
    let subject = shape.subject()?;
    (shape.accepts && mark == subject.mark()).then_some((handle, subject))
}

pub(super) fn stored_comment(mut data: &[u8]) -> Option<&str> {
    while let [kind, len, rest @ ..] = data {
        let (value, tail) = rest.split_at_checked(usize::from(*len))?;
        if *kind == UDATA_COMMENT {
            return c_string(value);
        }
        data = tail;
    }
    None
}

#[derive(Clone, Copy)]
enum Loaded {
    Meta(u32),
    /// So many bytes of the network header from there, of them so many bits.
    Header {
        offset: u32,
        length: u32,
        bits: u32,
    },
}

#[derive(Default)]
struct Shape<'a> {
    loaded: Option<Loaded>,
    /// Names of links, with a `*` behind a prefix.
    input: Option<String>,
    output: Option<String>,
    route: Option<(Subnet, Direction)>,
    comment: Option<&'a str>,
    accepts: bool,
}

impl<'a> Shape<'a> {
    /// The subject of the rule's conditions; none for conditions that no rule of netpipe's has.
    fn subject(&self) -> Option<Subject> {
        match (&self.input, &self.output, self.route) {
            (Some(input), Some(output), None) if input == output => {
                Bridge::new(input).ok().map(Subject::Bridge)
            }
            (None, None, Some((subnet, direction))) => Some(Subject::Route(subnet, direction)),
            (Some(link), None, Some((subnet, direction @ Direction::From)))
            | (None, Some(link), Some((subnet, direction @ Direction::To))) => {
                NatFlow::checked(link, subnet.get(), direction)
                    .ok()
                    .map(Subject::Nat)
            }
            _ => None,
        }
    }

    /// Takes in one expression; `None` for one that netpipe's rules do not have.
    fn take(&mut self, element: Attributes<'a>) -> Option<()> {
        let name = element.string(NFTA_EXPR_NAME)?;
        if name == "counter" {
            return Some(());
        }
        let data = element.inside(NFTA_EXPR_DATA)?;
        match name {
            "meta" => self.loaded = Some(Loaded::Meta(data.be32(NFTA_META_KEY)?)),
            "payload" => self.load(data)?,
            "bitwise" => self.cut(data)?,
            "cmp" => self.compare(data)?,
            "immediate" => {
                self.accepts = verdict_of(data)?.be32(NFTA_VERDICT_CODE)? == NF_ACCEPT;
            }
            // `iptables-restore` of a saved table turns the mark into a match.
            "match" if data.string(NFTA_MATCH_NAME)? == "comment" => {
                self.comment = Some(data.string(NFTA_MATCH_INFO)?);
            }
            _ => return None,
        }
        Some(())
    }

    fn load(&mut self, data: Attributes<'a>) -> Option<()> {
        let length = data.be32(NFTA_PAYLOAD_LEN)?;
        if length > LONGEST_ADDRESS {
            return None;
        }
        let header = data.be32(NFTA_PAYLOAD_BASE)? == NFT_PAYLOAD_NETWORK_HEADER;
        self.loaded = Some(Loaded::Header {
            offset: data.be32(NFTA_PAYLOAD_OFFSET)?,
            length,
            bits: length.checked_mul(8)?,
        });
        header.then_some(())
    }

    /// A mask on what was loaded, that has its set bits first.
    fn cut(&mut self, data: Attributes<'a>) -> Option<()> {
        let Some(Loaded::Header { length, bits, .. }) = &mut self.loaded else {
            return None;
        };
        let value = |kind| data.inside(kind)?.find(NFTA_DATA_VALUE);
        let (found, flipped) = (value(NFTA_BITWISE_MASK)?, value(NFTA_BITWISE_XOR)?);
        *bits = found.iter().map(|byte| byte.count_ones()).sum();
        let whole = found == mask(*bits as usize, *length as usize);
        (whole && flipped.iter().all(|byte| *byte == 0)).then_some(())
    }

    fn compare(&mut self, data: Attributes<'a>) -> Option<()> {
        let value = data.inside(NFTA_CMP_DATA)?.find(NFTA_DATA_VALUE)?;
        if data.be32(NFTA_CMP_OP)? != NFT_CMP_EQ {
            return None;
        }
        match self.loaded.take()? {
            Loaded::Meta(key) => self.compare_name(key, value),
            Loaded::Header {
                offset,
                length,
                bits,
            } => {
                let same_length = value.len() == length as usize;
                let known = subnet(offset, value, bits).filter(|_| same_length)?;
                self.route.replace(known).is_none().then_some(())
            }
        }
    }

    fn compare_name(&mut self, key: u32, value: &'a [u8]) -> Option<()> {
        let name =
            c_string(value).filter(|name| !name.ends_with('*') && value.len() <= IFNAMSIZ)?;
        let name = match value.last()? {
            0 => name.to_owned(),
            _ if name.len() == value.len() => format!("{name}*"),
            _ => return None,
        };
        let place = match key {
            NFT_META_IIFNAME => &mut self.input,
            NFT_META_OIFNAME => &mut self.output,
            _ => return None,
        };
        place.replace(name).is_none().then_some(())
    }
}

/// The subnet whose first bytes are these, and the address it is compared with: iptables
/// loads no more bytes than the prefix has, where it ends with one.
fn subnet(offset: u32, first: &[u8], bits: u32) -> Option<(Subnet, Direction)> {
    let all = Family::ALL.into_iter();
    let mut places = all.flat_map(|family| Direction::BOTH.map(|direction| (family, direction)));
    let (family, direction) = places.find(|(family, way)| way.end().offset(*family) == offset)?;
    let ip: std::net::IpAddr = match family {
        Family::V4 => filled::<4>(first)?.into(),
        Family::V6 => filled::<16>(first)?.into(),
    };
    let network = IpNetwork::new(ip, u8::try_from(bits).ok()?).ok()?;
    Some((Subnet::new(network).ok()?, direction))
}

fn filled<const N: usize>(first: &[u8]) -> Option<[u8; N]> {
    let mut all = [0; N];
    all.get_mut(..first.len())?.copy_from_slice(first);
    Some(all)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn round(name: &str, edit: impl FnOnce(&mut Vec<u8>)) -> Option<String> {
        let subject = Subject::Bridge(Bridge::new(name).unwrap());
        match read_back(&subject, edit)? {
            Subject::Bridge(bridge) => Some(bridge.as_str().to_owned()),
            other => panic!("{other:?}"),
        }
    }

    fn route(subnet: &str, direction: Direction) -> Subject {
        Subject::Route(Subnet::new(subnet.parse().unwrap()).unwrap(), direction)
    }

    fn read_back(subject: &Subject, edit: impl FnOnce(&mut Vec<u8>)) -> Option<Subject> {
        let mut writer = Writer::default();
        writer.put(NFTA_RULE_HANDLE, &9u64.to_be_bytes());
        write(&mut writer, subject);
        let mut bytes = writer.0;
        edit(&mut bytes);
        read(Attributes(&bytes)).map(|(_, subject)| subject)
    }

    #[test]
    fn knows_its_own_rule() {
        for name in ["br0", "b", "a23456789012345", "br-é"] {
            assert_eq!(round(name, |_| {}).as_deref(), Some(name));
        }
    }

    #[test]
    fn knows_the_rules_of_its_routes() {
        for subnet in [
            "10.2.0.0/24",
            "10.2.0.0/22",
            "128.0.0.0/1",
            "10.2.3.4/32",
            "fd02::/61",
        ] {
            for direction in Direction::BOTH {
                let subject = route(subnet, direction);
                assert_eq!(read_back(&subject, |_| {}), Some(subject));
            }
        }
    }

    #[test]
    fn damaged_bytes_never_name_another_route() {
        let subject = route("10.2.0.0/22", Direction::To);
        let mut len = 0;
        read_back(&subject, |bytes| len = bytes.len());
        for at in 0..len {
            for value in 0..=u8::MAX {
                let found = read_back(&subject, |bytes| bytes[at] = value);
                // The mark names the subnet; both directions are netpipe's.
                let mark = found.as_ref().map(Subject::mark);
                let same = mark.is_none_or(|mark| mark == subject.mark());
                assert!(same, "byte {at} = {value}: {found:?}");
            }
        }
    }

    #[test]
    fn damaged_bytes_never_panic_and_never_name_another_bridge() {
        let mut len = 0;
        round("br0", |bytes| len = bytes.len());
        for at in 0..len {
            for value in 0..=u8::MAX {
                let found = round("br0", |bytes| bytes[at] = value);
                assert!(
                    matches!(found.as_deref(), None | Some("br0")),
                    "byte {at} = {value}"
                );
            }
        }
    }
}
