//! Detects links that ifupdown configures (interfaces(5)), and suggests commands to reconfigure
//! them.
//!
//! The commands turn the NIC's stanzas into the bridge's with `sed`, after backing up the files.
//! That is safe only if a stanza says nothing but how to get addresses: `mtu 9000`, or an `up`
//! script that names the NIC, may mean something else on a bridge. No commands are suggested then.

use std::path::{Path, PathBuf};

use super::config_files;
use super::{LinkManagementState, LinkManagerConfig, ProposedManagerBridgeConfig};
use netpipe_base::command;
use netpipe_spec::IfName;
use netpipe_sys::glob;
use netpipe_sys::link::Link;

/// The maximum number of interfaces files to read. A limit is needed because they can include each
/// other.
const MAX_INCLUDED_FILES: usize = 256;

const INTERFACES_FILE: &str = "/etc/network/interfaces";

/// The stanza options that mean the same on a bridge as on a NIC, apart from resolvconf's `dns-*`
/// options, which are matched by prefix.
const ADDRESSING_OPTIONS: &str = "address netmask network broadcast gateway metric pointopoint scope hostname client vendor \
     leasetime dhcp autoconf accept_ra privext request_prefix preferred-lifetime dad-attempts \
     dad-interval";

/// The interfaces files with stanzas that give one link its addresses.
#[derive(Debug, Clone, Default)]
pub struct IfupdownLinkFiles {
    paths: Vec<PathBuf>,
    /// Whether the link's stanzas have only addressing options, so that they can be moved to the
    /// bridge unchanged.
    pub(super) has_only_addressing: bool,
}

/// The configuration of one link in one interfaces file.
#[derive(Debug, Default, PartialEq, Eq)]
struct ParsedLinkConfig {
    /// Whether the link is brought up automatically (`auto` or `allow-hotplug`).
    is_started: bool,
    /// Whether a stanza of the link has a method other than `manual`.
    gives_addresses: bool,
    /// Whether the link has more than addressing: another option or method, a template or an alias.
    has_other_settings: bool,
    /// The path patterns of the files that this file includes.
    sources: Vec<String>,
}

/// Returns `WithAddresses` if ifupdown brings the link up and gives it addresses, and otherwise
/// `Unmanaged`.
pub fn detect_management(link: &Link) -> LinkManagementState {
    // Without its state file, ifupdown is not in use: the file exists once `ifup` has run, even if
    // only for the loopback.
    let state_file = Path::new("/run/network/ifstate");
    if !state_file.exists() {
        return LinkManagementState::Unmanaged;
    }

    let is_line_of_link = |line: &str| line.split('=').next() == Some(&link.name);
    let is_up = config_files::read_or_empty(state_file).lines().any(is_line_of_link);
    let configs = read_link_config_per_file(&link.name);
    // ifupdown is in charge if someone has run `ifup` for the link, or if the link is started
    // automatically.
    let is_started = is_up || configs.iter().any(|(_, config)| config.is_started);
    let has_only_addressing = !configs.iter().any(|(_, config)| config.has_other_settings);
    let paths: Vec<PathBuf> = configs
        .into_iter()
        .filter(|(_, config)| config.gives_addresses)
        .map(|(path, _)| path)
        .collect();

    if !is_started || paths.is_empty() {
        return LinkManagementState::Unmanaged;
    }
    let files = IfupdownLinkFiles { paths, has_only_addressing };
    LinkManagementState::WithAddresses(LinkManagerConfig::Ifupdown(files))
}

fn read_link_config_per_file(name: &str) -> Vec<(PathBuf, ParsedLinkConfig)> {
    let mut files = vec![PathBuf::from(INTERFACES_FILE)];
    let mut configs = Vec::new();
    // `files` grows as includes are found, and `configs` has one entry for each file read so far.
    while configs.len() < MAX_INCLUDED_FILES
        && let Some(path) = files.get(configs.len()).cloned()
    {
        let config = parse_link_from_interfaces_file(&config_files::read_or_empty(&path), name);
        for source in &config.sources {
            let mut included = list_files_matching(&path.with_file_name(source));
            included.retain(|candidate| !files.contains(candidate));
            files.extend(included);
        }
        configs.push((path, config));
    }
    configs
}

fn list_files_matching(pattern: &Path) -> Vec<PathBuf> {
    let name_pattern = config_files::file_name(pattern);
    let mut paths = config_files::list_dir_sorted(pattern.parent().unwrap_or(pattern));
    paths.retain(|path| glob::matches(name_pattern, config_files::file_name(path)));
    paths
}

/// Returns whether a stanza line that starts with `option` can move to a bridge unchanged.
fn can_stanza_option_move_to_bridge(option: &str) -> bool {
    let has_harmless_prefix =
        ["#", "dns-", "allow-"].iter().any(|prefix| option.starts_with(prefix));
    has_harmless_prefix || ADDRESSING_OPTIONS.split(' ').any(|name| name == option)
}

fn parse_link_from_interfaces_file(text: &str, name: &str) -> ParsedLinkConfig {
    let mut parsed = ParsedLinkConfig::default();
    let mut is_in_link_stanza = false;
    for line in text.replace("\\\n", " ").lines() {
        match line.split_whitespace().collect::<Vec<_>>()[..] {
            ["auto" | "allow-auto" | "allow-hotplug", ref names @ ..] => {
                parsed.is_started = parsed.is_started || names.contains(&name);
            }
            ["iface", iface, ref rest @ ..] => {
                is_in_link_stanza = iface == name;
                if is_in_link_stanza {
                    parsed.record_iface_line_method(rest);
                }
                if is_alias_of(iface, name) {
                    parsed.has_other_settings = true;
                }
            }
            ["source", pattern] => parsed.sources.push(pattern.into()),
            ["source-directory", directory] => parsed.sources.push(format!("{directory}/*")),
            [option, ..] if is_in_link_stanza && !can_stanza_option_move_to_bridge(option) => {
                parsed.has_other_settings = true;
            }
            _ => {}
        }
    }
    parsed
}

/// Returns whether `iface` is an alias of the link `name`, as `eth0:1` is of `eth0`.
fn is_alias_of(iface: &str, name: &str) -> bool {
    iface.split_once(':').is_some_and(|(link, _)| link == name)
}

impl ParsedLinkConfig {
    /// Takes note of the words after `iface NAME`: a family and a method, optionally followed by a
    /// template.
    fn record_iface_line_method(&mut self, words: &[&str]) {
        let method = words.get(1);
        if method.is_some_and(|method| *method != "manual") {
            self.gives_addresses = true;
        }

        let is_plain_header = matches!(words, [_, "static" | "dhcp" | "auto" | "manual"]);
        if !is_plain_header {
            self.has_other_settings = true;
        }
    }
}

impl IfupdownLinkFiles {
    /// Returns a command prefix, ending in `&&`, that copies the files to /var/backups. A backup
    /// inside interfaces.d would be read as configuration.
    fn format_backup_command(&self) -> String {
        let included_files = self
            .paths
            .iter()
            .map(|path| path.to_string_lossy())
            .filter(|path| path != INTERFACES_FILE);
        let copy = command!("cp --backup=numbered", ..included_files, INTERFACES_FILE);
        command!("mkdir -p /var/backups &&", ..copy, "/var/backups &&").into()
    }

    /// Returns a `sed` command that replaces the start of each `iface` line of `nic`.
    fn format_iface_edit_command(&self, nic: &IfName, replacement: &str) -> String {
        let escape = |c: char| match c {
            '.' | '*' | '+' | '?' | '(' | ')' | '{' | '}' | '|' | '$' | '[' => format!("[{c}]"),
            '^' | '\\' => format!("\\{c}"),
            _ => c.to_string(),
        };
        let nic: String = nic.as_str().chars().map(escape).collect();
        let replacement = replacement.replace('\\', r"\\").replace('&', r"\&").replace('\n', r"\n");
        let script = format!("s/^[[:blank:]]*iface[[:blank:]]+{nic}[[:blank:]]/{replacement}/");
        let paths = self.paths.iter().map(|path| path.to_string_lossy());
        command!("sed -E -i", script, ..paths).into()
    }

    /// Returns the commands that move the NIC's stanzas to the bridge. `ifdown` and the later
    /// commands form one subshell, so that a remote shell has read them all before it loses its
    /// connection.
    pub(super) fn format_bridge_commands(
        &self,
        bridge_config: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        let ProposedManagerBridgeConfig { bridge, nic, mac, .. } = bridge_config;

        // The stanzas of one link run in file order, so this `sed` script inserts its stanzas
        // before line 1. The bridge's `manual` stanza creates the bridge if it is missing, and
        // makes the NIC its port. The NIC's `manual` stanza makes the NIC a port again whenever it
        // comes up.
        let create = command!("test -e", format!("/sys/class/net/{bridge}")).words(command!(
            "|| ip link add",
            bridge,
            "address",
            mac,
            "type bridge"
        ));
        let enslave = command!("ip link set", nic, "master", bridge);
        let stanzas = format!(
            "auto {bridge}\niface {bridge} inet manual\n  pre-up {create}\n  \
             pre-up {enslave} up || true\niface {nic} inet manual\n  post-up {enslave} || true"
        );
        let insert_script = format!("1i {}", stanzas.replace('\\', r"\\").replace('\n', r"\n"));

        vec![
            self.format_backup_command(),
            // The subshell opens here, and closes in the last command.
            command!("(ifdown", nic).into(),
            self.format_iface_edit_command(nic, &format!("iface {bridge} ")),
            command!("sed -i", insert_script, INTERFACES_FILE).into(),
            format!("{})", command!("ip address flush dev", bridge, "scope global; ifup", bridge)),
        ]
    }

    /// Returns the commands that give the NIC a `manual` stanza, and rename its old stanzas so that
    /// they are unused.
    pub(super) fn format_unmanage_commands(&self, nic: &IfName) -> Vec<String> {
        // This turns `iface eth0 inet dhcp` into the two lines `iface eth0 inet manual` and
        // `iface eth0-unused inet dhcp`.
        let replacement = format!("iface {nic} inet manual\niface {nic}-unused ");
        vec![
            self.format_backup_command(),
            command!("(ifdown", nic).into(),
            self.format_iface_edit_command(nic, &replacement),
            format!("{})", command!("ifup", nic)),
        ]
    }
}

#[cfg(test)]
mod tests {
    use super::super::{Link, LinkManagerConfig, format_commands_for_fixture_br0};
    use super::{IfupdownLinkFiles, ParsedLinkConfig, parse_link_from_interfaces_file};

    #[test]
    fn only_addressing_may_move_to_the_bridge() {
        for (lines, has_other_settings) in [
            ("address 10.0.0.2/8\n# mtu 9000\n\ndns-search a", false),
            ("iface eth1 inet dhcp\nmtu 9000", false),
            ("mtu 9000", true),
            ("up ip route add default via 10.0.0.1 dev eth0", true),
            ("iface eth0 inet6 manual\nwpa-driver wired", true),
            ("iface eth0 inet6 auto inherits lan", true),
            ("iface eth0:1 inet static", true),
        ] {
            let parsed = parse_link_from_interfaces_file(
                &format!("iface eth0 inet static\n{lines}"),
                "eth0",
            );
            assert_eq!(parsed.has_other_settings, has_other_settings, "{lines}");
        }
    }

    #[test]
    fn only_plain_ethernet_gets_commands_and_they_save_the_files_first() {
        let commands = |kind: &str, has_only_addressing| {
            let link =
                Link { kind: Some(kind.into()), hardware: libc::ARPHRD_ETHER, ..Link::default() };
            let paths = vec!["/etc/network/interfaces.d/a".into()];
            let manager =
                LinkManagerConfig::Ifupdown(IfupdownLinkFiles { paths, has_only_addressing });
            format_commands_for_fixture_br0(|bridge_config| {
                manager.format_bridge_commands(&link, bridge_config)
            })
        };

        let expected_backup =
            "interfaces.d/a /etc/network/interfaces /var/backups &&\n(ifdown eth0\n";
        assert!(commands("veth", true).contains(expected_backup));
        assert_eq!(commands("veth", false), "");
        assert_eq!(commands("bond", true), "");
    }

    #[test]
    fn a_manual_stanza_and_a_comment_give_no_addresses() {
        let text = "source d/*\nsource-directory e\nauto lo \\\n eth0\n\
                    #iface eth1 inet dhcp\niface eth1 inet manual\n iface eth0 inet6 auto\n";
        let expected = |is_started, gives_addresses| ParsedLinkConfig {
            is_started,
            gives_addresses,
            has_other_settings: false,
            sources: vec!["d/*".into(), "e/*".into()],
        };
        assert_eq!(parse_link_from_interfaces_file(text, "eth0"), expected(true, true));
        assert_eq!(parse_link_from_interfaces_file(text, "eth1"), expected(false, false));
    }
}
