//! ifupdown (interfaces(5)).

use std::path::{Path, PathBuf};

use super::config_files::{self, shell_join, shell_quote};
use super::{LinkManagementState, LinkManagerConfig, ProposedManagerBridgeConfig};
use netpipe_spec::IfName;
use netpipe_sys::glob;
use netpipe_sys::link::Link;

/// The most files read: they may include each other.
const MAX_INCLUDED_FILES: usize = 256;

const INTERFACES_FILE: &str = "/etc/network/interfaces";

/// The options that mean the same on a bridge, beside those of resolvconf (`dns-*`).
const ADDRESSING_OPTIONS: &str = "address netmask network broadcast gateway metric pointopoint scope \
    hostname client vendor leasetime dhcp autoconf accept_ra privext request_prefix \
    preferred-lifetime dad-attempts dad-interval";

/// The files with stanzas that give a link addresses.
#[derive(Debug, Clone, Default)]
pub struct IfupdownLinkFiles {
    paths: Vec<PathBuf>,
    /// Whether they have nothing but addressing, so that they can be the bridge's as they are.
    pub(super) is_plain: bool,
}

/// What one file says about a link.
#[derive(Debug, Default, PartialEq, Eq)]
struct ParsedLinkConfig {
    is_started: bool,
    gives_addresses: bool,
    /// Whether there is more than addressing: another option, a template or an alias.
    has_more: bool,
    /// The patterns of the files that it includes.
    sources: Vec<String>,
}

pub fn detect_management(link: &Link) -> LinkManagementState {
    // It exists once ifup has run, if only for the loopback.
    let state = Path::new("/run/network/ifstate");
    if !state.exists() {
        return LinkManagementState::Free;
    }
    let is_its = |line: &str| line.split('=').next() == Some(&link.name);
    let mut is_started = config_files::read_or_empty(state).lines().any(is_its);
    let mut all = vec![PathBuf::from(INTERFACES_FILE)];
    let mut paths = Vec::new();
    let mut is_plain = true;
    for nth in 0..MAX_INCLUDED_FILES {
        let Some(path) = all.get(nth).cloned() else {
            break;
        };
        let said = parse_link_from_interfaces_file(&config_files::read_or_empty(&path), &link.name);
        for source in said.sources {
            let pattern = path.with_file_name(source);
            let mut found = config_files::list_dir_sorted(pattern.parent().unwrap_or(&pattern));
            found.retain(|it| {
                glob::matches(
                    config_files::file_name(&pattern),
                    config_files::file_name(it),
                )
            });
            found.retain(|it| !all.contains(it));
            all.extend(found);
        }
        is_started |= said.is_started;
        is_plain &= !said.has_more;
        paths.extend(said.gives_addresses.then_some(path));
    }
    if is_started && !paths.is_empty() {
        LinkManagementState::Addressed(LinkManagerConfig::Ifupdown(IfupdownLinkFiles {
            paths,
            is_plain,
        }))
    } else {
        LinkManagementState::Free
    }
}

fn parse_link_from_interfaces_file(text: &str, name: &str) -> ParsedLinkConfig {
    let mut said = ParsedLinkConfig::default();
    let mut is_inside = false;
    for line in text.replace("\\\n", " ").lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["auto" | "allow-auto" | "allow-hotplug", ref names @ ..] => {
                said.is_started |= names.contains(&name);
            }
            ["iface", own, ref rest @ ..] => {
                is_inside = own == name;
                said.gives_addresses |= is_inside && rest.get(1).is_some_and(|it| *it != "manual");
                let is_usual = matches!(rest, [_, "static" | "dhcp" | "auto" | "manual"]);
                said.has_more |= is_inside && !is_usual;
                said.has_more |= own.split_once(':').is_some_and(|(link, _)| link == name);
            }
            ["source", pattern] => said.sources.push(pattern.into()),
            ["source-directory", directory] => said.sources.push(format!("{directory}/*")),
            [option, ..] if is_inside => {
                let is_harmless = ["#", "dns-", "allow-"]
                    .iter()
                    .any(|it| option.starts_with(it));
                said.has_more |=
                    !is_harmless && !ADDRESSING_OPTIONS.split(' ').any(|it| it == option);
            }
            _ => {}
        }
    }
    said
}

impl IfupdownLinkFiles {
    /// The start of a command that runs once the files are saved. In interfaces.d a copy would count.
    fn format_backup_command(&self) -> String {
        let others = self.paths.iter().map(|path| path.to_string_lossy());
        let others = others.filter(|path| path != INTERFACES_FILE);
        let all = shell_join(others.chain([INTERFACES_FILE.into()]));
        format!("mkdir -p /var/backups && cp --backup=numbered {all} /var/backups &&")
    }

    /// The command that edits the `iface` lines of a link.
    fn format_iface_edit_command(&self, nic: &IfName, replacement: &str) -> String {
        let nic = nic.as_str().replace('.', "[.]");
        let script = format!("s/^[[:blank:]]*iface[[:blank:]]+{nic}[[:blank:]]/{replacement}/");
        let paths = self.paths.iter().map(|path| path.to_string_lossy());
        format!("sed -E -i {} {}", shell_quote(&script), shell_join(paths))
    }

    /// The commands are a group, so that a remote shell has read all before the first cuts it off.
    pub(super) fn format_bridge_commands(
        &self,
        wanted: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        let ProposedManagerBridgeConfig {
            bridge, nic, mac, ..
        } = wanted;
        // Stanzas of one link run in their order, so this one comes before all others.
        let first = format!(
            "1i auto {bridge}\\niface {bridge} inet manual\\n  \
             pre-up test -e /sys/class/net/{bridge} || ip link add {bridge} address {mac} type bridge\\n  \
             pre-up ip link set {nic} master {bridge} up || true\\n\
             iface {nic} inet manual\\n  post-up ip link set {nic} master {bridge} || true"
        );
        let name = shell_quote(bridge.as_str());
        vec![
            self.format_backup_command(),
            format!("(ifdown {}", shell_quote(nic.as_str())),
            self.format_iface_edit_command(nic, &format!("iface {bridge} ")),
            format!(
                "sed -i '{}' /etc/network/interfaces",
                first.replace('\'', "'\\''")
            ),
            format!("ip address flush dev {name} scope global; ifup {name})"),
        ]
    }

    pub(super) fn format_unmanage_commands(&self, nic: &IfName) -> Vec<String> {
        let unused = format!("iface {nic} inet manual\\niface {nic}-unused ");
        vec![
            self.format_backup_command(),
            format!("(ifdown {}", shell_quote(nic.as_str())),
            self.format_iface_edit_command(nic, &unused),
            format!("ifup {})", shell_quote(nic.as_str())),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Link, LinkManagerConfig, format_commands_for_fixture_br0};
    use super::{IfupdownLinkFiles, ParsedLinkConfig, parse_link_from_interfaces_file};

    #[test]
    fn only_addressing_may_move_to_the_bridge() {
        for (lines, has_more) in [
            ("address 10.0.0.2/8\n# mtu 9000\n\ndns-search a", false),
            ("iface eth1 inet dhcp\nmtu 9000", false),
            ("mtu 9000", true),
            ("up ip route add default via 10.0.0.1 dev eth0", true),
            ("iface eth0 inet6 manual\nwpa-driver wired", true),
            ("iface eth0 inet6 auto inherits lan", true),
            ("iface eth0:1 inet static", true),
        ] {
            let said = parse_link_from_interfaces_file(
                &format!("iface eth0 inet static\n{lines}"),
                "eth0",
            );
            assert_eq!(said.has_more, has_more, "{lines}");
        }
    }

    #[test]
    fn only_plain_ethernet_gets_commands_and_they_save_the_files_first() {
        let commands = |kind: &str, is_plain| {
            let link = Link {
                kind: Some(kind.into()),
                hardware: libc::ARPHRD_ETHER,
                ..Link::default()
            };
            let paths = vec!["/etc/network/interfaces.d/a".into()];
            let manager = LinkManagerConfig::Ifupdown(IfupdownLinkFiles { paths, is_plain });
            format_commands_for_fixture_br0(|wanted| manager.format_bridge_commands(&link, wanted))
        };
        let saved = "interfaces.d/a /etc/network/interfaces /var/backups &&\n(ifdown eth0\n";
        assert!(commands("veth", true).contains(saved));
        assert_eq!(commands("veth", false), "");
        assert_eq!(commands("bond", true), "");
    }

    #[test]
    fn a_manual_stanza_and_a_comment_give_no_addresses() {
        let text = "source d/*\nsource-directory e\nauto lo \\\n eth0\n\
                    #iface eth1 inet dhcp\niface eth1 inet manual\n iface eth0 inet6 auto\n";
        let said = |is_started, gives_addresses| ParsedLinkConfig {
            is_started,
            gives_addresses,
            has_more: false,
            sources: vec!["d/*".into(), "e/*".into()],
        };
        assert_eq!(
            parse_link_from_interfaces_file(text, "eth0"),
            said(true, true)
        );
        assert_eq!(
            parse_link_from_interfaces_file(text, "eth1"),
            said(false, false)
        );
    }
}
