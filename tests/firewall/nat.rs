//! The rules that let subnets behind NAT pass a FORWARD chain whose policy drops.

use netpipe::sys::firewall::{
    Backend, Direction, NatFlow, add_all, missing_for_nat, new_among, owned, owned_for_nat,
    owned_for_routes, remove_all,
};

use crate::host::{assert_pings, docker_chains, on_a_new_host, programs, routed, sh, shell};

fn flows() -> Vec<NatFlow> {
    let both = |(link, subnet): (&str, &str)| {
        Direction::BOTH.map(|direction| NatFlow {
            link: link.to_owned(),
            subnet: subnet.parse().unwrap(),
            direction,
        })
    };
    let all = [
        ("npr*", "10.1.0.0/18"),
        ("npr7", "fd01::/64"),
        ("br0", "10.7.0.0/24"),
    ];
    all.into_iter().flat_map(both).collect()
}

fn round(backend: Backend) {
    let (near, _far) = (routed("npr7", 1), routed("out0", 2));
    let reach = |expected| assert_pings(&near, &["10.2.0.2", "fd02::2"], expected);
    let missing = || missing_for_nat(&flows()).unwrap();
    assert_eq!(missing(), []);
    docker_chains(backend);
    reach(false);
    let rules = missing();
    assert_eq!((rules.len(), &new_among(&rules).unwrap()), (6, &rules));
    add_all(&rules).unwrap();
    reach(true);

    let [v4, v6] = programs(backend);
    let own = "-s 10.1.0.0/18 -i npr+ -m comment --comment \"netpipe:nat:10.1.0.0/18\" -j ACCEPT";
    assert!(sh(&format!("{v4} -w 10 -S FORWARD")).contains(own));
    for program in [v4, v6] {
        shell(&format!(
            r#"saved=$({program}-save); echo "$saved" | {program}-restore -w 10"#
        ));
    }
    assert_eq!((missing(), &owned_for_nat().unwrap()), (vec![], &rules));
    assert!(owned(None).unwrap().is_empty() && owned_for_routes(None).unwrap().is_empty());

    // A later drop for other links is not in the way; one for these must come first.
    sh(&format!("{v4} -w 10 -A FORWARD -i eth+ -o eth+ -j DROP"));
    assert_eq!(missing(), []);
    sh(&format!("{v4} -w 10 -A FORWARD -i npr7 -o out0 -j DROP"));
    sh(&format!("{v6} -w 10 -A FORWARD -i np+ -o out0 -j DROP"));
    let misplaced = missing();
    assert_eq!(
        (misplaced.len(), new_among(&misplaced).unwrap()),
        (2, vec![])
    );
    add_all(&misplaced).unwrap();
    assert_eq!((missing(), &owned_for_nat().unwrap()), (vec![], &rules));
    reach(false);
    remove_all(&rules).unwrap();
    assert_eq!(owned_for_nat().unwrap(), []);

    let mut bad = flows();
    bad[0].link = "-j".into();
    assert!(missing_for_nat(&bad).is_err());
}

#[test]
fn on_nf_tables() {
    on_a_new_host(|| round(Backend::Nft));
}

#[test]
fn on_legacy_tables() {
    on_a_new_host(|| round(Backend::Legacy));
}
