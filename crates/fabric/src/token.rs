//! The token with which a host joins a fabric. Its addresses say where the managers are, the CA's
//! digest authenticates them, and the secret proves that the host was invited.
//!
//! Tokens are copied by hand, so they end with a checksum, which tells a truncated or mistyped
//! token from a wrong one. They are secrets, so neither `Debug` nor error messages show them.

use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use base64::Engine as _;
use base64::engine::general_purpose::URL_SAFE_NO_PAD;

use netpipe_base::{Error, Result};
use netpipe_spec::HexBytes32;
use netpipe_sys::netlink::attribute::ip_to_bytes;

const PREFIX: &str = "npf1-";

const CHECKSUM_BYTES: usize = 4;

const MAX_LENGTH: usize = 512;

#[derive(Clone, PartialEq, Eq)]
pub struct JoinToken {
    /// The digest of the CA's certificate at the time the token was created.
    pub fabric: HexBytes32,
    pub secret: [u8; 16],
    /// The expiry time, in seconds since the Unix epoch. The manager trusts only its own record of
    /// the token. It uses this time to report "expired" after it has deleted that record.
    pub expires: u64,
    /// The managers' control port.
    pub port: u16,
    pub managers: Vec<IpAddr>,
}

/// A prefix of the digest of a token's secret. It identifies the token, but cannot be used to join.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TokenId(u64);

const ID_DIGITS: usize = 12;

impl From<HexBytes32> for TokenId {
    fn from(digest: HexBytes32) -> Self {
        let bytes = digest.0.into_iter().take(ID_DIGITS / 2);
        Self(bytes.fold(0, |id, byte| id << 8 | u64::from(byte)))
    }
}

impl fmt::Display for TokenId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{:0ID_DIGITS$x}", self.0)
    }
}

impl FromStr for TokenId {
    type Err = Error;

    /// Parses a token ID, or a whole token. Errors never quote the text, which may be a secret.
    fn from_str(text: &str) -> Result<Self> {
        if text.contains(PREFIX) {
            return text.parse().map(|token: JoinToken| token.id());
        }

        let is_id = text.len() == ID_DIGITS && text.bytes().all(|byte| byte.is_ascii_hexdigit());
        match u64::from_str_radix(text, 16) {
            Ok(id) if is_id => Ok(Self(id)),
            _ => Err(Error::usage("this is neither a token nor a token ID")
                .with_hint("see `netpipe fabric token list`")),
        }
    }
}

impl JoinToken {
    pub fn id(&self) -> TokenId {
        HexBytes32::sha256(&self.secret).into()
    }

    pub fn manager_addresses(&self) -> Vec<SocketAddr> {
        self.managers.iter().map(|ip| SocketAddr::new(*ip, self.port)).collect()
    }

    /// Parses the decoded bytes of a token. Returns `None` if the checksum or the layout is wrong,
    /// or there is no manager.
    fn from_bytes(bytes: &[u8]) -> Option<Self> {
        let (body, checksum) = bytes.split_last_chunk::<CHECKSUM_BYTES>()?;
        if !HexBytes32::sha256(body).0.starts_with(checksum) {
            return None;
        }

        let (fabric, rest) = body.split_first_chunk()?;
        let (secret, rest) = rest.split_first_chunk()?;
        let (expires, rest) = rest.split_first_chunk()?;
        let (port, mut rest) = rest.split_first_chunk()?;

        // Each manager's address follows its length in bytes.
        let mut managers = Vec::new();
        while let Some((length, after)) = rest.split_first() {
            let (address, after) = after.split_at_checked(usize::from(*length))?;
            let v4 = <[u8; 4]>::try_from(address).map(IpAddr::from);
            let v6 = <[u8; 16]>::try_from(address).map(IpAddr::from);
            managers.push(v4.or(v6).ok()?);
            rest = after;
        }

        (!managers.is_empty()).then_some(Self {
            fabric: HexBytes32(*fabric),
            secret: *secret,
            expires: u64::from_be_bytes(*expires),
            port: u16::from_be_bytes(*port),
            managers,
        })
    }
}

impl fmt::Display for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let expires = self.expires.to_be_bytes();
        let port = self.port.to_be_bytes();
        let mut bytes = [&self.fabric.0[..], &self.secret, &expires, &port].concat();
        for ip in &self.managers {
            let address = ip_to_bytes(*ip);
            bytes.push(address.len() as u8);
            bytes.extend(address);
        }

        let checksum = HexBytes32::sha256(&bytes);
        bytes.extend(&checksum.0[..CHECKSUM_BYTES]);
        write!(f, "{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes))
    }
}

impl fmt::Debug for JoinToken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("JoinToken").finish_non_exhaustive()
    }
}

impl FromStr for JoinToken {
    type Err = Error;

    /// Parses a join token. Errors never quote the text, which may be a secret.
    fn from_str(text: &str) -> Result<Self> {
        let text = text.trim();
        let hint = "`netpipe fabric token` on a manager prints one, in a single line";
        let Some(rest) = text.strip_prefix(PREFIX).filter(|_| text.len() <= MAX_LENGTH) else {
            let message =
                format!("this is not a fabric token: a token is short and starts with `{PREFIX}`");
            return Err(Error::usage(message).with_hint(hint));
        };

        let bytes = URL_SAFE_NO_PAD.decode(rest).unwrap_or_default();
        let corrupt_error = || {
            Error::usage("the token is incomplete or mistyped: its checksum is wrong")
                .with_hint(hint)
        };
        Self::from_bytes(&bytes).ok_or_else(corrupt_error)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn sample_token() -> JoinToken {
        JoinToken {
            fabric: HexBytes32([7; 32]),
            secret: [9; 16],
            expires: 1_800_000_000,
            port: 7471,
            managers: ["192.0.2.1", "2001:db8::2"].map(|ip| ip.parse().unwrap()).into(),
        }
    }

    #[test]
    fn it_takes_back_what_it_prints_also_from_a_file() {
        for text in [sample_token().to_string(), format!("{}\r\n", sample_token())] {
            assert_eq!(text.parse::<JoinToken>().unwrap(), sample_token());
        }
    }

    #[test]
    fn an_id_is_read_from_itself_and_from_its_token() {
        let id = sample_token().id();
        assert!(HexBytes32::sha256(&[9; 16]).to_string().starts_with(&id.to_string()));
        for text in [id.to_string(), sample_token().to_string()] {
            assert_eq!(text.parse::<TokenId>().unwrap(), id);
        }
        for wrong in ["", "abc", "+23456789abc", "0123456789abc", "npf1-x"] {
            assert!(wrong.parse::<TokenId>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn each_cut_and_each_wrong_letter_is_noticed_and_not_repeated() {
        let text = sample_token().to_string();
        for index in PREFIX.len()..text.len() {
            let other = if &text[index..=index] == "A" { "w" } else { "A" };
            let mistyped = format!("{}{other}{}", &text[..index], &text[index + 1..]);
            for wrong in [&text[..index], &mistyped] {
                let message = wrong.parse::<JoinToken>().unwrap_err().to_string();
                assert_eq!(message, "the token is incomplete or mistyped: its checksum is wrong");
            }
        }

        for wrong in ["", "SWMTKN-1-abc", &text.repeat(9)] {
            let message = wrong.parse::<JoinToken>().unwrap_err().to_string();
            assert!(message.starts_with("this is not a fabric token"), "{message}");
        }
    }
}

#[cfg(test)]
mod properties {
    use super::*;
    use netpipe_fuzz::assert_error_printable;

    #[test]
    fn a_token_takes_back_what_it_prints() {
        netpipe_fuzz::fuzz_generated(200, &|draw| {
            let manager = |draw: &mut netpipe_fuzz::ValueGenerator<'_>| {
                let is_v4 = draw.gen_bool();
                draw.gen_ip(is_v4)
            };
            let token = JoinToken {
                fabric: HexBytes32(draw.gen_byte_array()),
                secret: draw.gen_byte_array(),
                expires: u64::from_be_bytes(draw.gen_byte_array()),
                port: u16::from_be_bytes(draw.gen_byte_array()),
                managers: [vec![manager(draw)], draw.gen_vec(6, manager)].concat(),
            };
            assert_eq!(token.to_string().parse::<JoinToken>().unwrap(), token);
        });
    }

    /// Appends a valid checksum to the fuzzed bytes, because the parser would otherwise reject them
    /// all at the checksum.
    #[test]
    fn any_bytes_are_a_token_that_prints_as_them_or_are_refused() {
        // The fixed fields take 58 bytes. One IPv4 manager follows.
        let sample = [&[0; 58][..], &[4, 192, 0, 2, 1]].concat();
        netpipe_fuzz::fuzz_bytes(300, &[sample], &|body| {
            let bytes = [body, &HexBytes32::sha256(body).0[..CHECKSUM_BYTES]].concat();
            let text = format!("{PREFIX}{}", URL_SAFE_NO_PAD.encode(bytes));
            match text.parse::<JoinToken>() {
                Ok(token) => assert_eq!(token.to_string(), text),
                Err(error) => assert_error_printable(&error),
            }
        });
    }
}
