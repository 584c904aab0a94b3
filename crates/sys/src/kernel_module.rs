//! Kernel modules, read-only: which one would be loaded for a kind of link.

use std::fs;

/// The module that the kernel would load to make a link of that kind, if it is there and
/// not loaded yet (`rtnl_newlink` asks for `rtnl-link-KIND`; modules.alias of depmod(8)
/// tells which that is). None where it is loaded or built in, or there is none.
pub fn find_unloaded_for_link_kind(kind: &str) -> Option<String> {
    let module = find_module_for_link_kind(&read_depmod_index("alias")?, kind)?.to_owned();
    (!is_in_proc_modules(&read_proc_modules(), &module)).then_some(module)
}

/// The same by the module's own name, which is how the kernel asks for a queueing discipline
/// (`sch_KIND`, and since 6.8 by the alias `net-sch-KIND`, which that has).
pub fn is_installed_but_unloaded(module: &str) -> bool {
    read_depmod_index("dep").is_some_and(|all| is_in_modules_dep(&all, module))
        && !is_in_proc_modules(&read_proc_modules(), module)
}

/// A module, and those that it needs and that are not loaded yet.
pub fn list_unloaded_with_deps(module: &str) -> Vec<String> {
    let all = read_depmod_index("dep").unwrap_or_default();
    let loaded = read_proc_modules();
    let line = all.lines().find(|line| is_in_modules_dep(line, module));
    let paths = line.unwrap_or(module).split_ascii_whitespace();
    let names = paths.filter_map(|path| path.rsplit('/').next()?.split('.').next());
    let names = names.map(|name| name.replace('-', "_"));
    names
        .filter(|name| !is_in_proc_modules(&loaded, name))
        .collect()
}

/// One of the lists that depmod(8) made for this kernel.
fn read_depmod_index(list: &str) -> Option<String> {
    let release = fs::read_to_string("/proc/sys/kernel/osrelease").ok()?;
    let path = format!("/lib/modules/{}/modules.{list}", release.trim_end());
    fs::read_to_string(path).ok()
}

fn read_proc_modules() -> String {
    fs::read_to_string("/proc/modules").unwrap_or_default()
}

/// Whether a line of modules.dep is about that module: `kernel/net/sched/sch_tbf.ko.xz: …`.
fn is_in_modules_dep(all: &str, module: &str) -> bool {
    let paths = all.lines().filter_map(|line| line.split(':').next());
    let mut files = paths.filter_map(|path| path.rsplit('/').next());
    files.any(|file| file.split('.').next() == Some(module))
}

fn find_module_for_link_kind<'a>(aliases: &'a str, kind: &str) -> Option<&'a str> {
    aliases.lines().find_map(|line| {
        let mut words = line.split_ascii_whitespace();
        let alias = words.nth(1)?;
        (alias.strip_prefix("rtnl-link-")? == kind).then(|| words.next())?
    })
}

fn is_in_proc_modules(modules: &str, module: &str) -> bool {
    let mut names = modules.lines().map(|line| line.split(' ').next());
    names.any(|name| name == Some(module))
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
    fn a_module_is_there_by_its_files_whole_name() {
        let all = "kernel/net/sched/sch_netem.ko.xz: kernel/lib/sch_red.ko.xz\n\
                   kernel/net/sched/sch_tbf.ko:\n";
        assert!(is_in_modules_dep(all, "sch_netem") && is_in_modules_dep(all, "sch_tbf"));
        assert!(
            !is_in_modules_dep(all, "sch_red")
                && !is_in_modules_dep(all, "netem")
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
