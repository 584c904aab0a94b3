//! Finds out which relays, and which hosts in its own LAN, a host behind NAT can reach directly.
//! The kernel sends no event when that changes, so they are pinged through the WireGuard tunnel.

use std::collections::BTreeSet;
use std::path::Path;
use std::time::{Duration, Instant};

use netpipe_base::{Result, ResultExt as _};
use netpipe_context::records::membership::FabricMembership;
use netpipe_lookup::router;
use netpipe_plan::router::names;
use netpipe_registry::fabric::{FabricHosts, VtepRecord};
use netpipe_sys::store_id;
use netpipe_tenants::hub::wireguard_sync;

pub const PING_INTERVAL: Duration = Duration::from_secs(4);

#[derive(Default)]
pub struct NatPeerProber {
    /// When the last round of pings ended.
    last_round: Option<Instant>,
    /// The numbers of the hosts that did not respond in the last round.
    missed: BTreeSet<u16>,
    reachable: BTreeSet<u16>,
}

impl NatPeerProber {
    /// Pings this host's monitored WireGuard peers, and returns the host numbers of the reachable
    /// ones. Returns none if this host is not behind NAT.
    ///
    /// `stored` is this host's record, with the hosts that it reached before. Each change reroutes
    /// traffic, so a host is dropped only after it misses two rounds of pings.
    pub fn refresh_reachable_hosts(
        &mut self,
        state_dir: &Path,
        membership: &FabricMembership,
        hosts: &FabricHosts,
        stored: &VtepRecord,
    ) -> Result<BTreeSet<u16>> {
        if !membership.behind_nat {
            return Ok(BTreeSet::new());
        }
        if self.last_round.is_some_and(|at| at.elapsed() < PING_INTERVAL) {
            return Ok(self.reachable.clone());
        }

        let mut watched = netpipe_tenants::hub::wireguard_peers::build_desired_peers(
            &membership.overlay_config(),
            hosts,
        );
        watched.retain(|_, peer| peer.is_watched);

        let id = store_id::read(state_dir).or_fail_with(|| "cannot read the store's id".into())?;
        let hub = match id {
            Some(id) => router::open_named_netns_if_exists(&names::fabric_hub_netns_name(id))?,
            None => None,
        };
        let responding =
            hub.map(|hub| wireguard_sync::ping_peers_in_tunnel_without_relay(&hub, &watched));
        let responding = responding.transpose()?.unwrap_or_default();

        let missed =
            BTreeSet::from_iter(watched.into_keys().filter(|number| !responding.contains(number)));
        // A host that was reachable stays so if this is the first round that it has missed.
        let spared = missed
            .difference(&self.missed)
            .filter(|number| stored.reachable_hosts.contains(number));
        self.reachable = spared.copied().chain(responding).collect();
        self.missed = missed;
        self.last_round = Some(Instant::now());
        Ok(self.reachable.clone())
    }
}
