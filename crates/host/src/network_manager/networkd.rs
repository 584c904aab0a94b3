//! systemd-networkd (systemd.network(5)). Its state of a link is the file that sd-network reads.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use super::config_files::{self, IniFile, format_write_file_command, shell_quote};
use super::{
    LinkManagementState, LinkManagerConfig, NetworkManagerAdvice, ProposedManagerBridgeConfig,
};
use netpipe_sys::glob;
use netpipe_sys::link::Link;

const SERVICE_NAME: &str = "systemd-networkd";

/// The start of the paths of proposed files, if one sorts before the user's file. The first file that
/// matches a link counts, so the user's needs no change.
fn path_prefix_sorting_before(users: &Path) -> Option<String> {
    let is_first = |start: &&str| format!("{start}-~").as_str() < config_files::file_name(users);
    let start = ["00-netpipe", "0-netpipe"].into_iter().find(is_first)?;
    Some(format!("/etc/systemd/network/{start}"))
}

/// The `.network` file of a link, with its drop-ins.
#[derive(Debug, Clone)]
pub struct NetworkdConfig {
    pub(super) path: PathBuf,
    pub(super) is_busy: bool,
    settings: IniFile,
}

pub fn detect_management(link: &Link) -> LinkManagementState {
    if !config_files::is_systemd_service_running(SERVICE_NAME) {
        return LinkManagementState::Free;
    }
    let state = IniFile::read(format!("/run/systemd/netif/links/{}", link.index));
    let phase = state.get("", "ADMIN_STATE");
    let Some(path) = state.get("", "NETWORK_FILE").map(PathBuf::from) else {
        return match phase {
            Some("unmanaged") => LinkManagementState::Free,
            _ => LinkManagementState::Undecided,
        };
    };
    let mut settings = IniFile::read(&path);
    let more = state.get("", "NETWORK_FILE_DROPINS").unwrap_or_default();
    for path in more.trim_matches('"').split(':') {
        settings.0.extend(IniFile::read(path).0);
    }
    match phase {
        Some("unmanaged") => LinkManagementState::Free,
        _ if !has_address_config(&settings) => LinkManagementState::Plain,
        _ => LinkManagementState::Addressed(LinkManagerConfig::Networkd(NetworkdConfig {
            path,
            is_busy: !matches!(phase, Some("configured" | "failed")),
            settings,
        })),
    }
}

fn is_enabled_value(value: Option<&str>) -> bool {
    let is_off = |value: &str| ["no", "n", "false", "f", "off", "0", "none"].contains(&value);
    value.is_some_and(|value| !is_off(&value.to_ascii_lowercase()))
}

fn has_address_config(settings: &IniFile) -> bool {
    let get = |key| settings.get("Network", key);
    let is_static = get("Address").or(settings.get("Address", "Address"));
    let is_dynamic = is_enabled_value(get("DHCP")) || is_enabled_value(get("IPv6AcceptRA"));
    get("Bridge").is_none() && (is_static.is_some() || is_dynamic)
}

impl NetworkdConfig {
    pub(super) fn format_bridge_commands(
        &self,
        wanted: &ProposedManagerBridgeConfig<'_>,
    ) -> Vec<String> {
        let ProposedManagerBridgeConfig {
            bridge, nic, mac, ..
        } = wanted;
        let Some(start) = path_prefix_sorting_before(&self.path) else {
            return Vec::new();
        };
        let name = format!("Name={bridge}");
        let mac = format!("MACAddress={mac}");
        let own = self.settings.0.iter().filter(|one| one.section != "Match");
        let own = own.map(|one| match one.key.as_str() {
            "" => format!("[{}]", one.section),
            key => format!("{key}={}", one.value),
        });
        let own = ["[Match]".to_owned(), name.clone()].into_iter().chain(own);
        let mut port = vec!["[Match]".to_owned(), format!("Name={nic}")];
        port.extend(["[Network]".to_owned(), format!("Bridge={bridge}")]);
        if let Some(mtu) = self.settings.get("Link", "MTUBytes") {
            port.extend(["[Link]".to_owned(), format!("MTUBytes={mtu}")]);
        }
        let network = format!("{start}-{bridge}.network");
        let mut all = vec![
            format_write_file_command(
                &format!("{start}-{bridge}.netdev"),
                ["[NetDev]", &name, "Kind=bridge", &mac],
            ),
            format_write_file_command(&format!("{start}-{nic}.network"), port),
            format_write_file_command(&network, own),
        ];
        // The default client id depends on the link's name, and a server may know the host by it.
        let has_id = ["IAID", "ClientIdentifier"].map(|key| self.settings.get("DHCPv4", key));
        if wanted.is_leased && has_id == [None, None] {
            all.push(format!(
                r"networkctl status -n0 {} | sed -n 's/.*v4 Client ID: IAID:\(0x[0-9a-f]*\).*/[DHCPv4]\nIAID=\1/p' >>{}",
                shell_quote(nic.as_str()),
                shell_quote(&network)
            ));
        }
        all.push("networkctl reload".into());
        all
    }
}

/// The commands after which networkd leaves the links alone whose names match these patterns,
/// although the file `users` matches them.
pub fn format_unmanage_commands<'a>(
    users: &Path,
    patterns: impl IntoIterator<Item = &'a str>,
) -> Vec<String> {
    let Some(start) = path_prefix_sorting_before(users) else {
        return Vec::new();
    };
    let file = |pattern: &str| {
        let path = format!("{start}-{}.network", pattern.trim_end_matches('?'));
        format_write_file_command(
            &path,
            [
                "[Match]",
                &format!("Name={pattern}"),
                "[Link]",
                "Unmanaged=yes",
            ],
        )
    };
    let all = patterns.into_iter().map(file);
    all.chain(["networkctl reload".into()]).collect()
}

/// Finds files by which networkd would manage links of netpipe's without naming them. Each link is
/// given by its name, with `?` for any digit, and its kind. It need not exist.
pub fn advice_for_catch_all_network_file(links: &[(&str, &str)]) -> Option<NetworkManagerAdvice> {
    if links.is_empty()
        || !config_files::is_systemd_service_running(SERVICE_NAME)
        || !config_files::is_in_init_netns()
    {
        return None;
    }
    let places = ["/usr/lib", "/usr/local/lib", "/run", "/etc"];
    let all =
        places.map(|place| config_files::list_dir_sorted(Path::new(place).join("systemd/network")));
    let all = all.into_iter().flatten();
    let all = all.filter(|path| config_files::file_name(path).ends_with(".network"));
    let all: BTreeMap<_, _> = all
        .map(|it| (config_files::file_name(&it).to_owned(), it))
        .collect();
    let all: Vec<_> = all
        .values()
        .map(|path| (path, IniFile::read(path)))
        .collect();
    let catching = |(pattern, kind): &(&str, &str)| {
        let name = pattern.replace('?', "0");
        let (path, settings) = all
            .iter()
            .find(|(_, it)| match_section_applies(it, &name, kind))?;
        let mut names = settings
            .section_entries("Match")
            .filter(|(key, _)| *key == "Name");
        let is_meant = names.any(|(_, value)| value.split_whitespace().any(|word| word == name));
        (!is_meant && !is_enabled_value(settings.get("Link", "Unmanaged"))).then_some(path)
    };
    let paths = links.iter().filter_map(catching);
    let path = paths.min_by_key(|path| path.file_name())?;
    let caught = links.iter().filter(|link| catching(link).is_some());
    let problem = format!(
        "`{}` matches netpipe's links too: systemd-networkd takes them out of their bridges, \
         removes their addresses, and waits for them at the boot",
        path.display()
    );
    let commands = format_unmanage_commands(path, caught.map(|(pattern, _)| *pattern));
    Some(NetworkManagerAdvice::new(
        problem,
        commands,
        "narrow its [Match]",
    ))
}

/// Whether a file's [Match] fits a virtual link. Other keys than these are taken not to fit.
fn match_section_applies(settings: &IniFile, name: &str, kind: &str) -> bool {
    let fits = |wanted: &str, own: &str| {
        let lists = settings
            .section_entries("Match")
            .filter(|(key, _)| *key == wanted);
        let mut is_listed = false;
        let mut has_list = false;
        for (_, list) in lists {
            let mut patterns = list.trim_start_matches('!').split_whitespace();
            let is_in = patterns.any(|it| glob::matches(it.trim_matches(['"', '\'']), own));
            match list.starts_with('!') {
                true if is_in => return false,
                true => {}
                false => (is_listed, has_list) = (is_listed || is_in, true),
            }
        }
        is_listed || !has_list
    };
    // The type is the kernel's DEVTYPE, or else that of the hardware.
    let device = match kind {
        "veth" | "macvlan" | "ipvlan" | "gretap" | "ip6gretap" => "ether",
        other => other,
    };
    let known = [
        ("Name", name),
        ("Kind", kind),
        ("Driver", kind),
        ("Type", device),
    ];
    let is_known = |key: &str| known.iter().any(|(own, _)| *own == key);
    settings.section_entries("Match").next().is_some()
        && settings
            .section_entries("Match")
            .all(|(key, _)| is_known(key))
        && known.iter().all(|(key, own)| fits(key, own))
}

#[cfg(test)]
mod tests {
    use super::super::{Link, LinkManagerConfig, format_commands_for_fixture_br0};
    use super::{
        IniFile, NetworkdConfig, has_address_config, match_section_applies,
        path_prefix_sorting_before,
    };

    #[test]
    fn proposed_files_sort_before_the_users() {
        for (users, start) in [
            ("/run/10-eth0.network", Some("00-netpipe")),
            ("/run/00-eth0.network", Some("0-netpipe")),
            ("/run/00-netpipe-eth0.network", Some("0-netpipe")),
            ("/run/0-eth0.network", None),
        ] {
            let path = start.map(|start| format!("/etc/systemd/network/{start}"));
            assert_eq!(path_prefix_sorting_before(users.as_ref()), path, "{users}");
        }
    }

    #[test]
    fn a_port_and_a_link_without_settings_get_no_addresses() {
        for (text, gives) in [
            ("[Network]\nDHCP=ipv4", true),
            ("[Network]\nDHCP=No", false),
            ("[Address]\nAddress=10.0.0.1/8", true),
            ("[Network]\nAddress=10.0.0.1/8\nAddress=", false),
            ("[Network]\nDHCP=yes\nBridge=br0", false),
            ("[Network]\nKeepMaster=yes", false),
        ] {
            assert_eq!(has_address_config(&IniFile::parse(text)), gives, "{text}");
        }
    }

    #[test]
    fn netplan_gets_commands_only_for_ethernet() {
        let manager = LinkManagerConfig::Networkd(NetworkdConfig {
            path: "/run/systemd/network/10-netplan-id0.network".into(),
            is_busy: false,
            settings: IniFile::default(),
        });
        for (kind, has_none) in [("veth", false), ("bond", true), ("vlan", true)] {
            let link = Link {
                kind: Some(kind.into()),
                hardware: libc::ARPHRD_ETHER,
                ..Link::default()
            };
            let lines = format_commands_for_fixture_br0(|wanted| {
                manager.format_bridge_commands(&link, wanted)
            });
            assert_eq!(lines.is_empty(), has_none, "{kind}");
            let lines = manager.format_unmanage_commands(&link, &"eth0".parse().unwrap());
            assert_eq!(lines.is_empty(), has_none, "{kind}");
        }
    }

    #[test]
    fn only_files_that_fit_a_veth_catch_it() {
        for (lines, fits) in [
            ("Name=*", true),
            ("Type=ether", true),
            ("Name=e* n*", true),
            ("Name=!lo docker*", true),
            ("Name=*\nName=!np*", false),
            ("Type=ether\nKind=!*", false),
            ("Kind=veth\nName=ve-*", false),
            ("Name=*\nMACAddress=02:00:00:00:00:10", false),
            ("", false),
        ] {
            let settings = IniFile::parse(&format!("[Match]\n{lines}"));
            assert_eq!(
                match_section_applies(&settings, "np00", "veth"),
                fits,
                "{lines}"
            );
        }
    }

    #[test]
    fn the_bridge_gets_every_section_but_the_match() {
        let text = "[Match]\nType=ether\n[Route]\nGateway=a\n[Route]\nGateway=b\n";
        let network = NetworkdConfig {
            path: "/etc/systemd/network/a.network".into(),
            is_busy: false,
            settings: IniFile::parse(text),
        };
        let lines =
            format_commands_for_fixture_br0(|wanted| network.format_bridge_commands(wanted));
        let own = "'[Match]' Name=br0 '[Route]' Gateway=a '[Route]' Gateway=b >";
        assert!(lines.contains(own), "{lines}");
    }
}
