//! Tests of the state machine: a given log must always produce one state, despite disk faults,
//! checkpoints, crashes and snapshots.

mod crash;
mod leases;
mod moves;
mod pieces;
mod same;
mod snapshot;
mod suite;
mod support;
