//! The `[USER@]HOST` of an SSH connection, and the destinations that `fabric add` has used.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::str::FromStr;

use netpipe_base::{Error, Result, ResultExt as _};
use netpipe_context::records::membership::FabricFileName;
use netpipe_spec::invalid_value_error;

/// `ssh` may put both parts into the shell command of a `ProxyCommand`, so they contain no character that is special
/// to a shell, and never start like an option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct SshDestination {
    user: Option<String>,
    host: String,
}

fn is_shell_safe_name(text: &str, extra: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c) || extra.contains(c);
    (1..=253).contains(&text.len()) && !text.starts_with('-') && text.chars().all(fits)
}

/// Directory services have user names such as `ann@example.org`.
fn is_valid_user_name(text: &str) -> bool {
    is_shell_safe_name(text, "@")
}

impl FromStr for SshDestination {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (user, host) = match text.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, text),
        };
        let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        let ipv6 = Some(bare.unwrap_or(host)).filter(|it| it.parse::<Ipv6Addr>().is_ok());
        if !user.is_none_or(is_valid_user_name) || ipv6.is_none() && !is_shell_safe_name(host, "") {
            let hint = "write HOST or USER@HOST; set a port, a key or a jump host in ~/.ssh/config";
            return Err(invalid_value_error(text, "a valid SSH destination", hint));
        }
        Ok(Self {
            user: user.map(Into::into),
            host: ipv6.unwrap_or(host).into(),
        })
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

    pub(super) fn with_user(self, user: &str) -> Result<Self> {
        if !is_valid_user_name(user) {
            let hint = "use letters, digits, and the characters . _ - @";
            return Err(invalid_value_error(user, "a valid user name", hint));
        }
        let user = Some(user.into());
        Ok(Self { user, ..self })
    }
}

/// The destinations that `fabric add` has used on this host, by host name.
pub(super) fn load_saved(state_dir: &Path) -> BTreeMap<String, SshDestination> {
    let text = FabricFileName::Destinations
        .read(state_dir)
        .unwrap_or_default();
    let all: BTreeMap<String, String> = serde_json::from_str(&text).unwrap_or_default();
    let parse = |(name, text): (String, String)| Some((name, text.parse().ok()?));
    all.into_iter().filter_map(parse).collect()
}

pub(super) fn save(state_dir: &Path, name: &str, destination: &SshDestination) -> Result<()> {
    let mut all = load_saved(state_dir);
    all.insert(name.into(), destination.clone());
    let all = BTreeMap::from_iter(all.iter().map(|(name, it)| (name, it.to_string())));
    let text =
        serde_json::to_vec(&all).or_fail_with(|| "cannot save the SSH destination".into())?;
    FabricFileName::Destinations.write(state_dir, text)
}

#[cfg(test)]
mod tests {
    use super::SshDestination;

    #[test]
    fn names_aliases_and_addresses_are_accepted() {
        for (text, passed) in [
            ("h2", "h2"),
            ("pi@my_pi.example.org", "pi@my_pi.example.org"),
            ("ann@example.org@192.0.2.1", "ann@example.org@192.0.2.1"),
            ("root@[2001:db8::1]", "root@2001:db8::1"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(text.parse::<SshDestination>().unwrap().to_string(), passed);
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
