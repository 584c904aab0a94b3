//! Finds out why the kernel would refuse to load an installed module (modprobe.d(5),
//! kernel-parameters.txt). Changes nothing.
//!
//! The user would just see "not supported", so `netpipe doctor` names the responsible setting.

use std::collections::BTreeMap;
use std::fs;
use std::path::PathBuf;

use crate::{kernel_module, sysctl};

/// modprobe's configuration directories, in order of precedence: a file overrides files of the same
/// name in later directories.
const MODPROBE_CONFIG_DIRS: [&str; 5] = [
    "/etc/modprobe.d",
    "/run/modprobe.d",
    "/usr/local/lib/modprobe.d",
    "/usr/lib/modprobe.d",
    "/lib/modprobe.d",
];

/// Describes the setting that prevents the module, or one of its dependencies, from being loaded on
/// demand. Returns `None` if no such setting is found.
///
/// `by_alias` says that the kernel asks for the module under another name, such as `rtnl-link-gre`.
/// modprobe's `blacklist` entries apply only to such requests.
pub fn find_blocking_sysctl_cmdline_or_conf(name: &str, by_alias: bool) -> Option<String> {
    if sysctl::get("kernel/modules_disabled").as_deref() == Some("1") {
        return Some("the sysctl kernel.modules_disabled".into());
    }
    // The sysctl `kernel.modprobe` names the program that loads modules for the kernel, so an empty
    // value turns loading on demand off.
    if sysctl::get("kernel/modprobe").is_some_and(|program| program.is_empty()) {
        return Some("the empty sysctl kernel.modprobe".into());
    }

    let needed_modules = kernel_module::list_unloaded_with_deps(name);
    let aliased_module = by_alias.then_some(name);
    let cmdline = fs::read_to_string("/proc/cmdline").unwrap_or_default();
    if let Some(option) = find_blocking_boot_option(&cmdline, &needed_modules, aliased_module) {
        return Some(format!("`{option}` on the kernel's command line"));
    }

    list_modprobe_config_files().into_iter().find_map(|path| {
        let text = fs::read_to_string(&path).ok()?;
        let command = find_blocking_modprobe_line(&text, &needed_modules, aliased_module)?;
        Some(format!("`{command}` in {}", path.display()))
    })
}

fn list_modprobe_config_files() -> Vec<PathBuf> {
    // Start with the lowest precedence, so that an overriding file replaces its namesake.
    let mut files_by_name = BTreeMap::new();
    for directory in MODPROBE_CONFIG_DIRS.iter().rev() {
        let Ok(entries) = fs::read_dir(directory) else {
            continue;
        };
        for entry in entries.flatten() {
            files_by_name.insert(entry.file_name(), entry.path());
        }
    }

    files_by_name
        .into_values()
        .filter(|path| path.extension().is_some_and(|extension| extension == "conf"))
        .collect()
}

fn is_same_module_name(a: &str, b: &str) -> bool {
    a.replace('-', "_") == b.replace('-', "_")
}

/// Returns the name of the kernel command line option that prevents a module from loading.
/// `module_blacklist` is checked against all `needed_modules`. `modprobe.blacklist` is checked only
/// against `aliased_module`, the module that the kernel requests by an alias.
fn find_blocking_boot_option<'t>(
    cmdline: &'t str,
    needed_modules: &[String],
    aliased_module: Option<&str>,
) -> Option<&'t str> {
    cmdline.split_whitespace().find_map(|word| {
        let (option, list) = word.split_once('=')?;
        let is_listed =
            |name: &str| list.split(',').any(|listed| is_same_module_name(listed, name));
        let blocks = match option {
            "module_blacklist" => needed_modules.iter().any(|name| is_listed(name)),
            "modprobe.blacklist" => aliased_module.is_some_and(is_listed),
            _ => false,
        };
        blocks.then_some(option)
    })
}

/// Finds the modprobe.d line that prevents a module from loading, and returns its first two words.
/// `install` lines are checked against all `needed_modules`. `blacklist` lines are checked only
/// against `aliased_module`, the module that the kernel requests by an alias.
fn find_blocking_modprobe_line(
    text: &str,
    needed_modules: &[String],
    aliased_module: Option<&str>,
) -> Option<String> {
    let joined_lines = text.replace("\\\n", " ");
    for line in joined_lines.lines() {
        let words = Vec::from_iter(line.split_whitespace());
        let [command, name, arguments @ ..] = words.as_slice() else {
            continue;
        };

        let is_named = |module: &str| is_same_module_name(module, name);
        let blocks = match *command {
            "blacklist" => aliased_module.is_some_and(is_named),
            "install" => {
                needed_modules.iter().any(|module| is_named(module))
                    && !command_calls_modprobe_or_insmod(arguments)
            }
            _ => false,
        };
        if blocks {
            return Some(format!("{command} {name}"));
        }
    }
    None
}

/// Returns whether the shell command of an `install` line calls modprobe or insmod. That command
/// runs instead of loading the module, so a command that calls neither, such as `/bin/true`, blocks
/// the module.
fn command_calls_modprobe_or_insmod(shell_words: &[&str]) -> bool {
    shell_words.iter().any(|word| word.ends_with("modprobe") || word.ends_with("insmod"))
}

#[cfg(test)]
mod tests {
    use super::{find_blocking_boot_option, find_blocking_modprobe_line};

    #[test]
    fn each_way_to_block_a_module_is_found() {
        let needed_modules = ["ip_gre".to_owned(), "gre".to_owned()];
        let blocks = |text| find_blocking_modprobe_line(text, &needed_modules, Some("ip_gre"));
        assert_eq!(blocks("blacklist ip-gre").unwrap(), "blacklist ip-gre");
        assert_eq!(blocks("#\ninstall gre \\\n/bin/true").unwrap(), "install gre");

        for harmless in [
            "# blacklist ip_gre",
            "blacklist gre",
            "install ip6_gre /bin/false",
            "install ip_gre /sbin/modprobe --ignore-install ip_gre",
        ] {
            assert_eq!(blocks(harmless), None, "{harmless}");
        }
        assert_eq!(find_blocking_modprobe_line("blacklist ip_gre", &needed_modules, None), None);

        let blocks = |line| find_blocking_boot_option(line, &needed_modules, Some("ip_gre"));
        assert_eq!(blocks("ro module_blacklist=a,gre"), Some("module_blacklist"));
        assert_eq!(blocks("modprobe.blacklist=ip_gre"), Some("modprobe.blacklist"));
        assert_eq!(blocks("modprobe.blacklist=gre quiet"), None);
    }
}
