//! VLAN IDs, sets of VLANs, and the VLAN membership of bridge ports (IEEE 802.1Q).
//!
//! Users ask for an access port or a trunk (`PortVlanMode`). The kernel has a more general model,
//! which `PortVlans` mirrors: every request converts into it, but a port with two untagged VLANs
//! does not convert back.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::{invalid_value_error, keyword_enum, parse_digits_only_number, serde_as_text};
use netpipe_base::{Error, Result};

/// A VLAN ID, 1 to 4094.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "u16", into = "u16")]
pub struct VlanId(u16);

impl VlanId {
    pub const MAX: u16 = 4094;

    /// The VLAN that a new bridge assigns to its ports (`br_vlan_init` in net/bridge/br_vlan.c).
    pub const DEFAULT: Self = Self(1);

    pub fn get(self) -> u16 {
        self.0
    }

    pub fn new(number: u16) -> Option<Self> {
        (1..=Self::MAX).contains(&number).then_some(Self(number))
    }
}

impl TryFrom<u16> for VlanId {
    type Error = Error;

    fn try_from(number: u16) -> Result<Self> {
        // Parse the number as text, so that an invalid number gets the parser's error message.
        number.to_string().parse()
    }
}

impl From<VlanId> for u16 {
    fn from(id: VlanId) -> Self {
        id.0
    }
}

impl FromStr for VlanId {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        if let Some(id) = parse_digits_only_number(text).and_then(Self::new) {
            return Ok(id);
        }

        // The IDs 0 and 4095 are reserved by IEEE 802.1Q-2018, table 9-2.
        let reason = match parse_digits_only_number::<u64>(text) {
            _ if text.is_empty() => "it is empty",
            Some(0) => "0 means no VLAN",
            Some(4095) => "4095 is reserved",
            Some(_) => "it is larger than 4094",
            None => "it is not a number",
        };
        let hint = if text.contains(',') {
            "for several VLANs on one port, pass --trunk 10,20"
        } else {
            "a VLAN is a number from 1 to 4094"
        };
        Err(invalid_value_error(text, format_args!("a VLAN: {reason}"), hint))
    }
}

impl fmt::Display for VlanId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.0)
    }
}

/// A set of VLAN IDs, stored as a bitmap. Its text form is a list of IDs and ascending ranges, such
/// as `10,20-29`, in which no VLAN may appear twice.
#[derive(Clone, PartialEq, Eq)]
pub struct VlanSet(Box<[u64; VlanSet::WORD_COUNT]>);

impl Default for VlanSet {
    fn default() -> Self {
        Self(Box::new([0; Self::WORD_COUNT]))
    }
}

impl VlanSet {
    const BITS_PER_WORD: u16 = 64;

    /// The number of words that hold one bit for each of the 4096 values of a VLAN tag.
    const WORD_COUNT: usize = 64;

    fn bit_position(id: VlanId) -> (usize, u64) {
        let number = id.get();
        (usize::from(number / Self::BITS_PER_WORD), 1 << (number % Self::BITS_PER_WORD))
    }

    pub fn contains(&self, id: VlanId) -> bool {
        let (word, bit) = Self::bit_position(id);
        self.0[word] & bit != 0
    }

    /// Adds a VLAN. Returns `true` if the set did not already contain the VLAN.
    pub fn insert(&mut self, id: VlanId) -> bool {
        let (word, bit) = Self::bit_position(id);
        let is_new = self.0[word] & bit == 0;
        self.0[word] |= bit;
        is_new
    }

    pub fn remove(&mut self, id: VlanId) {
        let (word, bit) = Self::bit_position(id);
        self.0[word] &= !bit;
    }

    pub fn insert_all(&mut self, other: &Self) {
        for (word, other_word) in self.0.iter_mut().zip(other.0.iter()) {
            *word |= other_word;
        }
    }

    pub fn remove_all(&mut self, other: &Self) {
        for (word, other_word) in self.0.iter_mut().zip(other.0.iter()) {
            *word &= !other_word;
        }
    }

    pub fn without(&self, other: &Self) -> Self {
        let mut difference = self.clone();
        difference.remove_all(other);
        difference
    }

    pub fn union(&self, other: &Self) -> Self {
        let mut combined = self.clone();
        combined.insert_all(other);
        combined
    }

    pub fn is_subset(&self, other: &Self) -> bool {
        self.without(other).is_empty()
    }

    pub fn is_empty(&self) -> bool {
        self.0.iter().all(|word| *word == 0)
    }

    /// Returns the VLAN IDs in ascending order.
    pub fn ids(&self) -> impl Iterator<Item = VlanId> {
        let words = (0..).zip(self.0.iter()).filter(|(_, word)| **word != 0);
        words
            .flat_map(|(nth, _)| nth * Self::BITS_PER_WORD..(nth + 1) * Self::BITS_PER_WORD)
            .filter_map(VlanId::new)
            .filter(|id| self.contains(*id))
    }

    /// Returns the VLANs as maximal runs of consecutive IDs, each as `(first, last)`.
    pub fn ranges(&self) -> Vec<(VlanId, VlanId)> {
        let mut ranges: Vec<(VlanId, VlanId)> = Vec::new();
        for id in self.ids() {
            match ranges.last_mut() {
                Some((_, last)) if last.get() + 1 == id.get() => *last = id,
                _ => ranges.push((id, id)),
            }
        }
        ranges
    }

    /// Formats each run of consecutive IDs, as `10` or `20-29`.
    pub fn range_strings(&self) -> Vec<String> {
        let format_range = |(first, last)| {
            if first == last { format!("{first}") } else { format!("{first}-{last}") }
        };
        self.ranges().into_iter().map(format_range).collect()
    }
}

impl FromIterator<VlanId> for VlanSet {
    fn from_iter<T: IntoIterator<Item = VlanId>>(ids: T) -> Self {
        let mut set = Self::default();
        for id in ids {
            set.insert(id);
        }
        set
    }
}

impl FromStr for VlanSet {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: String| {
            let hint = "write numbers and ascending ranges, each VLAN once, as in 10,20-29";
            invalid_value_error(text, format_args!("a list of VLANs: {reason}"), hint)
        };
        if text.is_empty() {
            return Err(invalid("it is empty".into()));
        }

        let mut set = Self::default();
        for part in text.split(',') {
            // A part such as `-5` is no range. It is parsed whole, so that the error quotes it.
            let range = part.split_once('-').filter(|(first, _)| !first.is_empty());
            let (first, last) = range.unwrap_or((part, part));
            let (first, last): (VlanId, VlanId) = (first.parse()?, last.parse()?);
            if first > last {
                return Err(invalid(format!("`{first}-{last}` is not ascending")));
            }
            // The first repeated VLAN ends the parsing, so even a very long input causes at most
            // 4094 insertions.
            for id in (first.get()..=last.get()).filter_map(VlanId::new) {
                if !set.insert(id) {
                    return Err(invalid(format!("{id} is listed twice")));
                }
            }
        }
        Ok(set)
    }
}

impl fmt::Display for VlanSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.range_strings().join(","))
    }
}

impl fmt::Debug for VlanSet {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "VlanSet({self})")
    }
}

serde_as_text!(VlanSet);

keyword_enum! {
    /// The protocol of a VLAN tag (`IFLA_BR_VLAN_PROTOCOL`, `IFLA_VLAN_PROTOCOL`), named as in
    /// iproute2.
    #[derive(Default)]
    VlanProtocol {
        /// An ordinary (customer) VLAN tag, IEEE 802.1Q.
        #[default]
        Dot1q = "802.1Q",
        /// The outer (provider) tag of stacked VLANs, IEEE 802.1ad.
        Dot1ad = "802.1ad",
    }
}

impl VlanProtocol {
    /// Returns the EtherType of the protocol's VLAN tag (`ETH_P_8021Q` or `ETH_P_8021AD` in
    /// linux/if_ether.h).
    pub fn ethertype(self) -> u16 {
        match self {
            Self::Dot1q => 0x8100,
            Self::Dot1ad => 0x88a8,
        }
    }

    pub fn from_ethertype(number: u16) -> Option<Self> {
        Self::ALL.into_iter().find(|protocol| protocol.ethertype() == number)
    }
}

impl FromStr for VlanProtocol {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let hint = "write 802.1Q, or 802.1ad for stacked VLANs (QinQ)";
        Self::ALL
            .into_iter()
            .find(|protocol| protocol.as_str().eq_ignore_ascii_case(text))
            .ok_or_else(|| invalid_value_error(text, "a VLAN protocol", hint))
    }
}

/// The VLANs of a trunk port: `10,20-29`, or `10,20-29,native=5`. All VLANs except the native VLAN
/// are tagged. Untagged frames belong to the native VLAN, or are dropped if the trunk has no native
/// VLAN.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Trunk {
    /// The tagged VLANs. The set is never empty, and never contains the native VLAN.
    tagged: VlanSet,
    native: Option<VlanId>,
}

impl Trunk {
    pub fn tagged(&self) -> &VlanSet {
        &self.tagged
    }

    pub fn native(&self) -> Option<VlanId> {
        self.native
    }
}

const NATIVE_PREFIX: &str = "native=";

impl FromStr for Trunk {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: &str, hint: &str| {
            invalid_value_error(text, format_args!("a trunk: {reason}"), hint)
        };

        let (list, native) = split_off_native_vlan(text)?;
        // A final `native=` has been split off, so one that remains is misplaced or repeated.
        if list.contains(NATIVE_PREFIX) {
            let reason = "`native=` comes once, after the list";
            return Err(invalid(reason, "write it as in 10,20-29,native=5"));
        }

        let mut tagged: VlanSet = list.parse()?;
        // The user may have put the native VLAN into the list as well, as in `10-12,native=11`.
        // That VLAN then counts as untagged.
        if let Some(native) = native {
            tagged.remove(native);
        }
        if tagged.is_empty() {
            return Err(invalid(
                "it has no VLAN but the native one",
                "for a port in one VLAN, untagged, pass --vlan",
            ));
        }
        Ok(Self { tagged, native })
    }
}

fn split_off_native_vlan(text: &str) -> Result<(&str, Option<VlanId>)> {
    if let Some((list, last_item)) = text.rsplit_once(',')
        && let Some(native) = last_item.strip_prefix(NATIVE_PREFIX)
    {
        return Ok((list, Some(native.parse()?)));
    }
    Ok((text, None))
}

impl fmt::Display for Trunk {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}", self.tagged)?;
        match self.native {
            Some(native) => write!(f, ",native={native}"),
            None => Ok(()),
        }
    }
}

serde_as_text!(Trunk);

/// The VLANs of an attachment's port: `10` or `trunk:10,20-29,native=5`.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum PortVlanMode {
    /// The port is in a single VLAN, and its frames are untagged.
    Access(VlanId),
    /// The port carries several VLANs, distinguished by their tags.
    Trunk(Trunk),
}

impl PortVlanMode {
    pub fn access_vlan(&self) -> Option<VlanId> {
        match self {
            Self::Access(id) => Some(*id),
            Self::Trunk(_) => None,
        }
    }
}

const TRUNK_PREFIX: &str = "trunk:";

impl FromStr for PortVlanMode {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        match text.strip_prefix(TRUNK_PREFIX) {
            Some(trunk) => trunk.parse().map(Self::Trunk),
            None => text.parse().map(Self::Access),
        }
    }
}

impl fmt::Display for PortVlanMode {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Access(id) => write!(f, "{id}"),
            Self::Trunk(trunk) => write!(f, "{TRUNK_PREFIX}{trunk}"),
        }
    }
}

serde_as_text!(PortVlanMode);

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct PortVlans {
    /// The VLANs whose frames leave the port with a tag.
    #[serde(skip_serializing_if = "VlanSet::is_empty", default)]
    pub tagged: VlanSet,
    /// The VLANs whose frames leave the port without a tag.
    #[serde(skip_serializing_if = "VlanSet::is_empty", default)]
    pub untagged: VlanSet,
    /// The port VLAN ID: the VLAN that incoming untagged frames are assigned to.
    #[serde(skip_serializing_if = "Option::is_none", default)]
    pub pvid: Option<VlanId>,
}

impl PortVlans {
    /// Returns the membership of an access port: a single VLAN, untagged in both directions.
    pub fn for_access_port(id: VlanId) -> Self {
        let mut vlans = Self { pvid: Some(id), ..Self::default() };
        vlans.untagged.insert(id);
        vlans
    }

    /// Returns the membership of an unconfigured port: the bridge's default VLAN, if the bridge has
    /// a default.
    pub fn from_default_pvid(default_pvid: Option<VlanId>) -> Self {
        default_pvid.map_or_default(Self::for_access_port)
    }

    pub fn contains(&self, id: VlanId) -> bool {
        self.tagged.contains(id) || self.untagged.contains(id)
    }

    pub fn is_empty(&self) -> bool {
        self.tagged.is_empty() && self.untagged.is_empty()
    }

    pub fn all_vlans(&self) -> VlanSet {
        self.tagged.union(&self.untagged)
    }

    /// Returns the trunk with exactly this membership, or `None` if no trunk can express it.
    pub fn as_trunk(&self) -> Option<Trunk> {
        let tagged = self.tagged.clone();
        let native = self.pvid;
        // A trunk's untagged VLANs are exactly its native VLAN, which is also the PVID. Without a
        // PVID, the set built from `native` is empty, and nothing may be untagged.
        let only_native_is_untagged = self.untagged == VlanSet::from_iter(native);
        let is_trunk = !tagged.is_empty() && only_native_is_untagged;
        is_trunk.then_some(Trunk { tagged, native })
    }

    /// Adds the port to the VLANs `ids` as a tagged or untagged member, replacing any earlier
    /// membership in those VLANs.
    pub fn add(&mut self, ids: &VlanSet, untagged: bool) {
        if untagged {
            self.add_untagged(ids);
        } else {
            self.add_tagged(ids);
        }
    }

    pub fn add_tagged(&mut self, ids: &VlanSet) {
        self.tagged.insert_all(ids);
        self.untagged.remove_all(ids);
    }

    pub fn add_untagged(&mut self, ids: &VlanSet) {
        self.untagged.insert_all(ids);
        self.tagged.remove_all(ids);
    }

    /// Removes the port from the VLANs `ids`, and clears the PVID if it is among them.
    pub fn remove(&mut self, ids: &VlanSet) {
        self.tagged.remove_all(ids);
        self.untagged.remove_all(ids);
        self.pvid = self.pvid.filter(|pvid| !ids.contains(*pvid));
    }
}

/// Formats the membership like `10,20-29 tagged, 5 untagged, PVID 5`, or as `none`.
impl fmt::Display for PortVlans {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let mut parts = Vec::new();
        for (ids, tagging) in [(&self.tagged, "tagged"), (&self.untagged, "untagged")] {
            if !ids.is_empty() {
                parts.push(format!("{ids} {tagging}"));
            }
        }
        if let Some(pvid) = self.pvid {
            parts.push(format!("PVID {pvid}"));
        }

        if parts.is_empty() { f.write_str("none") } else { f.write_str(&parts.join(", ")) }
    }
}

impl From<&PortVlanMode> for PortVlans {
    fn from(port: &PortVlanMode) -> Self {
        match port {
            PortVlanMode::Access(id) => Self::for_access_port(*id),
            PortVlanMode::Trunk(trunk) => Self {
                tagged: trunk.tagged.clone(),
                untagged: VlanSet::from_iter(trunk.native),
                pvid: trunk.native,
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::{PortVlanMode, PortVlans, VlanId, VlanProtocol, VlanSet};

    #[test]
    fn a_ports_vlans_are_read_back() {
        for text in ["10", "trunk:10", "trunk:10,20-29,native=5"] {
            let port: PortVlanMode = text.parse().unwrap();
            assert_eq!(port.to_string(), text);
            let json = serde_json::to_string(&port).unwrap();
            assert_eq!(serde_json::from_str::<PortVlanMode>(&json).unwrap(), port);
        }

        let trunk = PortVlans::from(&"trunk:10,20-29,native=5".parse().unwrap());
        assert_eq!(trunk.tagged.to_string(), "10,20-29");
        assert_eq!(trunk.untagged.to_string(), "5");
        assert_eq!(trunk.pvid.map(VlanId::get), Some(5));

        let bare = PortVlans::from(&"trunk:10".parse().unwrap());
        assert!(bare.pvid.is_none() && bare.untagged.is_empty());
    }

    #[test]
    fn a_vlan_is_tagged_or_not_and_never_both() {
        let mut vlans = PortVlans::for_access_port(VlanId(1));
        vlans.add_tagged(&"1-3".parse().unwrap());
        assert!(vlans.untagged.is_empty() && vlans.pvid == Some(VlanId(1)));
        vlans.remove(&"1-2".parse().unwrap());
        assert!(vlans.pvid.is_none() && vlans.contains(VlanId(3)));
    }

    #[test]
    fn a_protocol_round_trips_through_its_ethertype() {
        for text in ["802.1Q", "802.1ad"] {
            let protocol: VlanProtocol = text.parse().unwrap();
            let decoded = VlanProtocol::from_ethertype(protocol.ethertype());
            assert_eq!(decoded, Some(protocol));
        }
    }

    #[test]
    fn sets_are_added_and_subtracted() {
        let set = |text: &str| text.parse::<VlanSet>().unwrap();
        assert_eq!(set("1-10").without(&set("3-4")), set("1-2,5-10"));
        assert_eq!(set("1-2").union(&set("3")), set("1-3"));
        assert!(set("2").is_subset(&set("1-3")) && !set("4").is_subset(&set("1-3")));
        assert_eq!(set("1-2").ids().count(), 2);
    }
}
