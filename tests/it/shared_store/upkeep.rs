//! A store over the years: its history grows, and its certificates expire.

use super::{RELEASES, Scene};
use crate::checkout::require_env_var;
use crate::docs::scenes::run_page_script;
use crate::support::needs;

#[test]
fn a_full_store_is_reported_and_no_worse_than_a_dead_one() {
    require_env_var("NETPIPE_TEST_ETCD35");
    run_page_script("store-full.sh");
}

#[test]
fn a_new_member_drops_its_history_before_it_is_full() {
    run_page_script("store-retention.sh");
}

#[test]
fn fabric_store_keeps_working_after_ten_quotas_of_history() {
    if needs("vxlan") && needs("nftables") {
        run_page_script("store-history.sh");
    }
}

#[test]
fn three_managers_keep_working_after_366_and_800_days() {
    if needs("vxlan") && needs("nftables") {
        run_page_script("store-years.sh");
    }
}

#[test]
fn member_moves_to_a_new_address() {
    run_page_script("store-renumbering.sh");
}

#[test]
fn status_warns_before_certificates_expire() {
    run_page_script("store-certificates.sh");
}

#[test]
fn a_fabric_follows_the_renewed_certificate_of_its_etcd() {
    require_env_var("NETPIPE_TEST_ETCD35");
    if needs("vxlan") && needs("nftables") {
        run_page_script("store-renewal.sh");
    }
}

#[test]
fn kv_status_counts_permission_denied_as_a_response() {
    for &program in RELEASES {
        let scene = Scene::new(program, 1);
        for line in [
            "user add root:secret",
            "user grant-role root root",
            "user add host:secret",
            "auth enable",
        ] {
            scene.etcdctl(line);
        }
        let run = scene.netpipe(1, "kv status --user host:secret --command-timeout 30s").status(0);
        assert!(!run.out.contains("answer"), "{}", run.out);
    }
}
