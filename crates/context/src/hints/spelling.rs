//! Catches typos in the names of targets.
//!
//! Some commands succeed when their target does not exist, so after a typo the user would believe
//! that the command had acted. A missing name that resembles an existing one is therefore an error.

use super::completion;
use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_containers::list::select_names_of_service;
use netpipe_spec::{Target, escape_and_truncate, find_similar_name};

fn strip_digits(name: &str) -> String {
    name.chars().filter(|c| !c.is_ascii_digit()).collect()
}

/// Returns an existing target whose name is similar to that of the missing `target`. For a missing
/// container, a namespace of the same name comes first, and a container of the Compose service
/// of that name replaces a merely similar one.
pub fn find_similar_target(ctx: &Context, target: &Target) -> Option<String> {
    let (prefix, typed) = match target {
        Target::Container(name) => ("", name.as_str()),
        Target::Netns(name) => ("netns:", name.as_str()),
        _ => return None,
    };

    let existing = completion::list_container_and_netns_names(ctx);
    let namespace = format!("netns:{typed}");
    if prefix.is_empty() && existing.contains(&namespace) {
        return Some(namespace);
    }

    // Compare like with like. In the list, a namespace has the prefix `netns:`, and a container's
    // name has neither `:` nor `/`.
    let same_kind = existing.iter().filter_map(|name| {
        if prefix.is_empty() {
            (!name.contains([':', '/'])).then_some(name.as_str())
        } else {
            name.strip_prefix(prefix)
        }
    });

    // Ignore names of very different length: `shop-web-1` is another container, not a typo of
    // `web`. Also ignore names that differ only in digits.
    let candidates = same_kind.filter(|name| {
        name.len().abs_diff(typed.len()) <= 2 && strip_digits(name) != strip_digits(typed)
    });
    let similar = find_similar_name(typed, candidates)?;
    if prefix.is_empty()
        && let Some(containers) = list_containers_of_compose_service(ctx, typed)
    {
        // Several containers may be those of several projects, and none is a better guess.
        match containers.as_slice() {
            [] => {}
            [container] => return Some(container.clone()),
            _ => return Some(format!("PROJECT-{typed}-1")),
        }
    }
    Some(format!("{prefix}{similar}"))
}

fn list_containers_of_compose_service(ctx: &Context, service: &str) -> Option<Vec<String>> {
    let containers = ctx.connect_engine().ok()?.try_list_containers(&ctx.interrupt)?;
    Some(select_names_of_service(&containers, service).into_iter().map(String::from).collect())
}

/// Fails if a target is missing and its name is similar to an existing target's, because the user
/// would believe that the command had acted on the existing one. Any other missing target is
/// accepted.
pub fn reject_misspelled_target(ctx: &Context, name: &Target) -> Result<()> {
    match ctx.resolve_target(name, None) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable) => {
            match find_similar_target(ctx, name) {
                Some(similar) => Err(misspelled_target_error(name, &similar)),
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

pub fn reject_unknown_target(ctx: &Context, name: &Target) -> Result<()> {
    reject_misspelled_target(ctx, name)?;
    match ctx.resolve_target(name, None) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Suggests a similar name for a missing namespace. Errors from container engines already have
/// their own suggestions.
pub fn add_similar_netns_hint(ctx: &Context, name: &Target, error: Error) -> Error {
    let is_missing = error.kind() == ErrorKind::NotFound && matches!(name, Target::Netns(_));
    if !is_missing {
        return error;
    }
    match find_similar_target(ctx, name) {
        Some(similar) => {
            error.replace_hints(format!("did you mean `{}`?", escape_and_truncate(&similar)))
        }
        None => error,
    }
}

pub fn misspelled_target_error(name: &Target, similar: &str) -> Error {
    let message = match name {
        Target::Netns(name) => format!("no such namespace: {name}"),
        _ => format!("no such container: {name}"),
    };
    Error::not_found(message).with_hint(format!("did you mean `{}`?", escape_and_truncate(similar)))
}
