//! Docker Compose itself, with netpipe as a sidecar whose hooks wire the services, and as a
//! provider of what they are wired to. The projects of examples/compose/provider are run as they are.
//!
//! `scripts/fetch compose` downloads Compose and `scripts/test` names it in NETPIPE_TEST_COMPOSE; without
//! it these tests fail.

mod dhcp;
mod files;
pub mod gre;
mod lamp;
pub mod project;
mod provider;
mod sidecar;
mod vlan;
