//! Names of network interfaces.

use std::str::FromStr;

use md5::{Digest, Md5};

use crate::{invalid_value_error, validated_string_type};
use netpipe_base::{Error, Result};

validated_string_type! {
    /// The name of a network interface: 1 to 15 printable ASCII bytes that the kernel
    /// accepts (`dev_valid_name` in net/core/dev.c) and no tool mistakes for an option,
    /// a template (`%`) or a path.
    IfName
}

impl IfName {
    /// IFNAMSIZ less the terminating NUL, in bytes.
    pub const MAX_BYTES: usize = 15;

    /// A name that is written in netpipe's code.
    pub fn from_static(name: &'static str) -> Self {
        Self(name.to_owned())
    }

    /// A name of netpipe's own: up to five letters, and a number.
    pub fn with_number_suffix(stem: &'static str, n: u32) -> Self {
        Self(format!("{stem}{n}"))
    }

    /// A name of netpipe's own: up to four letters, and a number of 44 bits in 11 hexadecimal digits.
    pub fn with_hex_suffix(stem: &'static str, n: u128) -> Self {
        Self(format!("{stem}{n:011x}"))
    }

    /// A name that ends in the first `bytes` bytes of the seed's digest, in hexadecimal.
    pub fn with_hash_suffix(start: &str, bytes: usize, seed: &str) -> Result<Self> {
        let digest = Md5::digest(seed.as_bytes());
        let hex = digest.iter().take(bytes).map(|byte| format!("{byte:02x}"));
        format!("{start}{}", hex.collect::<String>()).parse()
    }

    /// `eth<n>`, the pattern of default names inside a container.
    pub fn eth_numbered(n: u32) -> Self {
        Self(format!("eth{n}"))
    }

    /// `np<n>`, the same where a container engine connects networks of its own: it calls their
    /// interfaces `eth<n>`, whatever else has that name by then.
    pub fn np_numbered(n: u32) -> Self {
        Self(format!("np{n}"))
    }
}

impl FromStr for IfName {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let refuse = |why: &str| {
            let hint = "use 1 to 15 letters, digits, '-', '_' or '.', such as `eth1`";
            Err(invalid_value_error(
                text,
                format_args!("an interface name: {why}"),
                hint,
            ))
        };
        if text.is_empty() {
            return refuse("it is empty");
        }
        if text.len() > Self::MAX_BYTES {
            return refuse(&format!(
                "{} bytes, at most {}",
                text.len(),
                Self::MAX_BYTES
            ));
        }
        if text == "." || text == ".." {
            return refuse("the kernel reserves it");
        }
        if text.starts_with('-') {
            return refuse("it starts with '-'");
        }
        if let Some(bad) = text
            .chars()
            .find(|c| !c.is_ascii_graphic() || "/:%*'\"\\`$".contains(*c))
        {
            return refuse(&format!("'{}' is not allowed", bad.escape_debug()));
        }
        Ok(Self(text.to_owned()))
    }
}
