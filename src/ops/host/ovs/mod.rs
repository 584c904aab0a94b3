//! Bridges and tunnels of Open vSwitch.

pub mod bridge;
pub mod owner;
pub mod tunnel;
