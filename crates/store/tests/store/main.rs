//! Tests of the embedded store: etcd's semantics, with many processes, crashes and damaged files.
#![allow(clippy::unwrap_used, clippy::expect_used, clippy::panic, clippy::print_stderr)]

mod cache;
mod conformance;
mod crash;
mod damage;
mod dice;
mod disk;
mod history;
mod leases;
mod processes;

use netpipe_store::LocalKv;

#[test]
fn the_embedded_store_conforms() {
    let dir = tempfile::tempdir().unwrap();
    let count = std::cell::Cell::new(0);
    conformance::run_all_cases(|| {
        count.set(count.get() + 1);
        LocalKv::open(&dir.path().join(count.get().to_string())).unwrap()
    });
}
