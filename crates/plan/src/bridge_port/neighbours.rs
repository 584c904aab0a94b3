//! Plans how a NIC's permanent and proxy neighbour entries follow its addresses.

use super::{NamedLink, NicPortSnapshot, filter_by_link};
use crate::{HostIpConfigStep, Step};
use netpipe_sys::link::Link;
use netpipe_sys::raw_ip_config::StaticNeighbour;

impl NicPortSnapshot {
    pub fn neighbours_on_link(&self, link: Option<&Link>) -> Vec<&StaticNeighbour> {
        filter_by_link(link, &self.neighbours)
    }

    pub(super) fn find_neighbour(
        &self,
        link: Option<&Link>,
        needle: &StaticNeighbour,
    ) -> Option<StaticNeighbour> {
        let mut neighbours = self.neighbours_on_link(link).into_iter();
        neighbours.find(|neighbour| neighbour.is_same(needle)).copied()
    }
}

/// Plans giving `to` the recorded entries that it lacks, each with the MAC that it has on `from` by now.
pub(super) fn plan_copying_static_neighbours(
    recorded: &[StaticNeighbour],
    snapshot: &NicPortSnapshot,
    from: NamedLink<'_>,
    to: NamedLink<'_>,
) -> Vec<Step> {
    let mut steps = Vec::new();
    for entry in recorded {
        if to.link.is_some() && snapshot.find_neighbour(to.link, entry).is_none() {
            let dev = to.name.clone();
            let neighbour = snapshot.find_neighbour(from.link, entry).unwrap_or(*entry);
            steps.push(Step::Lan(HostIpConfigStep::AddNeighbour { dev, neighbour }));
        }
    }
    steps
}

/// The kernel would drop the entries with the link's last address, but then a rollback would not restore them.
pub(super) fn plan_deleting_static_neighbours(
    recorded: &[StaticNeighbour],
    snapshot: &NicPortSnapshot,
    from: NamedLink<'_>,
) -> Vec<Step> {
    let present = recorded.iter().filter_map(|entry| snapshot.find_neighbour(from.link, entry));
    let to_step = |neighbour| {
        let dev = from.name.clone();
        Step::Lan(HostIpConfigStep::DelNeighbour { dev, neighbour })
    };
    present.map(to_step).collect()
}
