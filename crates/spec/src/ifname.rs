//! Names of network interfaces, both those that users type and those that netpipe makes up.
//!
//! A name also appears in paths and in printed shell commands, so the parser is stricter than the
//! kernel.

use std::str::FromStr;

use md5::{Digest, Md5};

use crate::{invalid_value_error, validated_string_type};
use netpipe_base::{Error, Result};

/// The symbols that the kernel rejects, or that a shell or another tool would interpret.
const FORBIDDEN_SYMBOLS: &str = "/:%*'\"\\`$";

validated_string_type! {
    /// The name of a network interface: 1 to 15 printable ASCII bytes that the kernel
    /// accepts (`dev_valid_name` in net/core/dev.c) and no tool mistakes for an option,
    /// a template (`%`) or a path.
    IfName
}

impl IfName {
    /// The maximum length of an interface name: `IFNAMSIZ` minus the terminating NUL.
    pub const MAX_BYTES: usize = 15;

    /// Wraps an interface name that is a constant in netpipe's code, without validating the name.
    pub fn from_static(name: &'static str) -> Self {
        Self(name.to_owned())
    }

    /// Builds a name from a stem and a decimal number, without validating the result. The number
    /// takes up to 10 of the 15 bytes, so the stem may have up to five letters.
    pub fn with_number_suffix(stem: &'static str, n: u32) -> Self {
        Self(format!("{stem}{n}"))
    }

    /// Builds a name from a stem and a number as 11 hexadecimal digits, without validating the
    /// result. To fit into 15 bytes, `n` must be below 2^44, and the stem may have up to four
    /// letters.
    pub fn with_hex_suffix(stem: &'static str, n: u128) -> Self {
        Self(format!("{stem}{n:011x}"))
    }

    /// Builds a name from `prefix` and the first `hash_bytes` bytes of the seed's MD5 digest, in
    /// hexadecimal.
    pub fn with_hash_suffix(prefix: &str, hash_bytes: usize, seed: &str) -> Result<Self> {
        let digest = Md5::digest(seed.as_bytes());
        let hex = hex::encode(&digest[..hash_bytes.min(digest.len())]);
        format!("{prefix}{hex}").parse()
    }

    /// Returns `eth<n>`, the default name of an interface inside a container.
    pub fn eth_numbered(n: u32) -> Self {
        Self(format!("eth{n}"))
    }

    /// Returns `np<n>` (for netpipe), the default name in a container that also has networks of its
    /// container engine. `eth<n>` could clash there, because the engine uses those names without
    /// checking whether they are taken.
    pub fn np_numbered(n: u32) -> Self {
        Self(format!("np{n}"))
    }
}

impl FromStr for IfName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let invalid = |reason: &str| {
            let hint = "use 1 to 15 letters, digits, '-', '_' or '.', such as `eth1`";
            Err(invalid_value_error(text, format_args!("an interface name: {reason}"), hint))
        };

        if text.is_empty() {
            return invalid("it is empty");
        }
        if text.len() > Self::MAX_BYTES {
            return invalid(&format!("{} bytes, at most {}", text.len(), Self::MAX_BYTES));
        }

        if text == "." || text == ".." {
            return invalid("the kernel reserves it");
        }
        if text.starts_with('-') {
            return invalid("it starts with '-'");
        }
        let is_forbidden = |c: &char| !c.is_ascii_graphic() || FORBIDDEN_SYMBOLS.contains(*c);
        if let Some(forbidden_char) = text.chars().find(is_forbidden) {
            return invalid(&format!("'{}' is not allowed", forbidden_char.escape_debug()));
        }

        Ok(Self(text.to_owned()))
    }
}
