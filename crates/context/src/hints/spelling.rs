//! Suggestions for misspelt target names.

use super::complete;
use crate::Context;
use netpipe_base::{Error, Kind, Result};
use netpipe_spec::{Target, near_miss, shown};

/// A name without its digits: `web1` is a sibling of `web2`, not a typo.
fn letters(name: &str) -> String {
    name.chars().filter(|c| !c.is_ascii_digit()).collect()
}

/// An existing target whose name is close to that of a missing one.
pub fn target(ctx: &Context, target: &Target) -> Option<String> {
    let (kind, word) = match target {
        Target::Container(name) => ("", name.as_str()),
        Target::Netns(name) => ("netns:", name.as_str()),
        _ => return None,
    };
    let all = complete::targets(ctx);
    let namespace = format!("netns:{word}");
    if kind.is_empty() && all.contains(&namespace) {
        return Some(namespace);
    }
    let own = all.iter().filter_map(|name| match kind.is_empty() {
        true => (!name.contains([':', '/'])).then_some(name.as_str()),
        false => name.strip_prefix(kind),
    });
    // A much longer name is another container, not a typo: `shop-web-1` may outlive `web`.
    let alike =
        own.filter(|name| name.len().abs_diff(word.len()) <= 2 && letters(name) != letters(word));
    near_miss(word, alike).map(|near| format!("{kind}{near}"))
}

/// Refuses a missing, unrecorded target whose name is close to another's, because the user would
/// believe that the command had acted on that one. A target that is simply gone passes.
pub fn refuse_typo(ctx: &Context, name: &Target) -> Result<()> {
    match ctx.place(name, None) {
        Err(error) if matches!(error.kind(), Kind::NotFound | Kind::Unreachable) => {
            match target(ctx, name) {
                Some(near) => Err(unknown(name, &near)),
                None => Ok(()),
            }
        }
        _ => Ok(()),
    }
}

/// Like [`refuse_typo`], but also refuses a target that is simply gone.
pub fn refuse_unknown(ctx: &Context, name: &Target) -> Result<()> {
    refuse_typo(ctx, name)?;
    match ctx.place(name, None) {
        Err(error) if error.kind() == Kind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Suggests a similar name for a missing namespace. Engines' errors have their own suggestions.
pub fn explain(ctx: &Context, name: &Target, error: Error) -> Error {
    let is_missing = error.kind() == Kind::NotFound && matches!(name, Target::Netns(_));
    match target(ctx, name).filter(|_| is_missing) {
        Some(near) => error.hint_instead(format!("did you mean `{}`?", shown(&near))),
        None => error,
    }
}

fn unknown(name: &Target, near: &str) -> Error {
    Error::not_found(format!(
        "there is no `{name}`, and nothing is recorded of it"
    ))
    .hint(format!("did you mean `{}`?", shown(near)))
}
