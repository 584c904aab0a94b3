//! Suggestions for misspelt target names.

use super::completion;
use crate::Context;
use netpipe_base::{Error, ErrorKind, Result};
use netpipe_spec::{Target, escape_and_truncate, find_similar_name};

/// A name without its digits: `web1` is a sibling of `web2`, not a typo.
fn strip_digits(name: &str) -> String {
    name.chars().filter(|c| !c.is_ascii_digit()).collect()
}

/// An existing target whose name is close to that of a missing one.
pub fn find_similar_target(ctx: &Context, target: &Target) -> Option<String> {
    let (kind, word) = match target {
        Target::Container(name) => ("", name.as_str()),
        Target::Netns(name) => ("netns:", name.as_str()),
        _ => return None,
    };
    let all = completion::list_container_and_netns_names(ctx);
    let namespace = format!("netns:{word}");
    if kind.is_empty() && all.contains(&namespace) {
        return Some(namespace);
    }
    let own = all.iter().filter_map(|name| {
        if kind.is_empty() {
            (!name.contains([':', '/'])).then_some(name.as_str())
        } else {
            name.strip_prefix(kind)
        }
    });
    // A much longer name is another container, not a typo: `shop-web-1` may outlive `web`.
    let alike = own.filter(|name| {
        name.len().abs_diff(word.len()) <= 2 && strip_digits(name) != strip_digits(word)
    });
    find_similar_name(word, alike).map(|near| format!("{kind}{near}"))
}

/// Refuses a missing, unrecorded target whose name is close to another's, because the user would
/// believe that the command had acted on that one. A target that is simply gone passes.
pub fn reject_misspelled_target(ctx: &Context, name: &Target) -> Result<()> {
    match ctx.resolve_target(name, None) {
        Err(error) if matches!(error.kind(), ErrorKind::NotFound | ErrorKind::Unreachable) => {
            match find_similar_target(ctx, name) {
                Some(near) => Err(misspelled_target_error(name, &near)),
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

/// Like [`reject_misspelled_target`], but also refuses a target that is simply gone.
pub fn reject_unknown_target(ctx: &Context, name: &Target) -> Result<()> {
    reject_misspelled_target(ctx, name)?;
    match ctx.resolve_target(name, None) {
        Err(error) if error.kind() == ErrorKind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Suggests a similar name for a missing namespace. Engines' errors have their own suggestions.
pub fn add_similar_netns_hint(ctx: &Context, name: &Target, error: Error) -> Error {
    let is_missing = error.kind() == ErrorKind::NotFound && matches!(name, Target::Netns(_));
    match find_similar_target(ctx, name).filter(|_| is_missing) {
        Some(near) => {
            error.replace_hints(format!("did you mean `{}`?", escape_and_truncate(&near)))
        }
        None => error,
    }
}

fn misspelled_target_error(name: &Target, near: &str) -> Error {
    Error::not_found(format!(
        "there is no `{name}`, and nothing is recorded of it"
    ))
    .with_hint(format!("did you mean `{}`?", escape_and_truncate(near)))
}
