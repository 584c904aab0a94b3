//! The commands that observe a host: `stats`, `top`, `metrics` and `trace`.

mod foreign_names;
mod metrics;
mod stats;
mod status;
mod tenants;
mod top;
mod trace;
mod tunnels;
mod vlans;
