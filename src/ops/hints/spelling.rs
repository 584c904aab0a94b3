//! Names that nothing has, and those that people mean by them.

use super::complete;
use crate::error::{Error, Kind, Result};
use crate::ops::Context;
use crate::spec::{Target, near_miss, shown};

/// Without its digits: `web1` is no typing error for `web2`, which is its sibling.
fn letters(name: &str) -> String {
    name.chars().filter(|c| !c.is_ascii_digit()).collect()
}

/// The target whose name is nearly that of one which is not there.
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
    // A longer name that has it as a part is another one: `shop-web-1` may outlive `web`.
    let alike =
        own.filter(|name| name.len().abs_diff(word.len()) <= 2 && letters(name) != letters(word));
    near_miss(word, alike).map(|near| format!("{kind}{near}"))
}

/// Refuses a target that is not there, of which nothing is recorded, and whose name is nearly that
/// of another: whoever wrote it would take the other for done. One that is simply gone is none.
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

/// The same, and refuses one that is simply gone.
pub fn refuse_unknown(ctx: &Context, name: &Target) -> Result<()> {
    refuse_typo(ctx, name)?;
    match ctx.place(name, None) {
        Err(error) if error.kind() == Kind::NotFound => Err(error),
        _ => Ok(()),
    }
}

/// Names the namespace that is meant by one that is not there. An engine does so itself.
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
