//! The access lists, services and ports that a runtime gives for one container.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::call::CniEnvParameters;
use super::config::{CniConfig, deserialize_json_value_of_key};
use netpipe_base::{Error, Result};
use netpipe_containers::podman_database::find_container_if_podman_calls;
use netpipe_spec::labels::{
    AttachEntryPointKind, IN_LABEL, OUT_LABEL, PUBLISH_LABEL, SERVICE_LABEL,
    remove_unsupported_and_warn,
};
use netpipe_spec::{AccessLists, ComposeIdentity, ContainerLabels};

/// A label as CNI's conventions have it.
#[derive(Deserialize)]
struct Label {
    key: String,
    #[serde(default)]
    value: String,
}

/// The places where runtimes put labels, in the order of their precedence.
fn collect_label_maps_by_precedence(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<[BTreeMap<String, String>; 4]> {
    let annotations = config.runtime_config.annotations.clone();
    let annotations = annotations.map(|all| deserialize_json_value_of_key("pod-annotations", all));
    let labels = config
        .labels()
        .map(|all| deserialize_json_value_of_key("args.cni.labels", all));
    let labels: Vec<Label> = labels.transpose()?.unwrap_or_default();
    let args = cni_env.args.iter().map(|(key, value)| {
        let key = match key.as_str() {
            "NETPIPE_IN" => IN_LABEL,
            "NETPIPE_OUT" => OUT_LABEL,
            "NETPIPE_SERVICE" => SERVICE_LABEL,
            "NETPIPE_PUBLISH" => PUBLISH_LABEL,
            key => key,
        };
        (key.to_owned(), value.clone())
    });
    Ok([
        annotations.transpose()?.unwrap_or_default(),
        labels.into_iter().map(|it| (it.key, it.value)).collect(),
        args.collect(),
        config.dotted_keys_as_labels(),
    ])
}

/// For each label, the first source that has it decides. The keys `in` and `out` come after all sources.
pub(super) fn read_container_labels(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
    warn: &dyn Fn(&str),
) -> Result<(ContainerLabels, Option<Box<ComposeIdentity>>)> {
    let podmans = find_container_if_podman_calls(&cni_env.container, warn)
        .transpose()?
        .unwrap_or_default();
    let mut sources = Vec::from(collect_label_maps_by_precedence(cni_env, config)?);
    // Podman's labels come before the configuration's.
    sources.insert(3, BTreeMap::clone(&podmans.labels));
    // A mistake in an access list is an error even if another source overrides that list.
    let lists = sources
        .iter()
        .try_fold(AccessLists::default(), |first, source| {
            Ok(first.with_defaults(ContainerLabels::parse(source).lists?))
        });
    let mut all = sources.into_iter().rev().flatten().collect();
    let entry = if podmans.id.is_empty() {
        AttachEntryPointKind::Cni
    } else {
        AttachEntryPointKind::Podman
    };
    remove_unsupported_and_warn(&mut all, entry, warn);
    let role = podmans
        .compose_identity()
        .or_else(|| ComposeIdentity::parse(&all, false).map(Box::new));
    Ok((
        ContainerLabels {
            lists,
            ..ContainerLabels::parse(&all)
        },
        role,
    ))
}

/// Refuses lists where another plugin makes the link.
pub(super) fn reject_access_lists_in_ipam_mode(
    cni_env: &CniEnvParameters,
    config: &CniConfig,
) -> Result<()> {
    let keys = config.top_level_options();
    let lists = read_container_labels(cni_env, config, &|_| ())?.0.lists?;
    if lists.without_image_lists().is_empty()
        && !keys.contains_key("in")
        && !keys.contains_key("out")
    {
        return Ok(());
    }
    let why = "access lists cannot be enforced, because another plugin creates the link";
    Err(Error::usage(why)
        .with_hint("write `\"type\": \"netpipe\"`, and specify a tenant's `network`"))
}
