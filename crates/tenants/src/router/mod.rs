//! A tenant's router: its namespace, links, routes and own table.

pub mod compare;
pub mod leg;
pub mod limit;
pub mod neighbours;
pub mod pair;
pub mod rules;
pub mod wanted;
