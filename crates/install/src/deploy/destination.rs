//! The `[USER@]HOST` of an SSH connection, and the destinations that `fabric add` has used.

use std::collections::BTreeMap;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::str::FromStr;

use netpipe_base::{Context as _, Error, Result};
use netpipe_context::records::membership::File;
use netpipe_spec::refused;

/// `ssh` may put both parts into the shell command of a `ProxyCommand`, so they contain no character that is special
/// to a shell, and never start like an option.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Destination {
    user: Option<String>,
    host: String,
}

fn is_word(text: &str, extra: &str) -> bool {
    let fits = |c: char| c.is_ascii_alphanumeric() || "._-".contains(c) || extra.contains(c);
    (1..=253).contains(&text.len()) && !text.starts_with('-') && text.chars().all(fits)
}

/// Directory services have user names such as `ann@example.org`.
fn is_user(text: &str) -> bool {
    is_word(text, "@")
}

impl FromStr for Destination {
    type Err = Error;

    fn from_str(text: &str) -> Result<Self> {
        let (user, host) = match text.rsplit_once('@') {
            Some((user, host)) => (Some(user), host),
            None => (None, text),
        };
        let bare = host.strip_prefix('[').and_then(|it| it.strip_suffix(']'));
        let ipv6 = Some(bare.unwrap_or(host)).filter(|it| it.parse::<Ipv6Addr>().is_ok());
        if !user.is_none_or(is_user) || ipv6.is_none() && !is_word(host, "") {
            let hint = "write HOST or USER@HOST; set a port, a key or a jump host in ~/.ssh/config";
            return Err(refused(text, "a valid SSH destination", hint));
        }
        Ok(Self {
            user: user.map(Into::into),
            host: ipv6.unwrap_or(host).into(),
        })
    }
}

impl fmt::Display for Destination {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.user {
            Some(user) => write!(f, "{user}@{}", self.host),
            None => f.write_str(&self.host),
        }
    }
}

impl From<IpAddr> for Destination {
    fn from(address: IpAddr) -> Self {
        let host = address.to_string();
        Self { user: None, host }
    }
}

impl Destination {
    pub(super) fn has_user(&self) -> bool {
        self.user.is_some()
    }

    pub(super) fn with_user(self, user: &str) -> Result<Self> {
        if !is_user(user) {
            let hint = "use letters, digits, and the characters . _ - @";
            return Err(refused(user, "a valid user name", hint));
        }
        let user = Some(user.into());
        Ok(Self { user, ..self })
    }
}

/// The destinations that `fabric add` has used on this host, by host name.
pub(super) fn saved(state_dir: &Path) -> BTreeMap<String, Destination> {
    let text = File::Destinations.read(state_dir).unwrap_or_default();
    let all: BTreeMap<String, String> = serde_json::from_str(&text).unwrap_or_default();
    let parse = |(name, text): (String, String)| Some((name, text.parse().ok()?));
    all.into_iter().filter_map(parse).collect()
}

pub(super) fn save(state_dir: &Path, name: &str, destination: &Destination) -> Result<()> {
    let mut all = saved(state_dir);
    all.insert(name.into(), destination.clone());
    let all = BTreeMap::from_iter(all.iter().map(|(name, it)| (name, it.to_string())));
    let text = serde_json::to_vec(&all).or_failed(|| "cannot save the SSH destination".into())?;
    File::Destinations.write(state_dir, text)
}

#[cfg(test)]
mod tests {
    use super::Destination;

    #[test]
    fn names_aliases_and_addresses_are_accepted() {
        for (text, passed) in [
            ("h2", "h2"),
            ("pi@my_pi.example.org", "pi@my_pi.example.org"),
            ("ann@example.org@192.0.2.1", "ann@example.org@192.0.2.1"),
            ("root@[2001:db8::1]", "root@2001:db8::1"),
            ("2001:db8::1", "2001:db8::1"),
        ] {
            assert_eq!(text.parse::<Destination>().unwrap().to_string(), passed);
        }
    }

    #[test]
    fn options_and_shell_text_are_refused() {
        let texts = "|-oX|a@-oX|-l@h|a;b|$(x)|`x`|a b|a\nb|a'b|%h|@h|a@|h:22|[h]|ssh://h";
        for text in texts.split('|') {
            assert!(text.parse::<Destination>().is_err(), "{text}");
        }
        let host: Destination = "h2".parse().unwrap();
        assert!(host.with_user("-oX").is_err());
    }
}
