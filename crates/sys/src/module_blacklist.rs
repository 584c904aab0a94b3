//! Why the kernel would not load a module that it has, read-only (modprobe.d(5), kernel-parameters.txt).

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use crate::{kernel_module, sysctl};

/// In the order of precedence: a file hides those of its name in later directories.
const MODPROBE_CONFIG_DIRS: [&str; 5] = [
    "/etc/modprobe.d",
    "/run/modprobe.d",
    "/usr/local/lib/modprobe.d",
    "/usr/lib/modprobe.d",
    "/lib/modprobe.d",
];

/// The setting that keeps a module, or one that it needs, from being loaded on demand. `blacklist` counts only if
/// the kernel asks for the module by an alias.
pub fn find_blocking_sysctl_cmdline_or_conf(name: &str, by_alias: bool) -> Option<String> {
    if sysctl::get("kernel/modules_disabled").as_deref() == Some("1") {
        return Some("the sysctl kernel.modules_disabled".into());
    }
    if sysctl::get("kernel/modprobe").is_some_and(|program| program.is_empty()) {
        return Some("the empty sysctl kernel.modprobe".into());
    }
    let needed = kernel_module::list_unloaded_with_deps(name);
    let asked = by_alias.then_some(name);
    let line = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    if let Some(option) = find_blocking_boot_option(&line, &needed, asked) {
        return Some(format!("`{option}` on the kernel's command line"));
    }
    list_modprobe_config_files().into_iter().find_map(|path| {
        let text = fs::read_to_string(&path).ok()?;
        let command = find_blocking_modprobe_line(&text, &needed, asked)?;
        Some(format!("`{command}` in {}", path.display()))
    })
}

fn list_modprobe_config_files() -> Vec<PathBuf> {
    let entries = MODPROBE_CONFIG_DIRS
        .iter()
        .rev()
        .flat_map(fs::read_dir)
        .flatten();
    let named = entries.flatten().map(|it| (it.file_name(), it.path()));
    let all = BTreeMap::from_iter(named).into_values();
    all.filter(|path| path.extension().is_some_and(|it| it == "conf"))
        .collect()
}

fn is_same_module_name(one: &str, other: &str) -> bool {
    one.replace('-', "_") == other.replace('-', "_")
}

fn find_blocking_boot_option<'t>(
    line: &'t str,
    needed: &[String],
    asked: Option<&str>,
) -> Option<&'t str> {
    line.split_whitespace().find_map(|word| {
        let (option, list) = word.split_once('=')?;
        let has = |name: &str| list.split(',').any(|it| is_same_module_name(it, name));
        let blocks = match option {
            "module_blacklist" => needed.iter().any(|name| has(name)),
            "modprobe.blacklist" => asked.is_some_and(has),
            _ => false,
        };
        blocks.then_some(option)
    })
}

fn find_blocking_modprobe_line(
    text: &str,
    needed: &[String],
    asked: Option<&str>,
) -> Option<String> {
    text.replace("\\\n", " ").lines().find_map(|line| {
        let mut words = line.split_whitespace();
        let command = words.next()?;
        let name = words.next()?;
        let blocks = match command {
            "blacklist" => asked.is_some_and(|asked| is_same_module_name(asked, name)),
            // Its shell command runs in the place of the load, and may load the module itself.
            "install" => {
                needed.iter().any(|it| is_same_module_name(it, name))
                    && !words.any(|word| word.ends_with("modprobe") || word.ends_with("insmod"))
            }
            _ => false,
        };
        blocks.then(|| format!("{command} {name}"))
    })
}

#[cfg(test)]
mod tests {
    use super::{find_blocking_boot_option, find_blocking_modprobe_line};

    #[test]
    fn each_way_to_block_a_module_is_found() {
        let needed = ["ip_gre".to_owned(), "gre".to_owned()];
        let blocks = |text| find_blocking_modprobe_line(text, &needed, Some("ip_gre"));
        assert_eq!(blocks("blacklist ip-gre").unwrap(), "blacklist ip-gre");
        assert_eq!(
            blocks("#\ninstall gre \\\n/bin/true").unwrap(),
            "install gre"
        );
        for harmless in [
            "# blacklist ip_gre",
            "blacklist gre",
            "install ip6_gre /bin/false",
            "install ip_gre /sbin/modprobe --ignore-install ip_gre",
        ] {
            assert_eq!(blocks(harmless), None, "{harmless}");
        }
        assert_eq!(
            find_blocking_modprobe_line("blacklist ip_gre", &needed, None),
            None
        );
        let blocks = |line| find_blocking_boot_option(line, &needed, Some("ip_gre"));
        assert_eq!(
            blocks("ro module_blacklist=a,gre"),
            Some("module_blacklist")
        );
        assert_eq!(
            blocks("modprobe.blacklist=ip_gre"),
            Some("modprobe.blacklist")
        );
        assert_eq!(blocks("modprobe.blacklist=gre quiet"), None);
    }
}
