//! ifupdown (interfaces(5)).

use std::path::{Path, PathBuf};

use super::files::{self, quoted, words};
use super::{Bridging, Claim, Manager};
use crate::spec::IfName;
use crate::sys::glob;
use crate::sys::link::Link;

/// The most files read: they may include each other.
const MOST: usize = 256;

/// The files with stanzas that give a link addresses.
#[derive(Debug, Clone, Default)]
pub struct Stanza {
    paths: Vec<PathBuf>,
}

/// What one file says about a link.
#[derive(Debug, Default, PartialEq, Eq)]
struct Said {
    is_started: bool,
    gives_addresses: bool,
    /// The patterns of the files that it includes.
    sources: Vec<String>,
}

pub fn claim(link: &Link) -> Claim {
    // It exists once ifup has run, if only for the loopback.
    let state = Path::new("/run/network/ifstate");
    if !state.exists() {
        return Claim::Free;
    }
    let is_its = |line: &str| line.split('=').next() == Some(&link.name);
    let mut is_started = files::read(state).lines().any(is_its);
    let (mut all, mut paths) = (vec![PathBuf::from("/etc/network/interfaces")], Vec::new());
    for nth in 0..MOST {
        let Some(path) = all.get(nth).cloned() else {
            break;
        };
        let said = parse(&files::read(&path), &link.name);
        for source in said.sources {
            let pattern = path.with_file_name(source);
            let mut found = files::entries(pattern.parent().unwrap_or(&pattern));
            found.retain(|it| glob::matches(files::name(&pattern), files::name(it)));
            found.retain(|it| !all.contains(it));
            all.extend(found);
        }
        is_started |= said.is_started;
        paths.extend(said.gives_addresses.then_some(path));
    }
    match is_started && !paths.is_empty() {
        true => Claim::Addressed(Manager::Ifupdown(Stanza { paths })),
        false => Claim::Free,
    }
}

fn parse(text: &str, name: &str) -> Said {
    let mut said = Said::default();
    for line in text.replace("\\\n", " ").lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["auto" | "allow-auto" | "allow-hotplug", ref names @ ..] => {
                said.is_started |= names.contains(&name);
            }
            ["iface", own, _, method, ..] => {
                said.gives_addresses |= own == name && method != "manual";
            }
            ["source", pattern] => said.sources.push(pattern.into()),
            ["source-directory", directory] => said.sources.push(format!("{directory}/*")),
            _ => {}
        }
    }
    said
}

impl Stanza {
    /// The command that edits the `iface` lines of a link.
    fn editing(&self, nic: &IfName, replacement: &str) -> String {
        let nic = nic.as_str().replace('.', "[.]");
        let script = format!("s/^[[:blank:]]*iface[[:blank:]]+{nic}[[:blank:]]/{replacement}/");
        let paths = self.paths.iter().map(|path| path.to_string_lossy());
        format!("sed -E -i {} {}", quoted(&script), words(paths))
    }

    /// The commands are a group, so that a remote shell has read all before the first cuts it off.
    pub(super) fn bridging(&self, wanted: &Bridging<'_>) -> Vec<String> {
        let Bridging {
            bridge, nic, mac, ..
        } = wanted;
        // Stanzas of one link run in their order, so this one comes before all others.
        let first = format!(
            "1i auto {bridge}\\niface {bridge} inet manual\\n  \
             pre-up test -e /sys/class/net/{bridge} || ip link add {bridge} address {mac} type bridge\\n  \
             pre-up ip link set {nic} master {bridge} up || true\\n\
             iface {nic} inet manual\\n  post-up ip link set {nic} master {bridge} || true"
        );
        let name = quoted(bridge.as_str());
        vec![
            format!("(ifdown {}", quoted(nic.as_str())),
            self.editing(nic, &format!("iface {bridge} ")),
            format!(
                "sed -i '{}' /etc/network/interfaces",
                first.replace('\'', "'\\''")
            ),
            format!("ip address flush dev {name} scope global; ifup {name})"),
        ]
    }

    pub(super) fn releasing(&self, nic: &IfName) -> Vec<String> {
        let unused = format!("iface {nic} inet manual\\niface {nic}-unused ");
        vec![
            format!("ifdown {}", quoted(nic.as_str())),
            self.editing(nic, &unused),
            format!("ifup {}", quoted(nic.as_str())),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::{Said, parse};

    #[test]
    fn a_manual_stanza_and_a_comment_give_no_addresses() {
        let text = "source d/*\nsource-directory e\nauto lo \\\n eth0\n\
                    #iface eth1 inet dhcp\niface eth1 inet manual\n iface eth0 inet6 auto\n";
        let said = |is_started, gives_addresses| Said {
            is_started,
            gives_addresses,
            sources: vec!["d/*".into(), "e/*".into()],
        };
        assert_eq!(parse(text, "eth0"), said(true, true));
        assert_eq!(parse(text, "eth1"), said(false, false));
    }
}
