//! Fabrics of hosts that are namespaces behind a router, each with its agent, controller and member.

mod backups;
mod faults;
mod give_back;
mod hangs;
mod joins;
mod layer2;
mod leaving;
mod lists;
mod managers;
mod member;
mod model;
mod names;
pub mod outage;
mod paths;
mod reach;
mod recovery;
mod revocation;
pub mod scene;
mod store_faults;
mod token;
mod traffic;
mod transports;
mod underlay;
mod upgrade;
mod view;
mod voters;
mod walls;
