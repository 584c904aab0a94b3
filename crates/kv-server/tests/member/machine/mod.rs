//! The state machine of a member: the same state of the same log, whatever the disk, checkpoints,
//! crashes and snapshots do meanwhile.

mod crash;
mod leases;
mod moves;
mod pieces;
mod same;
mod snapshot;
mod suite;
mod support;
