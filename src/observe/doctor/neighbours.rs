//! Checks the kernel's tables of ARP and neighbour discovery. All namespaces share each, so containers
//! that talk to many others fill them, and then packets are dropped.

use super::{Check, Status};

pub fn examine() -> Vec<Check> {
    let of = |(family, file)| {
        let text = std::fs::read_to_string(format!("/proc/net/stat/{file}"));
        check(family, &text.ok()?)
    };
    let tables = [("ipv4", "arp_cache"), ("ipv6", "ndisc_cache")];
    tables.into_iter().filter_map(of).collect()
}

/// The statistics have a line of names, and one of hexadecimal numbers for each processor.
fn check(family: &str, statistics: &str) -> Option<Check> {
    let mut lines = statistics.lines().map(str::split_whitespace);
    let column = lines.next()?.position(|name| name == "table_fulls")?;
    let counts = lines.filter_map(|mut line| u64::from_str_radix(line.nth(column)?, 16).ok());
    let full = Some(counts.sum::<u64>()).filter(|full| *full > 0)?;
    let detail = format!("the table of {family} has been full {full} times since the boot");
    let fix = format!("sysctl -w net.{family}.neigh.default.gc_thresh3=16384, or more");
    Some(Check::new("neighbours", Status::Warn, detail).fix(fix))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_table_that_has_overflowed_is_named_with_its_setting() {
        let table = |fulls: [&str; 2]| {
            let [one, other] = fulls;
            format!("entries  allocs table_fulls\n00000400 00000abc {one}\n00000400 1 {other}\n")
        };
        assert_eq!(check("ipv4", &table(["00000000"; 2])), None);
        let found = check("ipv6", &table(["00000010", "00000001"])).unwrap();
        assert!(found.detail.contains("full 17 times"), "{found:?}");
        let setting = "net.ipv6.neigh.default.gc_thresh3";
        assert!(found.fix.unwrap().contains(setting));
    }
}
