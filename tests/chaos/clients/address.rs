//! A client that reserves addresses through netpipe's registry, as `netpipe ip reserve` and
//! `netpipe ip release` do.

use std::net::{IpAddr, Ipv4Addr};
use std::sync::Arc;
use std::time::Duration;

use netpipe_registry::Registry;
use netpipe_spec::NetworkName;
use netpipe_store::etcd::{EtcdKv, KvClientConfig};

use super::SharedRunState;
use crate::history::ReservationAttempt;

/// How many addresses the clients compete for.
const ADDRESSES: u8 = 6;

/// A key that each change also writes, so that one whose response is lost can be looked up.
const MARK: &str = "/netpipe/v1/mark/chaos";

/// Runs until the run ends. It blocks, so it needs its own thread.
pub fn run(stage: &Arc<SharedRunState>, client: usize) {
    let mut rng = stage.rng(client);
    let network: NetworkName = "chaos".parse().unwrap();
    let mut number = 0;
    let mut members = stage.urls.clone();
    members.rotate_left(client % stage.urls.len());
    let access = KvClientConfig::parse_endpoints(&members.join(",")).unwrap();
    let Some(store) = open(stage, &access) else {
        return;
    };
    let mut claims = Vec::new();
    while !stage.is_over() {
        number += 1;
        let ip = IpAddr::from(Ipv4Addr::new(10, 9, 0, 1 + rng.u8(0..ADDRESSES)));
        let mut claim = ReservationAttempt {
            address: ip.to_string(),
            note: format!("{client}-{number}"),
            refused: false,
            from: None,
            until: None,
            freed: false,
        };
        let taken =
            Registry::new(&store, "chaos").reserve_address_if_free(&network, ip, Some(&claim.note));
        claim.refused = matches!(taken, Ok(false));
        if matches!(taken, Ok(true)) {
            claim.from = Some(stage.now());
            wait(&mut rng, 300);
            claim.until = Some(stage.now());
            let freed = Registry::new(&store, "chaos").free_reservation(&network, ip);
            claim.freed = matches!(freed, Ok(Ok(true)));
        }
        claims.push(claim);
        wait(&mut rng, 100);
    }
    stage.history().claims.extend(claims);
}

/// Connects, as soon as a member answers.
fn open(stage: &SharedRunState, access: &KvClientConfig) -> Option<EtcdKv> {
    while !stage.is_over() {
        if let Ok(store) = EtcdKv::open(access) {
            return Some(store.with_txn_commit_marker_key(MARK));
        }
    }
    None
}

fn wait(rng: &mut fastrand::Rng, longest: u64) {
    std::thread::sleep(Duration::from_millis(rng.u64(0..=longest)));
}
