//! Generates values from bytes, so that mutating the bytes always yields another well-formed value.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use ipnetwork::IpNetwork;

/// A generator that consumes the remaining input bytes as choices. Once they are used up, every
/// choice is the first option.
#[derive(Default)]
pub struct ValueGenerator<'a>(pub(super) &'a [u8]);

impl ValueGenerator<'_> {
    pub fn gen_byte(&mut self) -> u8 {
        self.0.split_off_first().copied().unwrap_or(0)
    }

    pub fn gen_bool(&mut self) -> bool {
        self.gen_byte() & 1 == 1
    }

    pub fn gen_below(&mut self, end: usize) -> usize {
        match end {
            ..=256 => usize::from(self.gen_byte()) % end,
            _ => u32::from_le_bytes(self.gen_byte_array()) as usize % end,
        }
    }

    pub fn pick_one<T: Copy>(&mut self, choices: &[T]) -> T {
        choices[self.gen_below(choices.len())]
    }

    pub fn gen_byte_array<const N: usize>(&mut self) -> [u8; N] {
        std::array::from_fn(|_| self.gen_byte())
    }

    /// Generates a number that is often small or at a boundary.
    pub fn gen_u32(&mut self) -> u32 {
        match self.gen_below(4) {
            0 => self.gen_byte().into(),
            1 => self.pick_one(&[0, 1, 255, 256, 65_535, 65_536, 1 << 31, u32::MAX]),
            _ => u32::from_le_bytes(self.gen_byte_array()),
        }
    }

    pub fn gen_option<T>(&mut self, generate: impl FnOnce(&mut Self) -> T) -> Option<T> {
        self.gen_bool().then(|| generate(self))
    }

    pub fn gen_vec<T>(
        &mut self,
        max_len: usize,
        mut generate: impl FnMut(&mut Self) -> T,
    ) -> Vec<T> {
        (0..self.gen_below(max_len + 1)).map(|_| generate(self)).collect()
    }

    /// Generates a string of 1 to `max_len` characters from `alphabet`.
    pub fn gen_string(&mut self, max_len: usize, alphabet: &str) -> String {
        let alphabet: Vec<char> = alphabet.chars().collect();
        let length = 1 + self.gen_below(max_len);
        (0..length).map(|_| self.pick_one(&alphabet)).collect()
    }

    pub fn gen_ipv4(&mut self) -> Ipv4Addr {
        self.gen_byte_array::<4>().into()
    }

    pub fn gen_ip(&mut self, is_v4: bool) -> IpAddr {
        if is_v4 {
            self.gen_ipv4().into()
        } else {
            Ipv6Addr::from(self.gen_byte_array::<16>()).into()
        }
    }

    /// Generates a subnet that contains `ip`, with a prefix of at least one bit.
    pub fn gen_subnet_around(&mut self, ip: IpAddr) -> IpNetwork {
        let length = 1 + self.gen_below(if ip.is_ipv4() { 32 } else { 128 }) as u8;
        let first = IpNetwork::new(ip, length).unwrap().network();
        IpNetwork::new(first, length).unwrap()
    }
}
