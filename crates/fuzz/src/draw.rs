//! Makes values from bytes, so that a change of the bytes is a change of a well-formed value.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

/// The choices that are left. Behind their end, each choice is the first one.
#[derive(Default)]
pub struct Draw<'a>(pub(super) &'a [u8]);

impl Draw<'_> {
    pub fn byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    pub fn flag(&mut self) -> bool {
        self.byte() & 1 == 1
    }

    pub fn below(&mut self, end: usize) -> usize {
        match end {
            ..=256 => usize::from(self.byte()) % end,
            _ => u32::from_le_bytes(self.array()) as usize % end,
        }
    }

    pub fn pick<T: Copy>(&mut self, all: &[T]) -> T {
        all[self.below(all.len())]
    }

    pub fn array<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.byte())
    }

    /// A number, often a small one or one at a limit.
    pub fn number(&mut self) -> u32 {
        match self.below(4) {
            0 => self.byte().into(),
            1 => self.pick(&[0, 1, 255, 256, 65_535, 65_536, 1 << 31, u32::MAX]),
            _ => u32::from_le_bytes(self.array()),
        }
    }

    pub fn maybe<T>(&mut self, one: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.flag().then(|| one(self))
    }

    pub fn up_to<T>(&mut self, most: usize, mut one: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(most + 1)).map(|_| one(self)).collect()
    }

    /// A text of 1 to `most` characters of an alphabet.
    pub fn text(&mut self, most: usize, alphabet: &str) -> String {
        let alphabet: Vec<char> = alphabet.chars().collect();
        let length = 1 + self.below(most);
        (0..length).map(|_| self.pick(&alphabet)).collect()
    }

    pub fn ipv4(&mut self) -> Ipv4Addr {
        self.array::<4>().into()
    }

    pub fn ip(&mut self, is_v4: bool) -> IpAddr {
        match is_v4 {
            true => self.ipv4().into(),
            false => Ipv6Addr::from(self.array::<16>()).into(),
        }
    }

    /// A subnet around an address, with a prefix of at least one bit.
    pub fn subnet_of(&mut self, ip: IpAddr) -> IpNetwork {
        let length = 1 + self.below(if ip.is_ipv4() { 32 } else { 128 }) as u8;
        let first = IpNetwork::new(ip, length).unwrap().network();
        IpNetwork::new(first, length).unwrap()
    }
}
