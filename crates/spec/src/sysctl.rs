//! Parses the `--sysctl` option of `netpipe attach`, which changes a kernel setting in the
//! container.
//!
//! The key becomes a path in `/proc/sys`, so it has to stay below `net`, and may not contain `..`.

use std::fmt;
use std::str::FromStr;

use crate::{IfName, invalid_value_error, is_valid_name, serde_as_text};
use netpipe_base::{Error, Result};

const MAX_KEY_BYTES: usize = 128;
const MAX_VALUE_BYTES: usize = 256;

/// One sysctl under `net`, written as `key=value`. The key is stored with slashes, because the
/// dotted form cannot express an interface name such as `eth0.10` (sysctl.d(5)).
#[derive(Debug, Clone, Eq)]
pub struct Sysctl {
    /// The path relative to /proc/sys, such as `net/ipv4/conf/eth1/rp_filter`.
    pub key: String,
    pub value: String,
}

impl Sysctl {
    /// Creates a sysctl without validation, for keys and values that netpipe generates.
    pub fn new(key: impl Into<String>, value: impl Into<String>) -> Self {
        Self { key: key.into(), value: value.into() }
    }

    /// Parses a sysctl whose previous value was saved in a record. The key is validated as usual.
    /// The value came from the kernel, so it may also be empty or a long list.
    pub fn parse_saved_previous_sysctl(text: &str) -> Result<Self> {
        let (key, value) = split_and_check_assignment(text)?;
        if value.contains('\0') {
            return Err(invalid_sysctl_error(text, "the value has a NUL"));
        }
        Ok(Self::new(key, value))
    }

    /// Returns whether this is a per-interface sysctl of `dev`. The kernel removes such sysctls
    /// when the interface is deleted.
    pub fn belongs_to_interface(&self, dev: &IfName) -> bool {
        ["conf", "neigh"].iter().any(|table| self.key.contains(&format!("/{table}/{dev}/")))
    }
}

/// Returns whether two sysctl values are equal, ignoring differences in whitespace. The kernel
/// prints tabs between the parts of a value, but accepts any whitespace.
pub fn sysctl_values_equal(a: &str, b: &str) -> bool {
    a.split_whitespace().eq(b.split_whitespace())
}

impl PartialEq for Sysctl {
    fn eq(&self, other: &Self) -> bool {
        self.key == other.key && sysctl_values_equal(&self.value, &other.value)
    }
}

fn invalid_sysctl_error(text: &str, reason: &str) -> Error {
    let hint = "write KEY=VALUE below `net`, such as net.ipv4.ip_forward=1";
    invalid_value_error(text, format_args!("a sysctl: {reason}"), hint)
}

/// Splits `KEY=VALUE`. Returns the validated key in slash form, and the unchanged value.
fn split_and_check_assignment(text: &str) -> Result<(String, &str)> {
    let (key, value) =
        text.split_once('=').ok_or_else(|| invalid_sysctl_error(text, "there is no `=`"))?;

    // A key that contains a slash is already in slash form, and its dots are part of the names.
    let key = if key.contains('/') { key.to_owned() } else { key.replace('.', "/") };

    if !is_valid_net_key(&key) {
        return Err(invalid_sysctl_error(text, "the key is not below `net`"));
    }
    Ok((key, value))
}

/// Returns whether a key in slash form is at least two levels below `net`, and cannot lead out of
/// that directory.
fn is_valid_net_key(key: &str) -> bool {
    let symbols = "_-.@";
    let is_valid_part = |part: &&str| {
        is_valid_name(part, MAX_KEY_BYTES, symbols, symbols) && !matches!(*part, "." | "..")
    };

    let parts: Vec<_> = key.split('/').collect();
    let is_below_net = matches!(parts[..], ["net", _subsystem, _setting, ..]);
    is_below_net && key.len() <= MAX_KEY_BYTES && parts.iter().all(is_valid_part)
}

impl FromStr for Sysctl {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // sysctl(8) prints spaces around the `=`, and sysctl.conf(5) allows them.
        let assignment = match text.split_once('=') {
            Some((key, value)) if key.ends_with(' ') => {
                &format!("{}={}", key.trim_end(), value.trim_start())
            }
            _ => text,
        };
        let (key, value) = split_and_check_assignment(assignment)?;
        let has_control_char = value.chars().any(|c| c.is_control() && c != '\t');
        if value.is_empty() || value.len() > MAX_VALUE_BYTES || has_control_char {
            return Err(invalid_sysctl_error(
                text,
                "the value is empty, too long, or has control characters",
            ));
        }
        Ok(Self::new(key, value))
    }
}

impl fmt::Display for Sysctl {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}={}", self.key, self.value)
    }
}

serde_as_text!(Sysctl);

#[cfg(test)]
mod tests {
    use super::{Sysctl, sysctl_values_equal};

    #[test]
    fn dotted_and_slashed_keys_are_one() {
        for text in ["net.ipv4.ip_forward=1", "net/ipv4/ip_forward=1"] {
            assert_eq!(text.parse::<Sysctl>().unwrap().key, "net/ipv4/ip_forward");
        }
        let vlan: Sysctl = "net/ipv4/conf/eth0.10/rp_filter=2".parse().unwrap();
        assert_eq!(vlan.key, "net/ipv4/conf/eth0.10/rp_filter");
    }

    #[test]
    fn values_are_compared_ignoring_the_kind_of_whitespace() {
        assert!(
            sysctl_values_equal("2000 3000", "2000\t3000") && sysctl_values_equal(" 1 2", "1   2")
        );
        assert!(
            !sysctl_values_equal("20003000", "2000 3000") && !sysctl_values_equal("1 2", "1 2 3")
        );
    }

    #[test]
    fn only_conf_and_neigh_keys_belong_to_an_interface() {
        let dev = "tcp".parse().unwrap();
        assert!(Sysctl::new("net/ipv4/conf/tcp/rp_filter", "1").belongs_to_interface(&dev));
        assert!(Sysctl::new("net/ipv6/neigh/tcp/retrans_time_ms", "1").belongs_to_interface(&dev));
        assert!(!Sysctl::new("net/ipv4/tcp/x", "1").belongs_to_interface(&dev));
    }

    #[test]
    fn a_saved_sysctl_may_have_an_empty_or_long_value() {
        let ports = (1..999).map(|port| (port * 2).to_string()).collect::<Vec<_>>().join(",");
        for value in ["", "1", "a\tb\nc", &ports] {
            let saved = Sysctl::new("net/ipv4/ip_local_reserved_ports", value);
            let parsed = Sysctl::parse_saved_previous_sysctl(&saved.to_string()).unwrap();
            assert_eq!((parsed.key, parsed.value.as_str()), (saved.key, value));
        }

        for bad in ["net/ipv4/x", "kernel/panic=", "net/../x/y=", "net/a/b=\0"] {
            assert!(Sysctl::parse_saved_previous_sysctl(bad).is_err(), "{bad:?} was accepted");
        }
    }
}
