//! The name that a container asks for its interface. Docker tells it when it creates the endpoint,
//! and wants the answer in its next call, which another run of the agent may get.

use std::fs;
use std::os::unix::fs::symlink;
use std::path::PathBuf;

use crate::error::{Context as _, Error, Result};
use crate::ops::Context;
use crate::ops::context::links;
use crate::ops::docker::network as networks;
use crate::resolve::{Place, Wait};
use crate::spec::IfName;

/// A symbolic link in the state directory, whose text is the name.
fn note(ctx: &Context, endpoint: &str) -> Result<PathBuf> {
    let link = networks::link_of(endpoint)?;
    Ok(ctx.state_dir.join(format!("docker-{link}")))
}

pub(super) fn keep(ctx: &Context, endpoint: &str, prefix: &str) -> Result<()> {
    let file = note(ctx, endpoint)?;
    symlink(format!("{prefix}0"), &file).or_failed(|| format!("cannot write `{}`", file.display()))
}

/// Returns the name that was kept, and forgets it.
pub(super) fn take(ctx: &Context, endpoint: &str) -> Option<IfName> {
    let file = note(ctx, endpoint).ok()?;
    let name = fs::read_link(&file).ok()?;
    let _ = fs::remove_file(file);
    name.to_str()?.parse().ok()
}

/// Refuses a name that the container has already, for Docker would count on without a word.
pub(super) fn refuse_taken(sandbox: &str, name: &IfName) -> Result<()> {
    let found = sandbox.parse().and_then(|sandbox| {
        let place = Place::in_sandbox(&sandbox, &sandbox, &Wait::default())?;
        links::find(&mut place.netlink()?, name)
    });
    match found {
        Ok(Some(_)) => Err(Error::conflict(format!(
            "the container has an interface `{name}` already"
        ))
        .hint("give an `interface_name` that Docker does not use itself, such as `lan0`")),
        // The agent may not see Docker's mounts.
        _ => Ok(()),
    }
}
