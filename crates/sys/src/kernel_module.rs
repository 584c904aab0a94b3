//! Finds out which kernel module a link kind needs, and whether that module is loaded. Loads
//! nothing.
//!
//! Loading has visible effects: `ip_gre`, for example, creates a device `gre0` in each namespace.

use std::fs;

/// Returns the module that the kernel would load to create a link of this kind, or `None` if the
/// module is already loaded, built in or not installed. The kernel requests the alias
/// `rtnl-link-KIND` (`rtnl_newlink`), which depmod(8) lists in modules.alias.
pub fn find_unloaded_for_link_kind(kind: &str) -> Option<String> {
    let module = find_module_for_link_kind(&read_depmod_index("alias")?, kind)?.to_owned();
    (!is_in_proc_modules(&read_proc_modules(), &module)).then_some(module)
}

/// Returns whether the module with this name is installed but not loaded. For example, a queueing
/// discipline of kind `KIND` is in the module `sch_KIND`. Older kernels request it by that name,
/// and newer ones by the alias `net-sch-KIND`.
pub fn is_installed_but_unloaded(module: &str) -> bool {
    read_depmod_index("dep").is_some_and(|modules_dep| is_in_modules_dep(&modules_dep, module))
        && !is_in_proc_modules(&read_proc_modules(), module)
}

/// Returns the names of `module` and its dependencies, omitting modules that are already loaded.
pub fn list_unloaded_with_deps(module: &str) -> Vec<String> {
    let modules_dep = read_depmod_index("dep").unwrap_or_default();
    let loaded = read_proc_modules();

    // A line of modules.dep lists the path of a module, and then the paths of its dependencies. A
    // module without a line is treated as having no dependencies.
    find_modules_dep_line(&modules_dep, module)
        .unwrap_or(module)
        .split_ascii_whitespace()
        .filter_map(module_file_stem)
        // A module's file name may have dashes where `/proc/modules` shows underscores.
        .map(|name| name.replace('-', "_"))
        .filter(|name| !is_in_proc_modules(&loaded, name))
        .collect()
}

/// Reads the running kernel's `modules.<suffix>` index, which depmod(8) generates.
fn read_depmod_index(suffix: &str) -> Option<String> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").ok()?;
    let path = format!("/lib/modules/{}/modules.{suffix}", release.trim_end());
    fs::read_to_string(path).ok()
}

fn read_proc_modules() -> String {
    fs::read_to_string("/proc/modules").unwrap_or_default()
}

/// Returns whether the modules.dep text has a line for `module`, such as
/// `kernel/net/sched/sch_tbf.ko.xz: …`.
fn is_in_modules_dep(modules_dep: &str, module: &str) -> bool {
    find_modules_dep_line(modules_dep, module).is_some()
}

fn find_modules_dep_line<'a>(modules_dep: &'a str, module: &str) -> Option<&'a str> {
    modules_dep.lines().find(|line| {
        let path = line.split(':').next();
        path.and_then(module_file_stem) == Some(module)
    })
}

/// Returns `sch_tbf` for `kernel/net/sched/sch_tbf.ko.xz`.
fn module_file_stem(path: &str) -> Option<&str> {
    let file_name = path.rsplit('/').next()?;
    file_name.split('.').next()
}

/// Searches the text of modules.alias, whose lines have the form `alias ALIAS MODULE`.
fn find_module_for_link_kind<'a>(aliases: &'a str, kind: &str) -> Option<&'a str> {
    aliases.lines().find_map(|line| {
        let mut words = line.split_ascii_whitespace();
        let alias = words.nth(1)?;
        if alias.strip_prefix("rtnl-link-")? == kind { words.next() } else { None }
    })
}

fn is_in_proc_modules(modules: &str, module: &str) -> bool {
    modules.lines().any(|line| line.split(' ').next() == Some(module))
}

#[cfg(test)]
mod tests {
    use super::{find_module_for_link_kind, is_in_modules_dep, is_in_proc_modules};

    #[test]
    fn a_kind_is_found_by_its_whole_alias() {
        let aliases = "# Aliases\nalias rtnl-link-gretap ip_gre\nalias rtnl-link-gre ip_gre\n\
                       alias rtnl-link-vlan 8021q\nalias fs-ext4 ext4\n";
        assert_eq!(find_module_for_link_kind(aliases, "gre"), Some("ip_gre"));
        assert_eq!(find_module_for_link_kind(aliases, "vlan"), Some("8021q"));
        assert_eq!(find_module_for_link_kind(aliases, "macvlan"), None);
        assert_eq!(find_module_for_link_kind(aliases, "ext4"), None);
    }

    #[test]
    fn an_installed_module_is_found_by_its_whole_file_name() {
        let modules_dep = "kernel/net/sched/sch_netem.ko.xz: kernel/lib/sch_red.ko.xz\n\
                   kernel/net/sched/sch_tbf.ko:\n";
        assert!(
            is_in_modules_dep(modules_dep, "sch_netem")
                && is_in_modules_dep(modules_dep, "sch_tbf")
        );
        assert!(
            !is_in_modules_dep(modules_dep, "sch_red")
                && !is_in_modules_dep(modules_dep, "netem")
                && !is_in_modules_dep("", "sch_tbf")
        );
    }

    #[test]
    fn a_module_is_loaded_by_its_whole_name() {
        let modules = "ip6_gre 1 0 - Live 0x0\nveth 2 0 - Live 0x0\n";
        assert!(is_in_proc_modules(modules, "veth"));
        assert!(!is_in_proc_modules(modules, "gre"));
        assert!(!is_in_proc_modules("", "veth"));
    }
}
