//! The note of what NAT has changed on links that are not its own, so that it can be put back.
//!
//! No record could say that: it depends on how the host was found, and ends with the boot. The file stays
//! while this host has NAT, so that other commands know without reading the networks.
//!
//! A switch that direct routes need too is noted here, whoever turned it on. Removing a route leaves it alone,
//! and it stays noted until neither needs it.

use std::collections::{BTreeMap, BTreeSet};
use std::path::PathBuf;

use ipnetwork::IpNetwork;
use serde::{Deserialize, Serialize};

use netpipe_base::file::{self, Durability, FileMode};
use netpipe_base::{Result, ResultExt as _};
use netpipe_context::Context;
use netpipe_exec::dry_run;
use netpipe_spec::{IfName, Sysctl};

#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct NatUndoState {
    /// The boot, and the cookie of the host's network namespace.
    made_in: (String, u64),
    /// The gateways that bridges did not have.
    pub addresses: BTreeSet<(IfName, IpNetwork)>,
    /// The sysctls that were 0, each with its link.
    pub switches: BTreeMap<String, IfName>,
    /// The earlier values, on a kernel that forwards IPv6 on all links or on none.
    pub ipv6: Vec<Sysctl>,
}

fn state_file_path(ctx: &Context) -> PathBuf {
    ctx.state_dir.join("nat")
}

pub fn state_file_exists(ctx: &Context) -> bool {
    state_file_path(ctx).exists()
}

impl NatUndoState {
    /// A note that is of another boot, or that a power cut has torn, counts as empty.
    pub fn read(ctx: &Context) -> Result<Option<Self>> {
        let path = state_file_path(ctx);
        let Some(text) =
            file::none_if_not_found(std::fs::read(&path)).or_file_error("read", &path)?
        else {
            return Ok(None);
        };
        let empty = Self::empty(ctx)?;
        let found = serde_json::from_slice::<Self>(&text).ok();
        Ok(Some(
            found
                .filter(|one| one.made_in == empty.made_in)
                .unwrap_or(empty),
        ))
    }

    pub fn empty(ctx: &Context) -> Result<Self> {
        let made_in = (ctx.boot_id()?.to_owned(), ctx.host_cookie);
        Ok(Self {
            made_in,
            ..Self::default()
        })
    }

    /// Both notes together, for the time in which the host is between them.
    pub fn merged_with(&self, other: &Self) -> Self {
        let mut both = self.clone();
        both.addresses.extend(other.addresses.iter().cloned());
        both.switches.extend(other.switches.clone());
        if both.ipv6.is_empty() {
            both.ipv6.clone_from(&other.ipv6);
        }
        both
    }

    /// Replaces the note, or removes it.
    pub fn write_or_remove(ctx: &Context, note: Option<&Self>) -> Result<()> {
        let path = state_file_path(ctx);
        match note {
            _ if dry_run::is_enabled() => Ok(()),
            Some(note) => {
                let text = serde_json::to_vec(note).or_file_error("write", &path)?;
                file::write_atomically(&path, &text, FileMode::Public, Durability::Unsynced)
            }
            None => file::remove_if_exists(&path),
        }
    }
}
