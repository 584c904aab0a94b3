//! Finds out what Compose does not tell a provider: whether it is a dry run, and whether it runs on the host.

use std::path::Path;

use netpipe_base::{Error, Result};
use netpipe_containers::compose::find_own_container_id;
use netpipe_context::Context;
use netpipe_sys::capability::{self, Capability};
use netpipe_sys::process;

/// The options of `docker`, `docker compose` and `docker compose run` that take the next word as their value.
const OPTIONS_WITH_VALUE: &str = "-c -e -f -H -l -p -u -v -w --ansi --cap-add --cap-drop --config --context \
    --entrypoint --env --env-file --env-from-file --file --host --label --log-level --name --parallel --profile \
    --progress --project-directory --project-name --publish --pull --user --volume --workdir";

/// Returns whether the caller has `--dry-run`. Compose calls a provider in a dry run as in a real one
/// (pkg/compose/plugins.go).
pub fn is_dry_run() -> bool {
    let ancestors = process::list_ancestor_arguments();
    // A wrapper may stand between Compose and netpipe, and Compose may have any name.
    let is_compose = |arguments: &&Vec<String>| {
        let name = arguments.first().and_then(|path| Path::new(path).file_name()?.to_str());
        name.is_some_and(|name| name.contains("compose"))
    };
    let caller = ancestors.iter().find(is_compose).or(ancestors.first());
    caller.is_some_and(|arguments| has_dry_run_flag(arguments.iter().skip(1).map(String::as_str)))
}

fn has_dry_run_flag<'a>(mut arguments: impl Iterator<Item = &'a str>) -> bool {
    let mut is_dry_run = false;
    let mut subcommand = None;
    while let Some(word) = arguments.next() {
        let is_global_or_run = subcommand.is_none_or(|name| name == "run");
        if word == "--dry-run" {
            is_dry_run = true;
        } else if let Some(value) = word.strip_prefix("--dry-run=") {
            is_dry_run = !["0", "f", "false"].contains(&value.to_lowercase().as_str());
        } else if is_global_or_run && OPTIONS_WITH_VALUE.split(' ').any(|option| option == word) {
            arguments.next();
        } else if word.starts_with('-') {
            continue;
        } else if subcommand == Some("run") {
            // The words after the service's name are the container's command.
            break;
        } else if subcommand.is_none() && word != "compose" {
            subcommand = Some(word);
        }
    }
    is_dry_run
}

/// Fails in a container that cannot change the host's network, such as that of a stack manager.
pub fn require_host_network(ctx: &Context) -> Result<()> {
    let Some(id) = find_own_container_id() else {
        return Ok(());
    };

    // If the engine does not know the container, the engine runs in it too, and it is the host.
    let has_own_network = || {
        let answer = ctx
            .connect_engine()
            .and_then(|mut engine| engine.has_host_network(&id, &ctx.interrupt));
        matches!(answer, Ok(false))
    };
    if capability::read_effective_set()?.contains(&Capability::NetAdmin) && !has_own_network() {
        return Ok(());
    }
    Err(Error::failed("the provider is not on the host, because Compose runs in a container").with_hint(
        "run Compose on the host, or replace the provider with hooks (\"Hooks\" in docs/compose.md)",
    ))
}

#[cfg(test)]
mod tests {
    #[test]
    fn only_the_dry_run_flag_of_compose_counts() {
        for (line, expected) in [
            ("compose --dry-run down", true),
            ("--context x compose -f a.yaml up -d web --dry-run", true),
            ("up --dry-run=true", true),
            ("-p run up web --dry-run", true),
            ("up run web --dry-run", true),
            ("down -v --dry-run", true),
            ("compose run -e A=b --dry-run web", true),
            ("compose up -d", false),
            ("--dry-run=false up", false),
            ("compose run --rm -e A=b web certbot --dry-run", false),
        ] {
            assert_eq!(super::has_dry_run_flag(line.split(' ')), expected, "{line}");
        }
    }
}
