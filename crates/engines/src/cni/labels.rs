//! The access lists, services and ports that a runtime gives for one container.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::call::Call;
use super::config::{Config, typed};
use netpipe_base::{Error, Result};
use netpipe_containers::podman_database::find_callers_container;
use netpipe_spec::labels::{EntryPoint, IN, OUT, PUBLISH, SERVICE, keep_supported};
use netpipe_spec::{ComposeRole, ContainerLabels, Lists};

/// A label as CNI's conventions have it.
#[derive(Deserialize)]
struct Label {
    key: String,
    #[serde(default)]
    value: String,
}

/// The places where runtimes put labels, in the order of their precedence.
fn sources(call: &Call, config: &Config) -> Result<[BTreeMap<String, String>; 4]> {
    let annotations = config.runtime_config.annotations.clone();
    let annotations = annotations.map(|all| typed("pod-annotations", all));
    let labels = config.labels().map(|all| typed("args.cni.labels", all));
    let labels: Vec<Label> = labels.transpose()?.unwrap_or_default();
    let args = call.args.iter().map(|(key, value)| {
        let key = match key.as_str() {
            "NETPIPE_IN" => IN,
            "NETPIPE_OUT" => OUT,
            "NETPIPE_SERVICE" => SERVICE,
            "NETPIPE_PUBLISH" => PUBLISH,
            key => key,
        };
        (key.to_owned(), value.clone())
    });
    Ok([
        annotations.transpose()?.unwrap_or_default(),
        labels.into_iter().map(|it| (it.key, it.value)).collect(),
        args.collect(),
        config.dotted_keys(),
    ])
}

/// For each label, the first source that has it decides. The keys `in` and `out` come after all sources.
pub(super) fn read(
    call: &Call,
    config: &Config,
    warn: &dyn Fn(&str),
) -> Result<(ContainerLabels, Option<Box<ComposeRole>>)> {
    let podmans = find_callers_container(&call.container, warn)
        .transpose()?
        .unwrap_or_default();
    let mut sources = Vec::from(sources(call, config)?);
    // Podman's labels come before the configuration's.
    sources.insert(3, BTreeMap::clone(&podmans.labels));
    // A mistake in an access list is an error even if another source overrides that list.
    let lists = sources.iter().try_fold(Lists::default(), |first, source| {
        Ok(first.or(ContainerLabels::parse(source).lists?))
    });
    let mut all = sources.into_iter().rev().flatten().collect();
    let entry = if podmans.id.is_empty() {
        EntryPoint::Cni
    } else {
        EntryPoint::Podman
    };
    keep_supported(&mut all, entry, warn);
    let role = podmans
        .compose_role()
        .or_else(|| ComposeRole::parse(&all, false).map(Box::new));
    Ok((
        ContainerLabels {
            lists,
            ..ContainerLabels::parse(&all)
        },
        role,
    ))
}

/// Refuses lists where another plugin makes the link.
pub(super) fn refuse_lists(call: &Call, config: &Config) -> Result<()> {
    let keys = config.keys();
    let lists = read(call, config, &|_| ())?.0.lists?;
    if lists.chosen().is_empty() && !keys.contains_key("in") && !keys.contains_key("out") {
        return Ok(());
    }
    let why = "access lists cannot be enforced, because another plugin creates the link";
    Err(Error::usage(why).hint("write `\"type\": \"netpipe\"`, and specify a tenant's `network`"))
}
