//! The `[USER@]HOST` with which netpipe reaches another host over SSH, such as `root@192.0.2.1`.
//!
//! The destinations that `fabric add` has used are saved by host name in the state directory, for
//! `fabric upgrade`.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::str::FromStr;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::FabricFileName;
use netpipe_spec::invalid_value_error;

/// A validated `[USER@]HOST`. `ssh` may substitute both parts into a `ProxyCommand` shell command,
/// so they contain no shell metacharacters, and never start like an option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshDestination {
    user: Option<String>,
    host: String,
}

/// The maximum length of a DNS name.
const MAX_NAME_BYTES: usize = 253;

fn is_shell_safe_name(text: &str, extra: &str) -> bool {
    let is_allowed = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c) || extra.contains(c);
    (1..=MAX_NAME_BYTES).contains(&text.len())
        && !text.starts_with('-')
        && text.chars().all(is_allowed)
}

/// Returns whether `text` is a valid user name. `@` is allowed because directory services use names
/// such as `ann@example.org`.
fn is_valid_user_name(text: &str) -> bool {
    is_shell_safe_name(text, "@")
}

impl FromStr for SshDestination {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        // Split at the last `@`, because a user name may contain one too.
        let (user, host) = match text.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, text),
        };

        // An IPv6 address may be written in brackets, as in `root@[2001:db8::1]`.
        let unbracketed = host.strip_circumfix('[', ']');
        let bare_host = unbracketed.unwrap_or(host);
        let is_ipv6 = bare_host.parse::<Ipv6Addr>().is_ok();
        let no_extra_characters = "";
        let is_valid_host = is_ipv6 || is_shell_safe_name(host, no_extra_characters);
        let is_valid_user = user.is_none_or(is_valid_user_name);
        if !is_valid_host || !is_valid_user {
            let hint = "write HOST or USER@HOST; set a port, a key or a jump host in ~/.ssh/config";
            return Err(invalid_value_error(text, "a valid SSH destination", hint));
        }

        Ok(Self { user: user.map(Into::into), host: bare_host.into() })
    }
}

impl fmt::Display for SshDestination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.user {
            Some(user) => write!(f, "{user}@{}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

impl From<IpAddr> for SshDestination {
    fn from(address: IpAddr) -> Self {
        let host = address.to_string();
        Self { user: None, host }
    }
}

impl SshDestination {
    pub(super) fn has_user(&self) -> bool {
        self.user.is_some()
    }

    /// Returns the same host with `user` in place of any earlier user. Fails for an invalid name.
    pub(super) fn with_user(self, user: &str) -> Result<Self> {
        if !is_valid_user_name(user) {
            let hint = "use letters, digits, and the characters . _ - @";
            return Err(invalid_value_error(user, "a valid user name", hint));
        }
        let user = Some(user.into());
        Ok(Self { user, ..self })
    }
}

/// Loads the destinations that `fabric add` has used on this host, by host name. A missing or
/// damaged file counts as empty.
pub(super) fn load_saved(state_dir: &Path) -> BTreeMap<String, SshDestination> {
    let text = FabricFileName::Destinations.read(state_dir).unwrap_or_default();
    let destinations: BTreeMap<String, String> = serde_json::from_str(&text).unwrap_or_default();
    destinations.into_iter().filter_map(|(name, text)| Some((name, text.parse().ok()?))).collect()
}

pub(super) fn save(state_dir: &Path, name: &str, destination: &SshDestination) -> Result<()> {
    let mut destinations = load_saved(state_dir);
    destinations.insert(name.into(), destination.clone());

    let destinations = BTreeMap::from_iter(
        destinations.iter().map(|(name, destination)| (name, destination.to_string())),
    );
    let text = serde_json::to_vec(&destinations)
        .or_fail_with(|| "cannot save the SSH destination".into())?;
    FabricFileName::Destinations.write(state_dir, text)
}

#[cfg(test)]
mod tests {
    use super::SshDestination;

    #[test]
    fn names_aliases_and_addresses_are_accepted() {
        for (text, expected) in [
            ("h2", "h2"),
            ("pi@my_pi.example.org", "pi@my_pi.example.org"),
            ("ann@example.org@192.0.2.1", "ann@example.org@192.0.2.1"),
            ("root@[2001:db8::1]", "root@2001:db8::1"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(text.parse::<SshDestination>().unwrap().to_string(), expected);
        }
    }

    #[test]
    fn options_and_shell_text_are_refused() {
        let texts = "|-oX|a@-oX|-l@h|a;b|$(x)|`x`|a b|a\nb|a'b|%h|@h|a@|h:22|[h]|ssh://h";
        for text in texts.split('|') {
            assert!(text.parse::<SshDestination>().is_err(), "{text}");
        }

        let host: SshDestination = "h2".parse().unwrap();
        assert!(host.with_user("-oX").is_err());
    }
}
