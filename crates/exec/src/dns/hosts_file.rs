//! Edits the hosts(5) file that an engine has created for a container.

use std::io;
use std::net::IpAddr;
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crate::dns::resolv_conf;
use crate::dry_run;

/// Replaces the first address of each pair with the second address, keeping the names. Only lines
/// with a tab after the address, as engines write them, are changed.
pub fn rewrite_addresses(path: &Path, pairs: &[(IpAddr, IpAddr)]) -> io::Result<()> {
    let writable = true;
    let (file, before) = resolv_conf::open_and_read(path, writable)?;
    let after = replace_addresses_in_text(&before, pairs);
    if after == before || dry_run::is_enabled() {
        return Ok(());
    }

    // Write in place instead of replacing the file, because the engine has bind-mounted this inode.
    file.write_all_at(after.as_bytes(), 0)?;
    file.set_len(after.len() as u64)
}

fn replace_addresses_in_text(text: &str, pairs: &[(IpAddr, IpAddr)]) -> String {
    let rewrite_line = |line: &str| {
        let (address, names) = line.split_once('\t')?;
        let address: IpAddr = address.parse().ok()?;
        let (_, new) = pairs.iter().find(|(old, _)| *old == address)?;
        Some(format!("{new}\t{names}"))
    };
    let lines = text.split_inclusive('\n');
    lines.map(|line| rewrite_line(line).unwrap_or_else(|| line.into())).collect()
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_whole_addresses_are_replaced() {
        let pair = ([172, 18, 0, 2].into(), [10, 64, 0, 9].into());
        let text = super::replace_addresses_in_text("172.18.0.22\tdb\n172.18.0.2\tweb\n", &[pair]);
        assert_eq!(text, "172.18.0.22\tdb\n10.64.0.9\tweb\n");
    }
}
